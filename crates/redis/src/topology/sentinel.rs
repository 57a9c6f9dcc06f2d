//! Master discovery through Redis Sentinel.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use redis::Value;
use tokio::time::Instant;

use super::votes::Votes;
use crate::config::address::{Address, Endpoint, NodeMappings};
use crate::connection::pool::Node;
use crate::connection::reconnect::{Connection, MasterResolver};
use crate::error::{Cause, CommandError, ErrorDetail, Hint, RedisClientError, Setting};
use crate::values::text;

/// How often to poll for a failover. A replaced master accepts writes until it learns of it.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// The sentinels of one master.
pub struct Sentinels {
    connections: Vec<Arc<Connection>>,
    master: String,
    mappings: NodeMappings,
    query_timeout: Duration,
    /// Only used in error messages.
    last_master: Mutex<Option<Address>>,
}

/// One sentinel's reply to the query for the master's address.
enum Vote {
    Master(Address),
    Unknown,
    Failed(RedisClientError),
}

impl fmt::Debug for Sentinels {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Sentinels").field("master", &self.master).finish_non_exhaustive()
    }
}

impl fmt::Display for Sentinels {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let last_master = self.last_master.lock();
        match &*last_master {
            Some(address) => write!(formatter, "master {}, last at {address}", self.master),
            None => write!(formatter, "master {}", self.master),
        }
    }
}

impl MasterResolver for Sentinels {
    fn resolve(&self) -> BoxFuture<'_, Result<Address, RedisClientError>> {
        Box::pin(self.master())
    }
}

impl Sentinels {
    /// Creates a resolver for the master named `master`.
    pub fn new(
        connections: Vec<Arc<Connection>>,
        master: String,
        mappings: NodeMappings,
        query_timeout: Duration,
    ) -> Self {
        Sentinels { connections, master, mappings, query_timeout, last_master: Mutex::default() }
    }

    /// Returns the address of the current master.
    ///
    /// All sentinels are queried concurrently, because a partitioned one may report a former
    /// master. An absolute majority decides immediately. Otherwise the most frequent reply wins, so
    /// this is not a quorum guarantee.
    pub async fn master(&self) -> Result<Address, RedisClientError> {
        let mut pending: FuturesUnordered<_> =
            self.connections.iter().map(|connection| self.query(connection)).collect();
        let mut votes = Votes::new();
        let mut unknown = 0;
        let mut last_error = None;
        while let Some(vote) = pending.next().await {
            match vote {
                Vote::Master(address) => {
                    if votes.add(address) * 2 > self.connections.len() {
                        break;
                    }
                }
                Vote::Unknown => unknown += 1,
                Vote::Failed(error) => last_error = most_actionable(last_error, error),
            }
        }
        match (votes.into_winner(), last_error) {
            (Some(address), _) => {
                let address = self.mappings.map_address(address);
                *self.last_master.lock() = Some(address.clone());
                Ok(address)
            }
            (None, _) if unknown > 0 => {
                let detail = ErrorDetail::new(Cause::UnknownMaster(self.master.clone()));
                let name_style =
                    self.connections.first().map(|connection| connection.name_style()).unwrap_or_default();
                Err(detail.hint(Hint::Check(&[Setting::SentinelMaster]), name_style).misconfigured())
            }
            (None, Some(error)) => Err(error),
            (None, None) => Err(ErrorDetail::new(Cause::NoSentinel).unavailable()),
        }
    }

    /// Sends `SENTINEL <subcommand> <master>` to all sentinels. Returns each address and reply.
    pub async fn query_all(&self, subcommand: &str) -> Vec<(String, Result<Value, RedisClientError>)> {
        let mut command = redis::cmd("SENTINEL");
        command.arg(subcommand).arg(&self.master);
        let deadline = Instant::now() + self.query_timeout;
        let query = async |connection: &Arc<Connection>| {
            let reply = connection.command(&command, deadline).await.map_err(CommandError::into_error);
            (connection.target().to_string(), reply)
        };
        join_all(self.connections.iter().map(query)).await
    }

    /// Applies the node mappings to an announced address.
    pub fn map_address(&self, announced: Address) -> Address {
        self.mappings.map_address(announced)
    }

    async fn query(&self, connection: &Arc<Connection>) -> Vote {
        let mut command = redis::cmd("SENTINEL");
        command.arg("GET-MASTER-ADDR-BY-NAME").arg(&self.master);
        match connection.command(&command, Instant::now() + self.query_timeout).await {
            Ok(Value::Nil) => Vote::Unknown,
            Ok(Value::Array(parts)) => {
                let parts: Option<Vec<String>> = parts.into_iter().map(|part| text(part).ok()).collect();
                let address = match parts.as_deref() {
                    Some([host, port]) => port.parse().ok().map(|port| Address::new(host, port)),
                    _ => None,
                };
                address.map_or_else(|| Vote::Failed(invalid_reply()), Vote::Master)
            }
            Ok(_) => Vote::Failed(invalid_reply()),
            Err(CommandError::Rejected(error)) if error.code == "ERR" => {
                let detail = ErrorDetail::at(connection.target(), Cause::Reply(error));
                Vote::Failed(
                    detail
                        .hint(Hint::Check(&[Setting::Mode, Setting::Urls]), connection.name_style())
                        .misconfigured(),
                )
            }
            Err(failure) => Vote::Failed(failure.into_error()),
        }
    }

    /// Closes connections to the former master after a failover. Runs until `master` is dropped.
    pub(crate) async fn watch(sentinels: Weak<Self>, master: Weak<Node>) {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            let (Some(sentinels), Some(_)) = (sentinels.upgrade(), master.upgrade()) else { return };
            let Ok(elected) = sentinels.master().await else { continue };
            let elected = Endpoint::Tcp(elected);
            let Some(node) = master.upgrade() else { return };
            let moved =
                node.connections().filter(|connection| connection.disconnect_unless(&elected)).count();
            if moved > 0 {
                tracing::info!(address = %elected, "redis master changed");
            }
        }
    }
}

fn invalid_reply() -> RedisClientError {
    RedisClientError::Unexpected("invalid master address from a sentinel".to_owned())
}

/// Prefers a configuration error, because it needs the operator's attention.
fn most_actionable(previous: Option<RedisClientError>, latest: RedisClientError) -> Option<RedisClientError> {
    match previous {
        Some(RedisClientError::Misconfigured(_)) => previous,
        _ => Some(latest),
    }
}
