//! The contents of the files that `rsc init` writes.

use anyhow::Context;

use super::inputs::{Deployment, Endpoint};
use super::{acl, certificates};
use crate::auth::passwords;

pub(super) struct GeneratedFile {
    pub(super) name: &'static str,
    pub(super) purpose: &'static str,
    /// Unix permissions.
    pub(super) mode: u32,
    pub(super) text: String,
}

fn private(name: &'static str, purpose: &'static str, text: String) -> GeneratedFile {
    GeneratedFile { name, purpose, mode: 0o600, text }
}

fn public(name: &'static str, purpose: &'static str, text: String) -> GeneratedFile {
    GeneratedFile { name, purpose, mode: 0o644, text }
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
        let secret = || acl::hex(&rand::random::<[u8; 32]>());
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
    app: String,
}

pub(super) fn generate(deployment: &Deployment) -> anyhow::Result<Vec<GeneratedFile>> {
    let secrets = Secrets::generate();
    let streams = &deployment.streams;
    let users = RedisUsers {
        admin: acl::rules(&["admin"], streams, &secrets.redis_admin)?,
        rsc: acl::rules(&["maintenance"], streams, &secrets.redis_rsc)?,
        app: acl::rules(&["orders-consumer", "orders-producer"], streams, &secrets.redis_app)?,
    };
    let hosts = deployment.coordinators.iter().map(Endpoint::server_name).collect();
    let coordinator = certificates::generate("coordinator", hosts)
        .context("failed to generate the coordinators' certificate")?;
    let redis = certificates::generate("Redis", vec![deployment.redis.server_name()])
        .context("failed to generate the certificate for Redis")?;
    let operator_environment = coordinator_environment(deployment, "operator", &secrets.operator);
    Ok(vec![
        private("rsc.toml", "configuration of every coordinator", coordinator_config(deployment, &secrets)?),
        public("coordinator.crt", "certificate of the coordinators", coordinator.certificate),
        private("coordinator.key", "its private key", coordinator.key),
        public("coordinator-ca.crt", "its CA, for all clients", coordinator.ca),
        private("redis.conf", "configuration of a new Redis server", redis_config(deployment, &users)),
        private("redis-users.txt", "commands that add the users to an existing one", user_commands(&users)),
        public("redis.crt", "certificate of Redis", redis.certificate),
        private("redis.key", "its private key", redis.key),
        public("redis-ca.crt", "its CA, for coordinators and applications", redis.ca),
        private("operator.env", "environment for admin commands", operator_environment),
        private("app.env", "environment for producers and consumers", app_environment(deployment, &secrets)),
        private("redis-admin.password", "password of the user admin in redis.conf", secrets.redis_admin),
        private("prometheus.password", "password of the user prometheus", secrets.prometheus),
    ])
}

fn coordinator_config(deployment: &Deployment, secrets: &Secrets) -> anyhow::Result<String> {
    let Deployment { directory, streams, coordinators, redis } = deployment;
    let Secrets { token_key, redis_rsc, .. } = secrets;
    // Listen on loopback only if no client uses another address.
    let remote = coordinators.iter().find(|coordinator| !coordinator.is_loopback());
    let listen = remote.or(coordinators.first()).context("no coordinator URL")?.listen_address();
    let hash = |password: &str| {
        passwords::hash(password).map_err(|error| anyhow::anyhow!("cannot hash a password: {error}"))
    };
    let operator = hash(&secrets.operator)?;
    let app = hash(&secrets.app)?;
    let prometheus = hash(&secrets.prometheus)?;
    Ok(format!(
        r#"# Use the same file for every coordinator. `rsc config show` prints all settings.

[server]
listen = "{listen}"

[server.tls]
certificate-file = "{directory}/coordinator.crt"
key-file = "{directory}/coordinator.key"

[redis]
urls = ["{redis}"]
username = "rsc"
password = "{redis_rsc}"

[redis.tls]
ca-file = "{directory}/redis-ca.crt"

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
username = "app"
password = "{app}"
roles = ["MEMBER"]
streams = {streams:?}

[[security.users]]
username = "prometheus"
password = "{prometheus}"
roles = ["MONITOR"]
"#
    ))
}

fn redis_config(deployment: &Deployment, users: &RedisUsers) -> String {
    let directory = &deployment.directory;
    let port = deployment.redis.port;
    let bind = if deployment.redis.is_loopback() { "127.0.0.1 -::1" } else { "* -::*" };
    let RedisUsers { admin, rsc, app } = users;
    format!(
        "bind {bind}
port 0
tls-port {port}
tls-cert-file {directory}/redis.crt
tls-key-file {directory}/redis.key
tls-ca-cert-file {directory}/redis-ca.crt
tls-auth-clients no
tls-replication yes

appendonly yes
# Leave room for a second copy of the data, which Redis can need while it saves.
maxmemory 1gb
maxmemory-policy noeviction

# The user default cannot log in. Redis loads the append-only file with its permissions.
user default off ~* &* +@all
user admin {admin}
# Only rsc doctor uses +config|get. Remove it if you set masterauth, which it would reveal.
user rsc +config|get {rsc}
user rsc-app {app}
"
    )
}

/// Leaves the server's other users alone, and omits `CONFIG GET`, which can reveal their passwords.
fn user_commands(users: &RedisUsers) -> String {
    format!("ACL SETUSER rsc {}\nACL SETUSER rsc-app {}\n", users.rsc, users.app)
}

/// Values are unquoted, which shells, systemd, Docker and kubectl all read alike.
fn coordinator_environment(deployment: &Deployment, user: &str, password: &str) -> String {
    let directory = &deployment.directory;
    let urls: Vec<String> = deployment.coordinators.iter().map(Endpoint::to_string).collect();
    let urls = urls.join(",");
    format!(
        "RSC_COORDINATOR={urls}
RSC_COORDINATOR_CA_FILE={directory}/coordinator-ca.crt
RSC_USER={user}
RSC_PASSWORD={password}
"
    )
}

fn app_environment(deployment: &Deployment, secrets: &Secrets) -> String {
    let Deployment { directory, redis, .. } = deployment;
    let coordinator = coordinator_environment(deployment, "app", &secrets.app);
    let password = &secrets.redis_app;
    format!(
        "{coordinator}RSC_REDIS_URL={redis}
RSC_REDIS_CA_FILE={directory}/redis-ca.crt
RSC_REDIS_USERNAME=rsc-app
RSC_REDIS_PASSWORD={password}
"
    )
}
