//! Direct access to individual servers for `rsc doctor`, `repair`, `backup` and `restore`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redis::{Cmd, Value};
use rsc_redis::{
    Address, CommandError, CommandProbe, Connection, ConnectionRole, Deployment, Endpoint, ErrorDetail,
    InvalidValue, RedisClient, SettingsError, Target, parse_slotless_nodes, parse_slotless_shards,
};
use tokio::time::Instant;

use super::preflight::acl_probe::AclProbe;
use super::preflight::commands::{command_info, parse_missing};
use super::replication::Replication;
use super::reply::{text, unexpected};
use super::scripts::SCRIPTS;
use super::settings::RedisSettings;
use crate::api::types::StoreError;

/// The replication role of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeRole {
    /// A master.
    Master,
    /// A replica, or a failed master that has been replaced.
    Replica,
}

/// A data server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisNode {
    /// The `host:port` after applying node mappings.
    pub address: String,
    /// The role reported by the server, its cluster or its sentinels.
    pub role: NodeRole,
}

/// Sends raw commands for the maintenance tools.
#[derive(Debug)]
pub struct RedisAdmin {
    deployment: Deployment,
    connections: Mutex<HashMap<String, Arc<Connection>>>,
    command_timeout: Duration,
    replication: Replication,
}

impl RedisAdmin {
    /// Creates a client that connects on first use.
    ///
    /// # Errors
    /// Fails if the settings are invalid.
    pub fn new(settings: &RedisSettings) -> Result<Self, SettingsError> {
        let deployment = Deployment::new(&settings.validated_connection()?)?;
        Ok(RedisAdmin {
            deployment,
            connections: Mutex::default(),
            command_timeout: settings.command_timeout,
            replication: Replication::new(settings),
        })
    }

    /// Lists all known data servers, masters first, including unreachable ones.
    ///
    /// A standalone server whose role cannot be queried is assumed to be a master.
    ///
    /// # Errors
    /// Fails if no configured server can be reached and authenticated with.
    pub async fn nodes(&self) -> Result<Vec<RedisNode>, StoreError> {
        if let RedisClient::Cluster(cluster) = &self.deployment.client {
            cluster.ensure_slot_map(Instant::now() + self.command_timeout).await?;
            let role = |is_master| if is_master { NodeRole::Master } else { NodeRole::Replica };
            let mut nodes = cluster.nodes();
            for replica in self.slotless_in_cluster(&nodes).await {
                let replica = cluster.map_address(replica);
                if nodes.iter().all(|(existing, _)| *existing != replica) {
                    nodes.push((replica, false));
                }
            }
            return Ok(nodes
                .into_iter()
                .map(|(address, is_master)| RedisNode { address: address.to_string(), role: role(is_master) })
                .collect());
        }
        if let Some(sentinels) = &self.deployment.sentinels {
            let master = sentinels.master().await?.to_string();
            let mut nodes = vec![RedisNode { address: master.clone(), role: NodeRole::Master }];
            let mut replicas = self.connected_replicas(&master).await;
            // Only the sentinels know about disconnected replicas.
            for (_, reply) in sentinels.query_all("REPLICAS").await {
                replicas.extend(reply.ok().and_then(parse_sentinel_replicas).unwrap_or_default());
            }
            for replica in replicas {
                let address = sentinels.map_address(replica).to_string();
                if nodes.iter().all(|existing| existing.address != address) {
                    nodes.push(RedisNode { address, role: NodeRole::Replica });
                }
            }
            return Ok(nodes);
        }
        let Some(endpoint) = self.deployment.endpoints.first() else {
            return Err(unexpected("no server is configured"));
        };
        let address = endpoint.to_string();
        let role = match self.send(&address, &redis::cmd("ROLE")).await {
            Ok(reply) => parse_role(reply)?,
            Err(error) if error.is_command_unavailable() => self.role_by_info(&address).await?,
            Err(error) => return Err(error),
        };
        Ok(vec![RedisNode { address, role }])
    }

    /// Lists the replicas that are connected to `master`. Node mappings are not applied.
    ///
    /// Best effort: the master may be unresponsive or deny `ROLE`.
    pub async fn connected_replicas(&self, master: &str) -> Vec<Address> {
        let role = self.send(master, &redis::cmd("ROLE")).await;
        role.ok().and_then(parse_role_replicas).unwrap_or_default()
    }

    /// Sends `SENTINEL <subcommand> <master>` to each sentinel. Returns nothing in other modes.
    pub async fn query_sentinels(&self, subcommand: &str) -> Vec<(String, Result<Value, StoreError>)> {
        match &self.deployment.sentinels {
            Some(sentinels) => sentinels.query_all(subcommand).await,
            None => Vec::new(),
        }
    }

    /// Returns a command that the user is denied, of those that overhear sentinels behind one address.
    pub async fn denied_sentinel_command(&self) -> Option<&'static str> {
        self.deployment.client.denied_sentinel_command().await
    }

    /// Returns those of `commands` that `node` does not support.
    ///
    /// # Errors
    /// Fails if the node is unavailable.
    pub async fn missing_commands<'c>(
        &self,
        node: &RedisNode,
        commands: &[&'c str],
    ) -> Result<Vec<&'c str>, StoreError> {
        match self.send_to_node(node, &command_info(commands)).await {
            Ok(reply) => {
                parse_missing(reply, commands).ok_or_else(|| unexpected("incomplete COMMAND INFO reply"))
            }
            Err(error) if error.is_command_unavailable() => {
                let probe = CommandProbe::new(commands);
                let deadline = Instant::now() + self.command_timeout;
                let replies = self.connection(&node.address)?.pipeline(&probe.calls, deadline).await;
                Ok(probe.unknown(&replies.map_err(CommandError::into_error)?))
            }
            Err(error) => Err(error),
        }
    }

    /// Tries the coordinator's commands on the scratch key `key`, which `node` must own.
    ///
    /// # Errors
    /// Fails if the node is unavailable or rejects `EVAL`.
    pub async fn probe_acl(&self, node: &RedisNode, key: &str) -> Result<AclProbe, StoreError> {
        AclProbe::parse(
            self.send_to_node(node, redis::cmd("EVAL").arg(SCRIPTS.acl_probe.source).arg(1).arg(key)).await?,
        )
    }

    /// Lists the replicas and failed masters known to the first node that replies. Best effort.
    async fn slotless_in_cluster(&self, nodes: &[(Address, bool)]) -> Vec<Address> {
        let tls = self.deployment.inspection_dialer.tls.is_some();
        for (address, _) in nodes {
            let query = async |subcommand: &str| {
                self.send(&address.to_string(), redis::cmd("CLUSTER").arg(subcommand)).await.ok()
            };
            let slotless =
                match query("SHARDS").await.and_then(|reply| parse_slotless_shards(reply, address, tls)) {
                    // A node that has just joined may list shards without their slots.
                    Some(replicas) if !replicas.is_empty() => Some(replicas),
                    _ => query("NODES").await.and_then(|reply| parse_slotless_nodes(reply, address)),
                };
            if let Some(replicas) = slotless {
                return replicas;
            }
        }
        Vec::new()
    }

    async fn role_by_info(&self, address: &str) -> Result<NodeRole, StoreError> {
        match self.send(address, redis::cmd("INFO").arg("replication")).await {
            Ok(reply) => {
                let is_replica = text(reply)?.lines().any(|line| line.trim_end() == "role:slave");
                Ok(if is_replica { NodeRole::Replica } else { NodeRole::Master })
            }
            Err(error) if error.is_command_unavailable() => Ok(NodeRole::Master),
            Err(error) => Err(error),
        }
    }

    /// Sends a command to `node`, without retries.
    ///
    /// # Errors
    /// Fails if the node is unavailable or rejects the command.
    pub async fn send_to_node(&self, node: &RedisNode, command: &Cmd) -> Result<Value, StoreError> {
        self.send(&node.address, command).await
    }

    /// Sends a command to the master that owns `key`, following redirections.
    ///
    /// # Errors
    /// Fails if the master is unavailable or rejects the command.
    pub async fn send_by_key(&self, key: &str, command: &Cmd) -> Result<Value, StoreError> {
        let deadline = Instant::now() + self.command_timeout;
        let client = &self.deployment.client;
        let reply = self.replication.command(client, ConnectionRole::Default, key, command, deadline).await;
        reply.map_err(CommandError::into_error)
    }

    async fn send(&self, address: &str, command: &Cmd) -> Result<Value, StoreError> {
        let connection = self.connection(address)?;
        connection
            .command(command, Instant::now() + self.command_timeout)
            .await
            .map_err(CommandError::into_error)
    }

    fn connection(&self, address: &str) -> Result<Arc<Connection>, StoreError> {
        let mut connections = self.connections.lock();
        if let Some(connection) = connections.get(address) {
            return Ok(Arc::clone(connection));
        }
        let configured =
            self.deployment.endpoints.iter().find(|endpoint| endpoint.to_string() == address).cloned();
        let endpoint = configured
            .or_else(|| Address::parse(address).map(Endpoint::Tcp))
            .ok_or_else(|| ErrorDetail::other(InvalidValue::Address(address.to_owned())).unavailable())?;
        let connection = Arc::new(Connection::new(
            Arc::clone(&self.deployment.inspection_dialer),
            Target::Server(endpoint),
        ));
        connections.insert(address.to_owned(), Arc::clone(&connection));
        Ok(connection)
    }
}

fn parse_role(reply: Value) -> Result<NodeRole, StoreError> {
    let mut items = reply.into_sequence().map_err(|_| unexpected("expected an array from ROLE"))?;
    if items.is_empty() {
        return Err(unexpected("empty ROLE reply"));
    }
    // A sentinel counts as a master here. The mode check reports it.
    let is_replica = text(items.swap_remove(0))? == "slave";
    Ok(if is_replica { NodeRole::Replica } else { NodeRole::Master })
}

/// Parses a master's `ROLE` reply: `[role, offset, [[host, port, offset], ...]]`.
fn parse_role_replicas(reply: Value) -> Option<Vec<Address>> {
    let replicas = reply.into_sequence().ok()?.into_iter().nth(2)?.into_sequence().ok()?;
    Some(
        replicas
            .into_iter()
            .filter_map(|replica| {
                let mut parts = replica.into_sequence().ok()?.into_iter();
                let host = text(parts.next()?).ok()?;
                let port = text(parts.next()?).ok()?;
                Some(Address::new(&host, port.parse().ok()?))
            })
            .collect(),
    )
}

/// Parses a `SENTINEL REPLICAS` reply, which includes replicas that are down.
fn parse_sentinel_replicas(reply: Value) -> Option<Vec<Address>> {
    let address = |row: Value| {
        let mut fields: HashMap<String, String> = row
            .into_map_iter()
            .ok()?
            .filter_map(|(name, value)| Some((text(name).ok()?, text(value).ok()?)))
            .collect();
        Some(Address::new(
            &fields.remove("ip")?,
            fields.remove("port")?.parse().ok().filter(|port| *port != 0)?,
        ))
    };
    Some(reply.into_sequence().ok()?.into_iter().filter_map(address).collect())
}
