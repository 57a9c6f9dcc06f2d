//! The contents of the files that `rsc init` writes.

use std::fmt::Display;
use std::path::Path;

use anyhow::Context;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use toml_edit::{Array, Table, value};

use super::acl::{self, Permissions};
use super::certificates;
use super::directory::{Action, FileChange};
use super::inputs::{self, Addresses, Application, Endpoint};
use crate::auth::passwords;
use crate::config::{Config, RedisConfig, RedisMode, RedisUrl};

pub(super) const CONFIG_FILE: &str = "rsc.toml";
pub(super) const COORDINATOR_CA_FILE: &str = "coordinator-ca.crt";
pub(super) const REDIS_CONFIG_FILE: &str = "redis.conf";
pub(super) const REDIS_USERS_FILE: &str = "redis-users.txt";
pub(super) const REDIS_ADMIN_FILE: &str = "redis-admin.password";
pub(super) const OPERATOR_FILE: &str = "operator.env";
pub(super) const FIRST_APP_FILE: &str = "app.env";
pub(super) const APP_PURPOSE: &str = "environment for producers and consumers";
pub(super) const COORDINATOR_REDIS_USER: &str = "rsc";

pub(super) fn private(name: &str, purpose: &'static str, text: String) -> FileChange {
    FileChange { name: name.to_owned(), purpose, action: Action::Create { text, mode: 0o600 } }
}

fn public(name: &str, purpose: &'static str, text: String) -> FileChange {
    FileChange { name: name.to_owned(), purpose, action: Action::Create { text, mode: 0o644 } }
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

/// The ACL rules of each Redis user.
struct RedisUsers {
    admin: String,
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
    let users = RedisUsers {
        admin: Permissions::admin()?.user_rules(streams, &secrets.redis_admin),
        rsc: Permissions::coordinator()?.user_rules(streams, &secrets.redis_rsc),
        app_name: inputs::redis_user(&application.name),
        app: Permissions::application()?.user_rules(streams, &secrets.redis_app),
    };
    let hosts = |servers: &[Endpoint]| servers.iter().map(Endpoint::server_name).collect();
    let coordinator = certificates::generate("coordinator", hosts(&addresses.coordinators))
        .context("failed to generate the coordinators' certificate")?;
    let redis = certificates::generate("Redis", hosts(&addresses.redis))
        .context("failed to generate the certificate for Redis")?;

    let config = coordinator_config(addresses, application, &secrets)?;
    let mut redis_section = toml::from_str::<Config>(&config).context("rsc.toml would be invalid")?.redis;
    redis_section.tls.ca_file = Some(Path::new(directory).join("redis-ca.crt"));
    let coordinators =
        coordinator_variables(&addresses.coordinators, &Path::new(directory).join(COORDINATOR_CA_FILE));
    let operator_environment = [coordinators.clone(), login_variables("operator", &secrets.operator)];
    let app_environment = [
        coordinators,
        login_variables(&application.name, &secrets.app),
        redis_variables(&redis_section, application, &secrets.redis_app),
    ];
    let redis_config = redis_config(directory, addresses, &users)?;
    Ok(vec![
        private(CONFIG_FILE, "configuration of every coordinator", config),
        public("coordinator.crt", "certificate of the coordinators", coordinator.certificate),
        private("coordinator.key", "its private key", coordinator.key),
        public(COORDINATOR_CA_FILE, "its CA, for all clients", coordinator.ca),
        private(REDIS_CONFIG_FILE, "configuration of a new Redis server", redis_config),
        private(REDIS_USERS_FILE, "commands that add the users to an existing one", user_commands(&users)),
        public("redis.crt", "certificate of Redis", redis.certificate),
        private("redis.key", "its private key", redis.key),
        public("redis-ca.crt", "its CA, for coordinators and applications", redis.ca),
        private(OPERATOR_FILE, "environment for admin commands", operator_environment.concat()),
        private(FIRST_APP_FILE, APP_PURPOSE, app_environment.concat()),
        private(REDIS_ADMIN_FILE, "password of the user admin in redis.conf", secrets.redis_admin),
        private("prometheus.password", "password of the user prometheus", secrets.prometheus),
    ])
}

fn hash(password: &str) -> anyhow::Result<String> {
    passwords::hash(password).map_err(|error| anyhow::anyhow!("cannot hash a password: {error}"))
}

/// Returns the application's entry for `security.users`.
pub(super) fn member(application: &Application, password: &str) -> anyhow::Result<Table> {
    let mut user = Table::new();
    user.insert("username", value(&application.name));
    user.insert("password", value(hash(password)?));
    user.insert("roles", value(Array::from_iter(["MEMBER"])));
    user.insert("streams", value(Array::from_iter(&application.streams)));
    Ok(user)
}

fn coordinator_config(
    addresses: &Addresses,
    application: &Application,
    secrets: &Secrets,
) -> anyhow::Result<String> {
    let Addresses { coordinators, redis, redis_mode, sentinel_master } = addresses;
    let Secrets { token_key, redis_rsc, .. } = secrets;
    // Listen on loopback only if no client uses another address.
    let remote = coordinators.iter().find(|coordinator| !coordinator.is_loopback());
    let listen = remote.or(coordinators.first()).context("no coordinator URL")?.listen_address();
    let mode = inputs::mode_name(*redis_mode);
    let master =
        sentinel_master.as_ref().map(|name| format!("sentinel-master = \"{name}\"\n")).unwrap_or_default();
    let urls: Vec<String> = redis.iter().map(Endpoint::to_string).collect();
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

[redis]
mode = "{mode}"
{master}urls = {urls:?}
username = "{COORDINATOR_REDIS_USER}"
password = "{redis_rsc}"

[redis.tls]
ca-file = "redis-ca.crt"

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

fn redis_config(directory: &str, addresses: &Addresses, users: &RedisUsers) -> anyhow::Result<String> {
    let first = addresses.redis.first().context("no Redis URL")?;
    // Sentinels have their own ports.
    let port = if addresses.redis_mode == RedisMode::Sentinel { inputs::REDIS_PORT } else { first.port };
    let bind = if addresses.redis.iter().all(Endpoint::is_loopback) { "127.0.0.1 -::1" } else { "* -::*" };
    let cluster = if addresses.redis_mode == RedisMode::Cluster {
        "tls-cluster yes\ncluster-enabled yes\n"
    } else {
        ""
    };
    let RedisUsers { admin, rsc, app_name, app } = users;
    // The other modes have replicas, and so need masterauth.
    let coordinator = if addresses.redis_mode == RedisMode::Standalone {
        let advice =
            "Only rsc doctor uses +config|get. Remove it if you set masterauth, which it would reveal.";
        format!("# {advice}\nuser {COORDINATOR_REDIS_USER} +config|get {rsc}")
    } else {
        format!("user {COORDINATOR_REDIS_USER} {rsc}")
    };
    Ok(format!(
        "bind {bind}
port 0
tls-port {port}
tls-cert-file {directory}/redis.crt
tls-key-file {directory}/redis.key
tls-ca-cert-file {directory}/redis-ca.crt
tls-auth-clients no
tls-replication yes
{cluster}
appendonly yes
# Leave room for a second copy of the data, which Redis can need while it saves.
maxmemory 1gb
maxmemory-policy noeviction

# The user default cannot log in. Redis loads the append-only file with its permissions.
user default off ~* &* +@all
user admin {admin}
{coordinator}
user {app_name} {app}
"
    ))
}

/// Omits `CONFIG GET`, which can reveal the passwords of the server's other users.
///
/// The commands only add to a user, so the coordinators of another directory keep their password
/// and their streams.
fn user_commands(users: &RedisUsers) -> String {
    let RedisUsers { rsc, app_name, app, .. } = users;
    format!("ACL SETUSER {COORDINATOR_REDIS_USER} {rsc}\nACL SETUSER {app_name} {app}\n")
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

/// Returns the variables with which `application` reaches the Redis of the coordinators.
pub(super) fn redis_variables(redis: &RedisConfig, application: &Application, password: &str) -> String {
    let urls: Vec<String> = redis.urls.iter().map(|url| client_url(url, redis.mode)).collect();
    let mut variables = vec![variable("RSC_REDIS_URL", urls.join(","))];
    if redis.mode != RedisMode::Standalone {
        variables.push(variable("RSC_REDIS_MODE", inputs::mode_name(redis.mode)));
    }
    variables.extend(redis.sentinel_master.iter().map(|name| variable("RSC_REDIS_SENTINEL_MASTER", name)));
    variables.extend(redis.tls.ca_file.iter().map(|path| variable("RSC_REDIS_CA_FILE", path.display())));
    variables.push(variable("RSC_REDIS_USERNAME", inputs::redis_user(&application.name)));
    variables.push(variable("RSC_REDIS_PASSWORD", password));
    variables.concat()
}

/// Returns the URL without the coordinators' login. The login for a sentinel is shared.
fn client_url(url: &RedisUrl, mode: RedisMode) -> String {
    let address = url.address();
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
