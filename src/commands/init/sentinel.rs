//! The settings of a master, its two replicas and their sentinels.

use rsc_process::args::UsageError;

use super::acl::login_rules;
use super::inputs::{self, Addresses, Endpoint};

/// The configuration files of the first master and of its replicas.
pub(super) const SERVER_FILES: [&str; 3] = ["redis-1.conf", "redis-2.conf", "redis-3.conf"];
/// The user as which operators and other sentinels log in to a sentinel.
const ADMIN_USER: &str = "sentinel-admin";
/// The rights of a sentinel on a Redis server.
const SENTINEL_PERMISSIONS: &str = "resetchannels &__sentinel__:hello +ping +info +role +subscribe +publish \
    +multi +exec +slaveof +replicaof +failover +config|rewrite +client|setname +client|kill +script|kill";
/// The rights of coordinators and applications on a sentinel. `@connection` alone includes `CLIENT KILL`.
const LOOKUP_PERMISSIONS: &str = "+@connection -@dangerous +sentinel|get-master-addr-by-name +sentinel|master \
    +sentinel|replicas +sentinel|ckquorum";

/// A Redis server on the host of a sentinel.
#[derive(PartialEq, Eq)]
pub(super) struct Server {
    pub(super) file: &'static str,
    host: String,
    pub(super) port: u16,
}

/// Returns the servers beside the first three sentinels, the master first.
///
/// Fewer sentinels get no servers, because they could not replace a master whose host is lost.
pub(super) fn servers(addresses: &Addresses) -> Vec<Server> {
    let sentinels = addresses.redis.get(..SERVER_FILES.len()).unwrap_or_default();
    let mut servers: Vec<Server> = Vec::new();
    for (sentinel, file) in sentinels.iter().zip(SERVER_FILES) {
        let host = sentinel.server_name();
        let neighbor = servers.iter().rfind(|server| server.host == host);
        let port = neighbor.map_or(inputs::REDIS_PORT, |neighbor| neighbor.port + 1);
        servers.push(Server { file, host, port });
    }
    servers
}

/// Returns the name of the file for the sentinel at `index` among the Redis URLs.
pub(super) fn config_file(index: usize) -> String {
    format!("sentinel-{}.conf", index + 1)
}

/// The values on which all servers and sentinels must agree.
pub(super) struct Replication<'a> {
    pub(super) master_name: &'a str,
    /// The master until the first failover.
    pub(super) master: &'a Server,
    pub(super) quorum: usize,
    /// Replicas log in to their master with it.
    pub(super) replica_password: String,
    /// Sentinels log in to the servers with it.
    pub(super) sentinel_password: String,
    /// The password of [`ADMIN_USER`].
    pub(super) admin_password: String,
}

impl Replication<'_> {
    /// Returns the settings that `server` has in addition to those of a single server.
    pub(super) fn server_settings(&self, server: &Server) -> String {
        let Replication { master, replica_password, .. } = self;
        let replica_login = login_rules(replica_password);
        let sentinel_login = login_rules(&self.sentinel_password);
        let host = &server.host;
        let replica_of = if server == self.master {
            String::new()
        } else {
            format!("replicaof {} {}\n", master.host, master.port)
        };
        format!(
            "user replica {replica_login} +psync +replconf +ping
user sentinel {sentinel_login} {SENTINEL_PERMISSIONS}

# A master that has lost its replicas stops accepting writes.
min-replicas-to-write 1
min-replicas-max-lag 3
# After a failover, writes wait until a replica has synchronized.
repl-diskless-sync-delay 0

masteruser replica
masterauth {replica_password}
replica-announce-ip {host}
{replica_of}"
        )
    }

    /// Returns the settings of a sentinel, except for those of its listener.
    ///
    /// # Errors
    /// Fails if the user in the sentinel's URL cannot be written to the file.
    pub(super) fn sentinel_settings(&self, sentinel: &Endpoint) -> Result<String, UsageError> {
        let Replication { master_name, quorum, sentinel_password, admin_password, .. } = self;
        let Server { host: master_host, port: master_port, .. } = self.master;
        let lookup_users = lookup_users(sentinel)?;
        let admin_login = login_rules(admin_password);
        let host = sentinel.server_name();
        Ok(format!(
            "
{lookup_users}
user {ADMIN_USER} {admin_login} ~* &* +@all
sentinel sentinel-user {ADMIN_USER}
sentinel sentinel-pass {admin_password}

sentinel resolve-hostnames yes
sentinel announce-hostnames yes
sentinel announce-ip {host}

sentinel monitor {master_name} {master_host} {master_port} {quorum}
sentinel auth-user {master_name} sentinel
sentinel auth-pass {master_name} {sentinel_password}
sentinel down-after-milliseconds {master_name} 5000
"
        ))
    }
}

/// Returns the settings that let the login in the sentinel's URL, and no other, look up the servers.
fn lookup_users(sentinel: &Endpoint) -> Result<String, UsageError> {
    let Some((user, password)) = sentinel.credentials() else {
        return Ok(format!("user default on nopass -@all {LOOKUP_PERMISSIONS}"));
    };
    if user == ADMIN_USER || !inputs::is_literal(&user, "-_.@") {
        let rule = format!("may contain only ASCII letters, digits and -_.@, and must not be {ADMIN_USER}");
        return Err(UsageError::new(format!("the user in --redis-url {rule}")));
    }
    let lookup = format!("user {user} {} -@all {LOOKUP_PERMISSIONS}", login_rules(password));
    Ok(if user == "default" { lookup } else { format!("user default off\n{lookup}") })
}

/// Returns what the operator should know about the generated settings.
pub(super) fn notes(addresses: &Addresses) -> Vec<&'static str> {
    let mut notes = vec!["rsc.toml sets wait-replicas = 1, so streams wait while the master has no replica"];
    if addresses.redis.iter().any(|sentinel| sentinel.credentials().is_none()) {
        notes.push("a sentinel's URL has no USER:PASSWORD@, so anyone can ask it for the servers' addresses");
    }
    notes
}

/// Tells the operator how to start the servers and the sentinels.
pub(super) fn start_commands(directory: &str, addresses: &Addresses) -> Vec<String> {
    let mut lines = Vec::new();
    for Server { file, host, .. } in servers(addresses) {
        lines.push(format!("on {host}: redis-server {directory}/{file} --dir ITS_DATA_DIRECTORY"));
    }
    if lines.is_empty() {
        return vec!["for new servers, start over in an empty directory with three sentinels".to_owned()];
    }
    for (index, sentinel) in addresses.redis.iter().enumerate() {
        let host = sentinel.server_name();
        lines.push(format!("on {host}: redis-server {directory}/{} --sentinel", config_file(index)));
    }
    lines
}
