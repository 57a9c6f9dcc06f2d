//! Redis Cluster routing: slot map discovery and redirections.
//!
//! The redis-rs cluster client resends a command when its connection breaks, which hides whether
//! the first attempt was executed (ADR 0005). This client resends only commands that were certainly
//! not executed: those that were never sent or were rejected with a redirection.

mod independent;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::{Mutex, RwLock};
use rand::seq::SliceRandom;
use redis::Cmd;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::slots::SlotMap;
use super::votes::Votes;
use crate::config::address::{Address, Endpoint, NodeMappings};
use crate::connection::dial::Dialer;
use crate::connection::pool::{ConnectionRole, Node};
use crate::connection::reconnect::{Deadlines, Reply, Target};
use crate::error::{
    Cause, CommandError, ErrorDetail, Hint, RedisClientError, ReplyClass, ServerError, Setting,
};
use crate::slot::key_slot;

/// Maximum number of consecutive redirections for one command.
const MAX_REDIRECTIONS: u32 = 16;
/// Delay before retrying a command on a migrating slot.
const TRYAGAIN_BACKOFF: Duration = Duration::from_millis(25);
/// Number of nodes queried concurrently for the slot map.
const REFRESH_FANOUT: usize = 7;
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// How long a process that waits for replicas keeps a slot map. Clients and coordinators name a master by one
/// of its slots, and no redirection tells them when a slot moves that they do not use.
const MAX_SLOT_MAP_AGE: Duration = Duration::from_secs(30);

/// A client for a Redis Cluster.
#[derive(Debug)]
pub struct Cluster {
    pub(crate) dialer: Arc<Dialer>,
    seeds: Vec<Address>,
    mappings: NodeMappings,
    connections: usize,
    table: RwLock<RoutingTable>,
    refresh_state: Mutex<RefreshState>,
}

/// Lets concurrent callers share one slot map refresh.
#[derive(Debug, Default)]
struct RefreshState {
    in_flight: Option<Shared<BoxFuture<'static, Result<(), RedisClientError>>>>,
    last_finished: Option<Instant>,
}

/// Clears the in-flight refresh on drop, even if its task is cancelled.
struct RefreshGuard(Arc<Cluster>);

impl Drop for RefreshGuard {
    fn drop(&mut self) {
        *self.0.refresh_state.lock() = RefreshState { in_flight: None, last_finished: Some(Instant::now()) };
    }
}

#[derive(Debug, Default)]
struct RoutingTable {
    slot_map: SlotMap,
    /// See [`SlotMap::one_slot_per_master`].
    master_slots: Vec<(u16, Address)>,
    /// Overrides learned from `MOVED` replies since the last refresh.
    moved: HashMap<u16, Address>,
    nodes: HashMap<Address, Arc<Node>>,
    /// Number of successful refreshes.
    generation: u64,
}

impl RoutingTable {
    fn owner(&self, slot: u16) -> Option<Address> {
        self.moved.get(&slot).or_else(|| self.slot_map.owner(slot)).cloned()
    }
}

enum RetryAction {
    /// Resend to another node, preceded by `ASKING` if the slot is still being imported.
    Redirect { to: Address, asking: bool },
    /// Resend after [`TRYAGAIN_BACKOFF`].
    Backoff,
    /// Refresh the slot map, and resend if the slot has a new owner.
    Refresh,
    /// Return the reply to the caller.
    Done,
}

/// The destination of a resent command.
struct Retry {
    to: Address,
    asking: bool,
    /// The retry follows a backoff, which resets the redirection count.
    waited: bool,
}

/// How long a request may be resent.
#[derive(Clone, Copy)]
struct RetryLimits {
    deadline: Instant,
    /// When to stop waiting for a migrating slot, and to return its `TRYAGAIN`.
    backoff_until: Instant,
}

impl RetryLimits {
    /// Keeps the last quarter of the time for the last reply.
    ///
    /// A retry just before the deadline times out on a busy machine. That would close the shared
    /// connection, and report one migrating slot as an outage of Redis.
    fn new(deadline: Instant) -> Self {
        let reserve = deadline.saturating_duration_since(Instant::now()) / 4;
        RetryLimits { deadline, backoff_until: deadline - reserve }
    }
}

/// Precedes each command with `ASKING`, which applies to one command only.
fn with_asking(commands: &[Cmd]) -> Vec<Cmd> {
    commands.iter().flat_map(|command| [redis::cmd("ASKING"), command.clone()]).collect()
}

/// Removes the replies to the commands that [`with_asking`] added.
fn without_asking(replies: Vec<Reply>) -> Vec<Reply> {
    replies.into_iter().skip(1).step_by(2).collect()
}

impl Cluster {
    /// Creates a client that discovers the cluster through `seeds` on first use.
    pub fn new(dialer: Arc<Dialer>, seeds: Vec<Address>, mappings: NodeMappings, connections: usize) -> Self {
        let table = RwLock::default();
        let refresh_state = Mutex::default();
        Cluster { dialer, seeds, mappings, connections, table, refresh_state }
    }

    /// Sends a single-key pipeline to the slot's owner, following redirections.
    pub async fn pipeline(
        self: &Arc<Self>,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        deadline: Instant,
    ) -> Result<Vec<Reply>, CommandError> {
        self.send_and_retry(role, key, commands, RetryLimits::new(deadline)).await
    }

    async fn send_and_retry(
        self: &Arc<Self>,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        limits: RetryLimits,
    ) -> Result<Vec<Reply>, CommandError> {
        let slot = key_slot(key);
        let mut to = self.owner(slot, limits.deadline).await?;
        let mut asking = false;
        let mut redirections = 0;
        loop {
            let reply = self.send(&to, asking, role, key, commands, limits.deadline.into()).await;
            redirections += 1;
            if redirections > MAX_REDIRECTIONS {
                return reply;
            }
            match self.prepare_retry(self.classify(slot, &to, &reply), slot, &to, limits).await? {
                None => return reply,
                Some(retry) => {
                    to = retry.to;
                    asking = retry.asking;
                    if retry.waited {
                        redirections = 0;
                    }
                }
            }
        }
    }

    /// Performs `action` and returns where to resend, or `None` if the reply is final.
    async fn prepare_retry(
        self: &Arc<Self>,
        action: RetryAction,
        slot: u16,
        queried: &Address,
        limits: RetryLimits,
    ) -> Result<Option<Retry>, CommandError> {
        let RetryLimits { deadline, backoff_until } = limits;
        match action {
            RetryAction::Done => Ok(None),
            RetryAction::Redirect { to, asking } => Ok(Some(Retry { to, asking, waited: false })),
            RetryAction::Backoff => {
                sleep_until(backoff_until.min(Instant::now() + TRYAGAIN_BACKOFF)).await;
                // Checked afterwards, because a busy machine can wake this task much later.
                if Instant::now() >= backoff_until {
                    return Ok(None);
                }
                let to = self.owner(slot, deadline).await?;
                Ok(Some(Retry { to, asking: false, waited: true }))
            }
            RetryAction::Refresh => {
                let generation = self.table.read().generation;
                let refreshed = timeout_at(deadline, self.refresh_slots(generation)).await;
                let owner = self.table.read().owner(slot);
                let is_known = matches!(refreshed, Ok(Ok(())));
                let other = owner.filter(|owner| is_known && owner != queried);
                Ok(other.map(|to| Retry { to, asking: false, waited: false }))
            }
        }
    }

    /// Sends each command to the owner of its key, using one pipeline per node.
    pub async fn multi_key_pipeline(
        self: &Arc<Self>,
        role: ConnectionRole,
        commands: &[(String, Cmd)],
        deadline: Instant,
    ) -> Result<Vec<Reply>, CommandError> {
        // The commands share these, or each on a migrating slot would take most of what time is left.
        let limits = RetryLimits::new(deadline);
        let mut by_node: HashMap<Address, Vec<usize>> = HashMap::new();
        for (index, (key, _)) in commands.iter().enumerate() {
            by_node.entry(self.owner(key_slot(key), deadline).await?).or_default().push(index);
        }
        let sent = by_node.into_iter().map(|(node, positions)| async move {
            let pipeline: Vec<Cmd> = positions.iter().map(|index| commands[*index].1.clone()).collect();
            let key = positions.first().map_or("", |index| commands[*index].0.as_str());
            let replies = self.send(&node, false, role, key, &pipeline, deadline.into()).await;
            (node, positions, replies)
        });
        let mut replies: Vec<Option<Reply>> = commands.iter().map(|_| None).collect();
        for (node, positions, sent) in join_all(sent).await {
            let sent = match sent {
                Ok(sent) => sent,
                Err(failure) => {
                    self.refresh_in_background(&node);
                    return Err(failure);
                }
            };
            for (index, reply) in positions.into_iter().zip(sent) {
                let (key, command) = &commands[index];
                let reply = match reply {
                    Err(server_error) if is_redirection(&server_error) => {
                        let retry =
                            self.send_and_retry(role, key, std::slice::from_ref(command), limits).await?;
                        retry.into_iter().next()
                    }
                    reply => Some(reply),
                };
                replies[index] = reply;
            }
        }
        replies.into_iter().collect::<Option<Vec<_>>>().ok_or_else(CommandError::missing_reply)
    }

    /// Refreshes the slot map and connects to every master.
    pub async fn connect(self: &Arc<Self>, deadline: Instant) -> Result<(), RedisClientError> {
        let generation = self.table.read().generation;
        match timeout_at(deadline, self.refresh_slots(generation)).await {
            Ok(refreshed) => refreshed?,
            Err(_) => return Err(self.no_slot_map()),
        }

        let connected = join_all(self.masters().into_iter().map(|address| async move {
            let connected =
                self.node(&address).connection(ConnectionRole::Default, "").connect(deadline).await;
            (address, connected)
        }))
        .await;
        let all_failed = connected.iter().all(|(_, result)| result.is_err());
        for (address, result) in connected {
            match result {
                Ok(()) => {}
                Err(RedisClientError::Unavailable(detail)) if !self.seeds.contains(&address) => {
                    let detail = detail.hint(Hint::MapAddress(address.to_string()), self.dialer.names);
                    // A seed served the slot map. If no announced address works, the mappings are
                    // wrong.
                    return Err(if all_failed { detail.misconfigured() } else { detail.unavailable() });
                }
                Err(error) => return Err(error),
            }
        }
        let unserved = self.table.read().slot_map.unserved();
        if unserved > 0 {
            tracing::warn!(
                unserved,
                "cluster slots have no master; groups and shards in them are unavailable"
            );
        }
        Ok(())
    }

    /// Picks one of `keys` for each known master.
    pub fn one_key_per_master(&self, keys: impl Iterator<Item = String>) -> Vec<String> {
        let mut missing = self.masters();
        let mut found = Vec::new();
        for key in keys {
            if missing.is_empty() {
                break;
            }
            if self.table.read().owner(key_slot(&key)).is_some_and(|owner| missing.remove(&owner)) {
                found.push(key);
            }
        }
        found
    }

    /// Fetches the slot map unless it is cached.
    pub async fn ensure_slot_map(self: &Arc<Self>, deadline: Instant) -> Result<(), RedisClientError> {
        let generation = self.table.read().generation;
        if generation > 0 {
            return Ok(());
        }
        match timeout_at(deadline, self.refresh_slots(generation)).await {
            Ok(refreshed) => refreshed,
            Err(_) => Err(self.no_slot_map()),
        }
    }

    fn masters(&self) -> BTreeSet<Address> {
        self.table.read().slot_map.ranges().iter().map(|range| range.master.clone()).collect()
    }

    /// Returns every node in the slot map and whether it is a master.
    pub fn nodes(&self) -> Vec<(Address, bool)> {
        let table = self.table.read();
        let ranges = table.slot_map.ranges();
        let masters: BTreeSet<&Address> = ranges.iter().map(|range| &range.master).collect();
        let replicas: BTreeSet<&Address> = ranges.iter().flat_map(|range| &range.replicas).collect();
        let others = replicas.difference(&masters).map(|address| ((*address).clone(), false));
        masters.iter().map(|address| ((*address).clone(), true)).chain(others).collect()
    }

    /// Applies the node mappings to an announced address.
    pub fn map_address(&self, announced: Address) -> Address {
        self.mappings.map_address(announced)
    }

    /// Returns the owner of `key` according to the cached slot map.
    pub fn cached_owner(&self, key: &str) -> Option<Arc<Node>> {
        let owner = self.table.read().owner(key_slot(key))?;
        Some(self.node(&owner))
    }

    /// Returns each master in the cached slot map with one of its slots.
    pub(crate) fn cached_masters(&self) -> Vec<(u16, Arc<Node>)> {
        let master_slots = self.table.read().master_slots.clone();
        master_slots.iter().map(|(slot, address)| (*slot, self.node(address))).collect()
    }

    /// Returns every node that may have open connections.
    pub(crate) fn cached_nodes(&self) -> Vec<Arc<Node>> {
        self.table.read().nodes.values().cloned().collect()
    }

    /// Returns the connection pool for `address`, creating it if necessary.
    pub fn node(&self, address: &Address) -> Arc<Node> {
        if let Some(node) = self.table.read().nodes.get(address) {
            return Arc::clone(node);
        }
        let mut table = self.table.write();
        let create = || {
            Arc::new(Node::new(
                &self.dialer,
                &Target::Server(Endpoint::Tcp(address.clone())),
                self.connections,
            ))
        };
        Arc::clone(table.nodes.entry(address.clone()).or_insert_with(create))
    }

    /// Returns the owner of `slot`, refreshing the slot map if it has none.
    async fn owner(self: &Arc<Self>, slot: u16, deadline: Instant) -> Result<Address, CommandError> {
        let (known, generation) = {
            let table = self.table.read();
            (table.owner(slot), table.generation)
        };
        if let Some(owner) = known {
            return Ok(owner);
        }
        match timeout_at(deadline, self.refresh_slots(generation)).await {
            Ok(refreshed) => refreshed.map_err(CommandError::NotSent)?,
            Err(_) => {
                return Err(CommandError::NotSent(self.no_slot_map()));
            }
        }
        let found = self.table.read().owner(slot);
        found.ok_or_else(|| CommandError::NotSent(unavailable(Cause::UnservedSlot(slot))))
    }

    async fn send(
        &self,
        to: &Address,
        asking: bool,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        deadlines: Deadlines<'_>,
    ) -> Result<Vec<Reply>, CommandError> {
        let connection = self.node(to).connection(role, key);
        if !asking {
            return connection.pipeline(commands, deadlines).await;
        }
        connection.pipeline(with_asking(commands), deadlines).await.map(without_asking)
    }

    /// Decides whether and where to resend a request, given the reply of the node `queried`.
    fn classify(
        self: &Arc<Self>,
        slot: u16,
        queried: &Address,
        reply: &Result<Vec<Reply>, CommandError>,
    ) -> RetryAction {
        let server_error = match reply {
            Ok(replies) => match replies.first() {
                Some(Err(server_error)) => server_error,
                _ => return RetryAction::Done,
            },
            Err(CommandError::Rejected(server_error)) => server_error,
            // This includes login and mode errors: the address may belong to another server by now.
            Err(CommandError::NotSent(_)) => return RetryAction::Refresh,
            Err(CommandError::Unknown(_)) => {
                self.refresh_in_background(queried);
                return RetryAction::Done;
            }
        };
        match server_error.class() {
            ReplyClass::Redirected => {
                let Some(to) = self.redirect_target(server_error, queried) else { return RetryAction::Done };
                let asking = server_error.code == "ASK";
                if !asking {
                    self.table.write().moved.insert(slot, to.clone());
                    self.refresh_in_background(queried);
                }
                RetryAction::Redirect { to, asking }
            }
            ReplyClass::SlotMoving => RetryAction::Backoff,
            // A restarted former master replies `LOADING` instead of redirecting.
            ReplyClass::ClusterDown | ReplyClass::Replica | ReplyClass::Loading => RetryAction::Refresh,
            _ => RetryAction::Done,
        }
    }

    /// Parses the target of `MOVED` or `ASK`. An empty host means the node that replied.
    fn redirect_target(&self, server_error: &ServerError, queried: &Address) -> Option<Address> {
        let mut to = server_error.message.split_whitespace().nth(2).and_then(Address::parse)?;
        if to.host.is_empty() {
            to.host.clone_from(&queried.host);
        }
        Some(self.mappings.map_address(to))
    }

    /// Starts a refresh if the slot map is older than [`MAX_SLOT_MAP_AGE`].
    pub(crate) fn refresh_if_old(self: &Arc<Self>) {
        let last_finished = self.refresh_state.lock().last_finished;
        if last_finished.is_some_and(|at| at.elapsed() > MAX_SLOT_MAP_AGE) {
            let generation = self.table.read().generation;
            drop(self.refresh_slots(generation));
        }
    }

    fn refresh_in_background(self: &Arc<Self>, trigger: &Address) {
        tracing::debug!(node = %trigger, "refreshing cluster slot map");
        let generation = self.table.read().generation;
        drop(self.refresh_slots(generation));
    }

    /// Refreshes the slot map unless it is already newer than `generation`.
    ///
    /// Callers share one refresh, because during an outage each attempt is slow and fails in the
    /// same way. The refresh continues if all callers time out, so later requests benefit from it.
    fn refresh_slots(self: &Arc<Self>, generation: u64) -> BoxFuture<'static, Result<(), RedisClientError>> {
        let mut refresh_state = self.refresh_state.lock();
        if self.table.read().generation != generation {
            return std::future::ready(Ok(())).boxed();
        }
        if let Some(in_flight) = &refresh_state.in_flight {
            return in_flight.clone().boxed();
        }
        let (sender, receiver) = oneshot::channel();
        let cancelled = || Err(unavailable(Cause::ShuttingDown));
        let in_flight =
            receiver.map(move |receiver| receiver.unwrap_or_else(|_| cancelled())).boxed().shared();
        let last_finished = refresh_state.last_finished;
        refresh_state.in_flight = Some(in_flight.clone());
        // Unlock first: a stopped runtime drops the task immediately, and the guard takes this
        // lock.
        drop(refresh_state);
        let guard = RefreshGuard(Arc::clone(self));
        self.dialer.runtime.spawn(async move {
            let refreshed = guard.0.run_refresh(last_finished).await;
            drop(guard);
            // All callers may have timed out.
            let _ = sender.send(refreshed);
        });
        in_flight.boxed()
    }

    /// Replaces the routing table with the slot map that most nodes report.
    ///
    /// One node is not enough, because a partitioned node may have a stale map.
    async fn run_refresh(&self, last_finished: Option<Instant>) -> Result<(), RedisClientError> {
        if let Some(last_finished) = last_finished {
            sleep_until(last_finished + MIN_REFRESH_INTERVAL).await;
        }
        let slot_map = self.vote_on_slot_map().await?;
        let mut table = self.table.write();
        let current: BTreeSet<&Address> =
            slot_map.ranges().iter().flat_map(|range| range.replicas.iter().chain([&range.master])).collect();
        table.nodes.retain(|address, _| current.contains(address));
        table.master_slots = slot_map.one_slot_per_master();
        table.slot_map = slot_map;
        table.moved.clear();
        table.generation += 1;
        Ok(())
    }

    /// Asks a few nodes at a time until one batch replies, and returns its most common slot map.
    async fn vote_on_slot_map(&self) -> Result<SlotMap, RedisClientError> {
        let mut known: Vec<Address> = self.nodes().into_iter().map(|(address, _)| address).collect();
        known.shuffle(&mut rand::rng());
        let seeds = self.seeds.iter().filter(|seed| !known.contains(seed)).cloned();
        let queried: Vec<Address> = known.iter().cloned().chain(seeds.collect::<Vec<_>>()).collect();
        let mut last_error = None;
        for batch in queried.chunks(REFRESH_FANOUT) {
            let mut votes = Votes::new();
            let mut pending: FuturesUnordered<_> =
                batch.iter().map(|address| self.fetch_slot_map(address)).collect();
            while let Some(reply) = pending.next().await {
                let slot_map = match reply {
                    Ok(slot_map) => slot_map,
                    Err(error) => {
                        if !matches!(last_error, Some(RedisClientError::Misconfigured(_))) {
                            last_error = Some(error);
                        }
                        continue;
                    }
                };
                if votes.add(slot_map) * 2 > batch.len() {
                    break;
                }
            }
            if let Some(slot_map) = votes.into_winner() {
                return Ok(slot_map);
            }
        }
        Err(last_error.unwrap_or_else(|| self.no_slot_map()))
    }

    fn no_slot_map(&self) -> RedisClientError {
        ErrorDetail::new(Cause::NoSlotMap).hint(self.dialer.silence_hint(), self.dialer.names).unavailable()
    }

    async fn fetch_slot_map(&self, address: &Address) -> Result<SlotMap, RedisClientError> {
        let node = self.node(address);
        let deadline = Instant::now() + self.dialer.connect_timeout / 2;
        let mut command = redis::cmd("CLUSTER");
        command.arg("SLOTS");
        let reply = node.connection(ConnectionRole::Bulk, "").command(&command, deadline).await;
        let reply = reply.map_err(|failure| match failure {
            CommandError::Rejected(error) if error.code == "ERR" => {
                ErrorDetail::at(address, Cause::Reply(error))
                    .hint(Hint::Check(&[Setting::Mode]), self.dialer.names)
                    .misconfigured()
            }
            failure => failure.into_error(),
        })?;
        SlotMap::parse(reply, address, &self.mappings).ok_or_else(|| {
            // Not a configuration error: slots may still be assigned later.
            let message = format!("CLUSTERDOWN {address} knows no node that serves slots");
            ServerError::parse(message, self.dialer.names).into_error()
        })
    }
}

fn is_redirection(server_error: &ServerError) -> bool {
    matches!(
        server_error.class(),
        ReplyClass::Redirected | ReplyClass::SlotMoving | ReplyClass::ClusterDown | ReplyClass::Replica
    )
}

fn unavailable(cause: Cause) -> RedisClientError {
    ErrorDetail::new(cause).unavailable()
}
