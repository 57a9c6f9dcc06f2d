//! Master discovery through Redis Sentinel.
//!
//! A master that was replaced during a network partition keeps accepting writes, and a sentinel on
//! its side keeps naming it. A master is therefore used only while a majority of the sentinels
//! names it, or while it has all of its replicas, so that none can have been promoted (ADR 0018).

use std::collections::HashMap;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use redis::{Cmd, Value};
use tokio::time::Instant;

use super::votes::Votes;
use crate::config::address::{Address, Endpoint, NodeMappings};
use crate::connection::dial::Dialer;
use crate::connection::in_sync::Ranking;
use crate::connection::master_info::MasterInfo;
use crate::connection::pool::Node;
use crate::connection::reconnect::{Connection, MasterResolver, Target};
use crate::connection::witness::Testimony;
use crate::error::{Cause, CommandError, ErrorDetail, Hint, RedisClientError, Setting};
use crate::values::{text, unexpected};

/// How often to poll for a failover. A replaced master accepts writes until it learns of it.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// How often to ask the sentinels for the master's replicas. They ask each replica as often.
const RANKING_INTERVAL: Duration = Duration::from_secs(10);

/// The sentinels of one master.
pub struct Sentinels {
    connections: Vec<Arc<Connection>>,
    master: String,
    mappings: NodeMappings,
    query_timeout: Duration,
    /// Connects to a master to ask for its replicas.
    master_dialer: Arc<Dialer>,
    last_master: Mutex<Option<Address>>,
    /// The replicas that the sentinels last listed, including those that are down. Empty until one has.
    rankings: Mutex<Vec<Ranking>>,
    /// The connection that checks a master while there is no majority.
    check_connection: Mutex<Option<(Address, Arc<Connection>)>>,
    /// Limits the warning to one per outage.
    majority_lost: AtomicBool,
}

/// The outcome of asking all sentinels for the master.
enum Election {
    /// More than half of the configured sentinels name this master.
    Majority(Address),
    /// This is the most frequent reply, but too few sentinels gave it.
    Minority(Address),
    /// No sentinel named a master.
    Failed(RedisClientError),
}

/// One sentinel's reply to the query for the master's address.
enum Vote {
    Master(Address),
    Unknown,
    Failed(RedisClientError),
}

/// One sentinel's reply to `SENTINEL MASTER`.
struct MasterView {
    address: Address,
    /// How long ago the master last answered this sentinel's `PING`.
    silence: Duration,
    is_failing_over: bool,
}

impl MasterView {
    fn parse(reply: Value) -> Option<Self> {
        let fields: HashMap<String, String> = redis::from_redis_value(reply).ok()?;
        Some(MasterView {
            address: Address::new(fields.get("ip")?, fields.get("port")?.parse().ok()?),
            silence: Duration::from_millis(fields.get("last-ok-ping-reply")?.parse().ok()?),
            is_failing_over: fields.get("flags")?.split(',').any(|flag| flag == "failover_in_progress"),
        })
    }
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

    fn rankings(&self) -> Vec<Ranking> {
        self.rankings.lock().clone()
    }

    fn refresh_rankings(&self) -> BoxFuture<'_, Result<(), RedisClientError>> {
        Box::pin(self.list_replicas())
    }

    fn testify<'a>(&'a self, master: &'a Endpoint) -> BoxFuture<'a, Testimony> {
        Box::pin(self.ask_about(master))
    }
}

impl Sentinels {
    /// Creates a resolver for the master named `master`.
    pub fn new(
        connections: Vec<Arc<Connection>>,
        master: String,
        mappings: NodeMappings,
        query_timeout: Duration,
        master_dialer: Arc<Dialer>,
    ) -> Self {
        Sentinels {
            connections,
            master,
            mappings,
            query_timeout,
            master_dialer,
            last_master: Mutex::default(),
            rankings: Mutex::default(),
            check_connection: Mutex::default(),
            majority_lost: AtomicBool::default(),
        }
    }

    /// Returns the address of the current master.
    ///
    /// # Errors
    /// Fails if no majority of the sentinels names a master, unless the likeliest master still has
    /// all of its replicas.
    pub async fn master(&self) -> Result<Address, RedisClientError> {
        let (candidate, error) = match self.elect().await {
            Election::Majority(address) => {
                *self.last_master.lock() = Some(address.clone());
                *self.check_connection.lock() = None;
                self.majority_lost.store(false, Ordering::Relaxed);
                return Ok(address);
            }
            Election::Minority(address) => {
                if self.rankings.lock().is_empty() {
                    // Without the list, the master is refused below.
                    let _ = self.list_replicas().await;
                }
                let error = self.no_majority(&address);
                (Some(address), error)
            }
            Election::Failed(error) => (self.last_master.lock().clone(), error),
        };
        let Some(candidate) = candidate else { return Err(error) };
        if !self.has_all_replicas(&candidate).await {
            return Err(error);
        }
        if !self.majority_lost.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                address = %candidate,
                "no majority of the sentinels replies; using the master while it has all replicas"
            );
        }
        *self.last_master.lock() = Some(candidate.clone());
        Ok(candidate)
    }

    /// Queries all sentinels concurrently, and returns as soon as a majority agrees.
    async fn elect(&self) -> Election {
        let mut pending: FuturesUnordered<_> =
            self.connections.iter().map(|connection| self.query(connection)).collect();
        let mut votes = Votes::new();
        let mut unknown = 0;
        let mut last_error = None;
        while let Some(vote) = pending.next().await {
            match vote {
                Vote::Master(address) => {
                    if votes.add(address.clone()) * 2 > self.connections.len() {
                        return Election::Majority(self.map_address(address));
                    }
                }
                Vote::Unknown => unknown += 1,
                Vote::Failed(error) => last_error = most_actionable(last_error, error),
            }
        }
        match (votes.into_winner(), last_error) {
            (Some(address), _) => Election::Minority(self.map_address(address)),
            (None, _) if unknown > 0 => {
                let detail = ErrorDetail::new(Cause::UnknownMaster(self.master.clone()));
                let hint = Hint::Check(&[Setting::SentinelMaster]);
                Election::Failed(detail.hint(hint, self.master_dialer.names).misconfigured())
            }
            (None, Some(error)) => Election::Failed(error),
            (None, None) => Election::Failed(ErrorDetail::new(Cause::NoSentinel).unavailable()),
        }
    }

    fn no_majority(&self, master: &Address) -> RedisClientError {
        let detail = ErrorDetail::at(master, Cause::NoSentinelMajority(self.connections.len()));
        let hint = Hint::Text("restore the sentinels, or the network path to them");
        detail.hint(hint, self.master_dialer.names).unavailable()
    }

    /// Takes the rankings of the first majority of sentinels that reply, or of all that do.
    async fn list_replicas(&self) -> Result<(), RedisClientError> {
        let command = self.command("REPLICAS");
        let deadline = Instant::now() + self.query_timeout;
        let mut pending: FuturesUnordered<_> =
            self.connections.iter().map(|connection| connection.command(&command, deadline)).collect();
        let mut rankings = Vec::new();
        let mut last_error = ErrorDetail::new(Cause::NoSentinel).unavailable();
        while rankings.len() * 2 <= self.connections.len()
            && let Some(reply) = pending.next().await
        {
            match reply.map_err(CommandError::into_error).and_then(parse_ranking) {
                Ok(ranking) => rankings.push(ranking),
                Err(error) => last_error = error,
            }
        }
        if rankings.is_empty() {
            return Err(last_error);
        }
        *self.rankings.lock() = rankings;
        Ok(())
    }

    /// Asks all sentinels when they last heard from `master`. Those that name another one do not count.
    async fn ask_about(&self, master: &Endpoint) -> Testimony {
        let asked_at = Instant::now();
        let mut silences = Vec::new();
        let mut denials = 0;
        for (_, reply) in self.query_all("MASTER").await {
            denials += usize::from(reply.as_ref().is_err_and(RedisClientError::is_command_unavailable));
            let Some(view) = reply.ok().and_then(MasterView::parse) else { continue };
            if Endpoint::Tcp(self.map_address(view.address)) != *master {
                continue;
            }
            // Only the leader of a failover knows of it before a replica has been promoted.
            if view.is_failing_over {
                return Testimony::Unheard;
            }
            silences.push(view.silence);
        }
        match Testimony::of_majority(silences, self.connections.len(), asked_at) {
            Testimony::Unheard if denials > 0 => Testimony::Unavailable,
            testimony => testimony,
        }
    }

    /// Returns whether the server at `master` proves that every known replica still follows it.
    async fn has_all_replicas(&self, master: &Address) -> bool {
        let listed = self.rankings.lock().iter().map(Ranking::listed_replicas).max();
        let Some(expected) = listed else { return false };
        let connection = self.check_connection(master);
        let reply = connection.command(&MasterInfo::command(), Instant::now() + self.query_timeout).await;
        let info = reply.ok().and_then(|reply| text(reply).ok());
        info.as_deref().and_then(MasterInfo::parse).is_some_and(|info| info.responsive_replicas() >= expected)
    }

    fn check_connection(&self, master: &Address) -> Arc<Connection> {
        let mut cached = self.check_connection.lock();
        if let Some((address, connection)) = &*cached
            && address == master
        {
            return Arc::clone(connection);
        }
        let target = Target::Server(Endpoint::Tcp(master.clone()));
        let connection = Arc::new(Connection::new(Arc::clone(&self.master_dialer), target));
        *cached = Some((master.clone(), Arc::clone(&connection)));
        connection
    }

    /// Sends `SENTINEL <subcommand> <master>` to all sentinels. Returns each address and reply.
    pub async fn query_all(&self, subcommand: &str) -> Vec<(String, Result<Value, RedisClientError>)> {
        let command = self.command(subcommand);
        let deadline = Instant::now() + self.query_timeout;
        let query = async |connection: &Arc<Connection>| {
            let reply = connection.command(&command, deadline).await.map_err(CommandError::into_error);
            (connection.target().to_string(), reply)
        };
        join_all(self.connections.iter().map(query)).await
    }

    fn command(&self, subcommand: &str) -> Cmd {
        redis::cmd("SENTINEL").arg(subcommand).arg(&self.master).to_owned()
    }

    /// Applies the node mappings to an announced address.
    pub fn map_address(&self, announced: Address) -> Address {
        self.mappings.map_address(announced)
    }

    async fn query(&self, connection: &Arc<Connection>) -> Vote {
        let command = self.command("GET-MASTER-ADDR-BY-NAME");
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
                        .hint(Hint::Check(&[Setting::Mode, Setting::Urls]), connection.names())
                        .misconfigured(),
                )
            }
            Err(failure) => Vote::Failed(failure.into_error()),
        }
    }

    /// Closes connections to a master that was or may have been replaced. Runs until `master` is
    /// dropped.
    pub(crate) async fn watch(sentinels: Weak<Self>, master: Weak<Node>) {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            let (Some(sentinels), Some(_)) = (sentinels.upgrade(), master.upgrade()) else { return };
            // Without this task, writes would go on to a replaced master, so a panic must not end it.
            let Ok(elected) = AssertUnwindSafe(sentinels.master()).catch_unwind().await else { continue };
            let elected = elected.map(Endpoint::Tcp);
            let Some(node) = master.upgrade() else { return };
            let trusted = elected.as_ref().ok();
            let closed =
                node.connections().filter(|connection| connection.disconnect_unless(trusted)).count();
            match elected {
                _ if closed == 0 => {}
                Ok(address) => tracing::info!(%address, "redis master changed"),
                Err(error) => tracing::warn!(%error, "disconnected from an unconfirmed redis master"),
            }
        }
    }

    /// Keeps the list of replicas current, also for a time when no sentinel replies. Runs until
    /// `sentinels` is dropped.
    pub(crate) async fn watch_replicas(sentinels: Weak<Self>) {
        while let Some(strong) = sentinels.upgrade() {
            // A panic must not leave the list outdated for good.
            let _ = AssertUnwindSafe(strong.list_replicas()).catch_unwind().await;
            drop(strong);
            tokio::time::sleep(RANKING_INTERVAL).await;
        }
    }
}

fn parse_ranking(reply: Value) -> Result<Ranking, RedisClientError> {
    let rows: Vec<HashMap<String, String>> =
        redis::from_redis_value(reply).map_err(|_| unexpected("invalid list of replicas from a sentinel"))?;
    Ok(Ranking::from_rows(&rows))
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
