//! The contents of the files that `rsc init` writes.

use std::fmt::Display;
use std::path::Path;

use anyhow::Context;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rsc_redis::RedisUrl;
use toml_edit::{Array, Table, value};

use super::acl::{self, Permissions};
use super::certificates;
use super::compose;
use super::directory::{Action, FileChange};
use super::inputs::{self, Addresses, Application, Endpoint};
use super::rights::Rights;
use super::sentinel::{self, Replication};
use crate::auth::passwords;
use crate::config::{Config, RedisConfig, RedisMode};

pub(super) const CONFIG_FILE: &str = "rsc.toml";
pub(super) const COORDINATOR_CA_FILE: &str = "coordinator-ca.crt";
pub(super) const REDIS_CONFIG_FILE: &str = "redis.conf";
pub(super) const REDIS_USERS_FILE: &str = "redis-users.txt";
pub(super) const REDIS_ADMIN_FILE: &str = "redis-admin.password";
pub(super) const OPERATOR_FILE: &str = "operator.env";
pub(super) const FIRST_APP_FILE: &str = "app.env";
pub(super) const APP_PURPOSE: &str = "environment for the application";

pub(super) fn private(name: &str, purpose: &'static str, text: String) -> FileChange {
    FileChange { name: name.to_owned(), purpose, action: Action::Create { text, mode: 0o600, owner: None } }
}

fn public(name: &str, purpose: &'static str, text: String) -> FileChange {
    FileChange { name: name.to_owned(), purpose, action: Action::Create { text, mode: 0o644, owner: None } }
}

pub(super) fn secret() -> String {
    acl::hex(&rand::random::<[u8; 32]>())
}

/// The token key, and the password of each coordinator user and Redis user.
struct Secrets {
    token_key: String,
    operator: String,
    app: String,
    prometheus: String,
    redis_admin: String,
    redis_rsc: String,
    redis_app: String,
}

impl Secrets {
    fn generate() -> Self {
        Secrets {
            token_key: secret(),
            operator: secret(),
            app: secret(),
            prometheus: secret(),
            redis_admin: secret(),
            redis_rsc: secret(),
            redis_app: secret(),
        }
    }
}

/// The names and ACL rules of the Redis users.
struct RedisUsers {
    admin: String,
    rsc_name: String,
    rsc: String,
    app_name: String,
    app: String,
}

/// Returns the files of a new deployment in `directory`, which is an absolute path.
pub(super) fn generate(
    directory: &str,
    addresses: &Addresses,
    application: &Application,
) -> anyhow::Result<Vec<FileChange>> {
    let secrets = Secrets::generate();
    let streams = &application.streams;
    let deployment_id = acl::hex(&rand::random::<[u8; 4]>());
    // A server has one set of users for all databases, so each deployment needs its own names.
    let rsc_name = format!("rsc-{deployment_id}");
    let database = addresses.database();
    let users = RedisUsers {
        admin: Permissions::admin()?.user_rules(streams, 0, &secrets.redis_admin),
        rsc: Permissions::coordinator()?.user_rules(streams, database, &secrets.redis_rsc),
        app_name: inputs::redis_user(&rsc_name, &application.name),
        app: Permissions::application(&application.rights)?.user_rules(streams, database, &secrets.redis_app),
        rsc_name,
    };
    let hosts = |servers: &[Endpoint]| servers.iter().map(Endpoint::server_name).collect();
    let coordinator = certificates::generate("coordinator", hosts(&addresses.coordinators))
        .context("failed to generate the coordinators' certificate")?;

    let config = coordinator_config(&deployment_id, &users.rsc_name, addresses, application, &secrets)?;
    let mut redis_section = toml::from_str::<Config>(&config).context("rsc.toml would be invalid")?.redis;
    redis_section.tls.ca_file = redis_section.tls.ca_file.map(|name| Path::new(directory).join(name));
    let coordinators =
        coordinator_variables(&addresses.coordinators, &Path::new(directory).join(COORDINATOR_CA_FILE));
    let operator_environment = [coordinators.clone(), login_variables("operator", &secrets.operator)];
    let app_environment = [
        coordinators,
        login_variables(&application.name, &secrets.app),
        redis_variables(&redis_section, &users.app_name, &secrets.redis_app),
    ];
    let mut files = vec![
        private(CONFIG_FILE, "configuration of every coordinator", config),
        public("coordinator.crt", "certificate of the coordinators", coordinator.certificate),
        private("coordinator.key", "its private key", coordinator.key),
        public(COORDINATOR_CA_FILE, "its CA, for all clients", coordinator.ca),
        private(REDIS_USERS_FILE, "commands that add the users to an existing Redis", user_commands(&users)),
        private(OPERATOR_FILE, "environment for admin commands", operator_environment.concat()),
        private(FIRST_APP_FILE, APP_PURPOSE, app_environment.concat()),
        private(REDIS_ADMIN_FILE, "password of the user admin of a new Redis", secrets.redis_admin),
        private("prometheus.password", "password of the user prometheus", secrets.prometheus),
    ];
    files.extend(server_files(directory, addresses, &users)?);
    if addresses.has_redis_tls() {
        let redis = certificates::generate("Redis", hosts(&addresses.redis))
            .context("failed to generate the certificate for Redis")?;
        files.extend([
            public("redis.crt", "certificate of Redis", redis.certificate),
            private("redis.key", "its private key", redis.key),
            public("redis-ca.crt", "its CA, for coordinators and applications", redis.ca),
        ]);
    }
    if compose::is_possible(addresses) {
        files = compose::arrange(files, &deployment_id, addresses);
    }
    Ok(files)
}

fn hash(password: &str) -> anyhow::Result<String> {
    passwords::hash(password).map_err(|error| anyhow::anyhow!("cannot hash a password: {error}"))
}

/// Returns the application's entry for `security.users`.
pub(super) fn member(application: &Application, password: &str) -> anyhow::Result<Table> {
    let mut user = Table::new();
    user.insert("username", value(&application.name));
    user.insert("password", value(hash(password)?));
    user.insert("roles", value(Array::from_iter(application.rights.roles().iter().map(|role| role.name()))));
    user.insert("streams", value(Array::from_iter(&application.streams)));
    if let Rights::ConsumeAs(group) = &application.rights {
        user.insert("group", value(group));
    }
    Ok(user)
}

fn coordinator_config(
    deployment_id: &str,
    redis_user: &str,
    addresses: &Addresses,
    application: &Application,
    secrets: &Secrets,
) -> anyhow::Result<String> {
    let Addresses { coordinators, redis, redis_mode, sentinel_master } = addresses;
    let Secrets { token_key, redis_rsc, .. } = secrets;
    // Listen on loopback only if no client uses another address.
    let remote = coordinators.iter().find(|coordinator| !coordinator.is_loopback());
    let listen = remote.or(coordinators.first()).context("no coordinator URL")?.listen_address();
    let mode = redis_mode.name();
    let sentinel_settings = match sentinel_master {
        Some(name) => format!("sentinel-master = \"{name}\"\nwait-replicas = 1\n"),
        None => String::new(),
    };
    let urls: Vec<String> = redis.iter().map(Endpoint::to_string).collect();
    let redis_tls =
        if addresses.has_redis_tls() { "\n[redis.tls]\nca-file = \"redis-ca.crt\"\n" } else { "" };
    let operator = hash(&secrets.operator)?;
    let prometheus = hash(&secrets.prometheus)?;
    let member = member(application, &secrets.app)?;
    Ok(format!(
        r#"# Use the same file for every coordinator. `rsc config show` prints all settings.
# Paths are relative to this file.

[server]
listen = "{listen}"

[server.tls]
certificate-file = "coordinator.crt"
key-file = "coordinator.key"

[store]
deployment-id = "{deployment_id}"

[redis]
mode = "{mode}"
{sentinel_settings}urls = {urls:?}
username = "{redis_user}"
password = "{redis_rsc}"
{redis_tls}
[audit]
sink = "redis"

[security]
token-secret = "{token_key}"
metrics-require-auth = true

[[security.users]]
username = "operator"
password = "{operator}"
roles = ["ADMIN"]

[[security.users]]
username = "prometheus"
password = "{prometheus}"
roles = ["MONITOR"]

[[security.users]]
{member}"#
    ))
}

/// Returns the configuration of new Redis servers, and of their sentinels.
fn server_files(
    directory: &str,
    addresses: &Addresses,
    users: &RedisUsers,
) -> anyhow::Result<Vec<FileChange>> {
    const SERVER_PURPOSE: &str = "configuration of a new Redis server";
    let Some(master_name) = &addresses.sentinel_master else {
        let port = addresses.redis.first().context("no Redis URL")?.port;
        let config = redis_config(directory, addresses, users, port);
        return Ok(vec![private(REDIS_CONFIG_FILE, SERVER_PURPOSE, config)]);
    };
    let servers = sentinel::servers(addresses);
    let Some(master) = servers.first() else { return Ok(Vec::new()) };
    let replication = Replication {
        master_name,
        master,
        quorum: addresses.redis.len() / 2 + 1,
        replica_password: secret(),
        sentinel_password: secret(),
        admin_password: secret(),
    };
    let mut files = Vec::new();
    // Each file is complete, because Redis would repeat the users of an included file when it rewrites.
    for server in &servers {
        let common = redis_config(directory, addresses, users, server.port);
        files.push(private(server.file, SERVER_PURPOSE, common + &replication.server_settings(server)));
    }
    for (index, endpoint) in addresses.redis.iter().enumerate() {
        let config =
            listener(directory, addresses, endpoint.port) + &replication.sentinel_settings(endpoint)?;
        files.push(private(&sentinel::config_file(index), "configuration of a new sentinel", config));
    }
    let purpose = "password of their user sentinel-admin";
    files.push(private("sentinel-admin.password", purpose, replication.admin_password));
    Ok(files)
}

fn redis_config(directory: &str, addresses: &Addresses, users: &RedisUsers, port: u16) -> String {
    let listener = listener(directory, addresses, port);
    let is_cluster = addresses.redis_mode == RedisMode::Cluster;
    let cluster = if is_cluster { "cluster-enabled yes\n" } else { "" };
    // Redis has 16 databases by default.
    let databases = match addresses.database() {
        0..16 => String::new(),
        database => format!("databases {}\n", u64::from(database) + 1),
    };
    let RedisUsers { admin, rsc_name, rsc, app_name, app } = users;
    // The other modes have replicas, and so need masterauth.
    let coordinator = if addresses.redis_mode == RedisMode::Standalone {
        let advice =
            "Only rsc doctor uses +config|get. Remove it if you set masterauth, which it would reveal.";
        format!("# {advice}\nuser {rsc_name} +config|get {rsc}")
    } else {
        format!("user {rsc_name} {rsc}")
    };
    format!(
        "{listener}{cluster}{databases}
appendonly yes
# Write each message to disk before confirming it.
appendfsync always
# Leave room for a second copy of the data, which Redis can need while it saves.
maxmemory 1gb
maxmemory-policy noeviction

# The user default cannot log in. Redis loads the append-only file with its permissions.
user default off ~* &* +@all
user admin {admin}
{coordinator}
user {app_name} {app}
"
    )
}

/// Returns the settings with which a server or a sentinel listens on `port`.
fn listener(directory: &str, addresses: &Addresses, port: u16) -> String {
    let bind = if addresses.redis.iter().all(Endpoint::is_loopback) { "127.0.0.1 -::1" } else { "* -::*" };
    let ports = if addresses.has_redis_tls() {
        tls_listener(directory, port, addresses.redis_mode == RedisMode::Cluster)
    } else {
        format!("port {port}\n")
    };
    format!("bind {bind}\n{ports}")
}

fn tls_listener(directory: &str, port: u16, is_cluster: bool) -> String {
    let cluster = if is_cluster { "tls-cluster yes\n" } else { "" };
    format!(
        "port 0
tls-port {port}
tls-cert-file {directory}/redis.crt
tls-key-file {directory}/redis.key
tls-ca-cert-file {directory}/redis-ca.crt
tls-auth-clients no
tls-replication yes
{cluster}"
    )
}

/// Omits `CONFIG GET`, which can reveal the passwords of the server's other users.
fn user_commands(users: &RedisUsers) -> String {
    let RedisUsers { rsc_name, rsc, app_name, app, .. } = users;
    format!("ACL SETUSER {rsc_name} {rsc}\nACL SETUSER {app_name} {app}\n")
}

/// Values are unquoted, which shells, systemd, Docker and kubectl all read alike.
fn variable(name: &str, value: impl Display) -> String {
    format!("{name}={value}\n")
}

pub(super) fn coordinator_variables(coordinators: &[Endpoint], ca_file: &Path) -> String {
    let urls: Vec<String> = coordinators.iter().map(Endpoint::to_string).collect();
    [variable("RSC_COORDINATOR", urls.join(",")), variable("RSC_COORDINATOR_CA_FILE", ca_file.display())]
        .concat()
}

pub(super) fn login_variables(user: &str, password: &str) -> String {
    [variable("RSC_USER", user), variable("RSC_PASSWORD", password)].concat()
}

/// Returns the variables with which an application's Redis `user` reaches the Redis of the coordinators.
pub(super) fn redis_variables(redis: &RedisConfig, user: &str, password: &str) -> String {
    let urls: Vec<String> = redis.urls.iter().map(|url| client_url(url, redis.mode)).collect();
    let mut variables = vec![variable("RSC_REDIS_URL", urls.join(","))];
    if redis.mode != RedisMode::Standalone {
        variables.push(variable("RSC_REDIS_MODE", redis.mode.name()));
    }
    variables.extend(redis.sentinel_master.iter().map(|name| variable("RSC_REDIS_SENTINEL_MASTER", name)));
    variables.extend(redis.tls.ca_file.iter().map(|path| variable("RSC_REDIS_CA_FILE", path.display())));
    variables.push(variable("RSC_REDIS_USERNAME", user));
    variables.push(variable("RSC_REDIS_PASSWORD", password));
    variables.concat()
}

/// Returns the URL without the coordinators' login. The login for a sentinel is shared.
fn client_url(url: &RedisUrl, mode: RedisMode) -> String {
    let address = url.endpoint().to_string();
    let database = url.database();
    if matches!(url.endpoint(), rsc_redis::Endpoint::Unix(_)) {
        return format!(
            "unix://{address}{}",
            database.map(|number| format!("?db={number}")).unwrap_or_default()
        );
    }
    let scheme = if url.is_tls() { "rediss" } else { "redis" };
    let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
    let login = match url.password().filter(|_| mode == RedisMode::Sentinel) {
        Some(password) => format!("{}:{}@", encode(url.username().unwrap_or_default()), encode(password)),
        None => String::new(),
    };
    format!("{scheme}://{login}{address}{}", database.map(|number| format!("/{number}")).unwrap_or_default())
}
