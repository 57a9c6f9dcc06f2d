//! Keeps the [in-sync replicas](super::in_sync) of one master current.
//!
//! Only the sender of [rounds](super::replication) asks the master, on the rounds' connection. Replies
//! thus apply in order, and a late one from a former master cannot replace the new master's set.

mod inquiry;
mod reports;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redis::Value;
use rsc_protocol::replicas::ReplicatedMaster;
use tokio::time::Instant;

pub(super) use self::inquiry::Inquiry;
use super::in_sync::{InSyncReplicas, ReplicaSet, Report, Transition, WaitCount};
use super::master_info::{MasterInfo, Position};
use super::reconnect::{Connection, Reply};
use super::witness::Witness;
use crate::error::{RedisClientError, ReplyClass, ServerError};
use crate::values::text;

/// How often a master that has never had a replica is asked whether it has got one.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

/// How long writes go without `WAIT` after the server has refused it.
const DENIED_WAIT_INTERVAL: Duration = Duration::from_secs(30);

/// How often `WAIT` asks for the replicas outside the set, if nothing else can show that they are back.
const OUTSIDER_WAIT_INTERVAL: Duration = Duration::from_secs(5);

/// The `WAIT` of one round while the replicas respond. An idle server may take 100 ms to end it.
const ROUND_WAIT: Duration = Duration::from_millis(20);

/// The same without offsets. The next round's `WAIT` covers newer writes too, so a short one might never
/// confirm anything.
const ROUND_WAIT_WITHOUT_OFFSETS: Duration = Duration::from_millis(250);

/// Why a master is watched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// The process finds replicas by itself. Its writes need at least `minimum` of them.
    Discovery { minimum: usize },
    /// The master may have replicas, but the coordinator has not said which.
    Uncounted,
    /// A coordinator has described it, in reply to a request at this time.
    Announced(ReplicatedMaster, Instant),
}

/// The purpose of a pipeline on the rounds' connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Poll,
    /// It has only new commands.
    FirstRound,
    /// Earlier writes are still waiting.
    LaterRound,
}

/// The arguments of a `WAIT`. It is left out if `replicas` is 0.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wait {
    pub(super) replicas: usize,
    pub(super) timeout: Duration,
}

impl Wait {
    /// Returns the commands that end a pipeline: this `WAIT`, and `INFO`.
    pub(super) fn commands(self) -> impl Iterator<Item = redis::Cmd> {
        // A timeout of 0 would block forever.
        let timeout_ms = u64::try_from(self.timeout.as_millis()).unwrap_or(u64::MAX).max(1);
        let wait =
            (self.replicas > 0).then(|| redis::cmd("WAIT").arg(self.replicas).arg(timeout_ms).to_owned());
        wait.into_iter().chain([MasterInfo::command()])
    }
}

/// The replies to [`Wait::commands`].
#[derive(Debug)]
pub(super) struct Status {
    asked: usize,
    sent_at: Instant,
    /// `None` if there was no `WAIT`.
    pub(super) wait: Option<Reply>,
    info: Option<Result<String, ServerError>>,
}

impl Status {
    pub(super) fn new(wait: Wait, mut replies: Vec<Reply>, sent_at: Instant) -> Self {
        let info = replies.pop().map(|reply| reply.map(|value| text(value).unwrap_or_default()));
        Status { asked: wait.replicas, sent_at, wait: replies.pop(), info }
    }

    /// Returns `None` if `INFO` has failed, or the server is no master.
    pub(super) fn master(&self) -> Option<MasterInfo<'_>> {
        MasterInfo::parse(self.info.as_ref()?.as_ref().ok()?)
    }

    /// Returns the result of `WAIT`. It fails if the server has become a replica, for example.
    pub(super) fn wait_count(&self) -> Option<usize> {
        let Some(Ok(Value::Int(count))) = self.wait else { return None };
        usize::try_from(count).ok()
    }

    /// Returns whether a long script has kept the server from answering.
    fn is_busy(&self) -> bool {
        matches!(&self.info, Some(Err(error)) if error.class() == ReplyClass::Busy)
    }
}

/// Applies the replies of a master and of its witness to the set of in-sync replicas.
#[derive(Debug)]
pub(super) struct ReplicaWatch {
    witness: Witness,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` until a task polls the master.
    reason: Option<Reason>,
    in_sync: InSyncReplicas,
    polled_at: Option<Instant>,
    /// The [generation](Connection::generation) of the connection at the latest refresh, and at the latest write.
    refreshed_generation: Option<u64>,
    written_generation: Option<u64>,
    /// A connection to a master that is preferable to the present one.
    better_connection: Option<Arc<Connection>>,
    /// Whether the latest reply came from a server that has become a replica.
    is_demoted: bool,
    is_info_denied: bool,
    /// When `WAIT` was last refused, unless it has worked since.
    wait_denied_at: Option<Instant>,
    waited_for_outsiders_at: Option<Instant>,
    /// When this master was found to lack confirmed writes.
    lost_writes_at: Option<Instant>,
    /// The result of the latest [measurement](super::distance).
    distant_replicas: Vec<(String, Duration)>,
}

impl State {
    fn has_asked_master(&self) -> bool {
        self.refreshed_generation.is_some()
    }

    fn outsiders(&self) -> usize {
        self.in_sync.replicas().map_or(0, ReplicaSet::outsiders)
    }

    /// Returns whether another server may hold, or may have held, a copy of the master's data.
    fn is_replicated(&self) -> bool {
        self.in_sync.has_had_replicas() || self.outsiders() > 0
    }
}

impl ReplicaWatch {
    pub(super) fn new(witness: Witness) -> Self {
        ReplicaWatch { witness, state: Mutex::default() }
    }

    pub(super) fn is_running(&self) -> bool {
        self.state.lock().reason.is_some()
    }

    /// Returns `false` if the watch is running already. Otherwise the caller must poll from now on.
    pub(super) fn start(&self, reason: Reason) -> bool {
        let mut state = self.state.lock();
        if state.reason.is_some() {
            return false;
        }
        if let Reason::Announced(master, requested_at) = &reason {
            state.in_sync = InSyncReplicas::announced(master, *requested_at);
        }
        state.reason = Some(reason);
        true
    }

    /// Decides whether to ask the master now.
    pub(super) fn is_poll_due(&self) -> bool {
        let mut state = self.state.lock();
        // Outside a cluster, the next connection leads to the new master.
        let has_retired = state.is_demoted && matches!(self.witness, Witness::Cluster(..));
        let is_close = state.is_replicated() && !has_retired;
        if !is_close && state.polled_at.is_some_and(|at| at.elapsed() < DISCOVERY_INTERVAL) {
            return false;
        }
        state.polled_at = Some(Instant::now());
        true
    }

    /// Moves `connection` to a better master if one has been found, and opens it.
    ///
    /// Returns whether it has been opened since the latest refresh, possibly to a new master.
    pub(super) async fn connect(
        &self,
        connection: &Arc<Connection>,
        deadline: Instant,
    ) -> Result<bool, RedisClientError> {
        let better_connection = self.state.lock().better_connection.take();
        if let Some(scout) = better_connection {
            connection.take_over(&scout);
        }
        connection.connect(deadline).await?;
        let generation = connection.generation();
        Ok(self.state.lock().refreshed_generation != Some(generation))
    }

    /// Asks the master for its replicas. A failure changes nothing.
    pub(super) async fn refresh(&self, connection: &Arc<Connection>) {
        if self.connect(connection, Instant::now() + connection.connect_timeout()).await.is_err() {
            return;
        }
        let is_first = !self.state.lock().has_asked_master();
        if is_first {
            self.learn_rankings().await;
        }
        let wait = self.next_wait(Purpose::Poll, connection);
        let sent_at = Instant::now();
        let deadline = sent_at + connection.connect_timeout() + wait.timeout;
        let Ok(replies) = connection.pipeline(&Vec::from_iter(wait.commands()), deadline).await else {
            return;
        };
        let status = Status::new(wait, replies, sent_at);
        if !status.is_busy() {
            self.observe(&status, status.master().as_ref(), connection);
            let generation = connection.generation();
            self.state.lock().refreshed_generation = Some(generation);
        }
    }

    /// Asks the sentinels before the master, because a failover may already have taken a replica from it.
    async fn learn_rankings(&self) {
        let Witness::Sentinels(sentinels) = &self.witness else { return };
        if let Err(error) = sentinels.refresh_rankings().await {
            tracing::warn!(%error, "cannot list the replicas; a failover that is running can lose writes");
        }
        self.state.lock().in_sync.rank(sentinels.rankings());
    }

    /// Returns the `WAIT` that the set needs in the next pipeline on `connection`.
    pub(super) fn next_wait(&self, purpose: Purpose, connection: &Connection) -> Wait {
        let generation = connection.generation();
        let mut state = self.state.lock();
        let required = state.in_sync.required();
        let outsiders = state.outsiders();
        let without_offsets = state.in_sync.replicas().filter(|replicas| replicas.lacks_offsets());
        let Some(is_short) = without_offsets.map(ReplicaSet::is_wait_short) else {
            let replicas = match purpose {
                Purpose::Poll => 0,
                Purpose::FirstRound => required,
                // `WAIT` counts any replica. While a write waits for a member, the others must not end it.
                Purpose::LaterRound => required.saturating_add(outsiders),
            };
            return Wait { replicas, timeout: ROUND_WAIT };
        };
        let is_poll = purpose == Purpose::Poll;
        if is_poll && (state.written_generation != Some(generation) || state.wait_denied_at.is_some()) {
            return Wait { replicas: 0, timeout: Duration::ZERO };
        }
        let timeout = if required > 0 { ROUND_WAIT_WITHOUT_OFFSETS } else { ROUND_WAIT };
        let is_retry_due =
            state.waited_for_outsiders_at.is_none_or(|at| at.elapsed() >= OUTSIDER_WAIT_INTERVAL);
        let waits_for_lost = purpose == Purpose::LaterRound && state.in_sync.is_in_doubt();
        if outsiders > 0 && (is_retry_due || waits_for_lost) {
            state.waited_for_outsiders_at = Some(Instant::now());
            return Wait { replicas: required.saturating_add(outsiders), timeout };
        }
        Wait { replicas: if is_poll && !is_short { 0 } else { required }, timeout }
    }

    /// Notes that `connection` has carried commands, which its later `WAIT`s cover.
    pub(super) fn note_write(&self, connection: &Connection) {
        let generation = connection.generation();
        self.state.lock().written_generation = Some(generation);
    }

    /// Applies the end of a pipeline on `connection`. `master` is that of `status`.
    pub(super) fn observe(
        &self,
        status: &Status,
        master: Option<&MasterInfo<'_>>,
        connection: &Arc<Connection>,
    ) {
        let mut state = self.state.lock();
        if let Some(reply) = &status.wait {
            let refusal = reply.as_ref().err().filter(|error| error.rules_out_wait());
            let previous = std::mem::replace(&mut state.wait_denied_at, refusal.map(|_| Instant::now()));
            if let (None, Some(error)) = (previous, refusal) {
                tracing::warn!(%error, "WAIT is denied; writes cannot wait for replicas");
            }
        }
        match &status.info {
            Some(Ok(_)) => {
                state.is_info_denied = false;
                state.is_demoted = master.is_none();
            }
            Some(Err(error)) if error.is_command_unavailable() && !state.is_info_denied => {
                tracing::warn!(%error, "INFO is denied; a failover can lose confirmed writes");
                state.is_info_denied = true;
                state.in_sync = InSyncReplicas::default();
            }
            Some(Err(_)) | None => {}
        }
        let Some(info) = master else {
            // A demotion need not close the connection, which would keep all others from the new master.
            if state.is_demoted && state.in_sync.has_had_replicas() && matches!(self.witness, Witness::None) {
                connection.disconnect_unless(None);
            }
            return;
        };
        let process = connection.last_process();
        let has_written = state.written_generation == Some(connection.generation());
        let wait_count = status.wait_count().filter(|_| has_written);
        let wait = wait_count.map(|confirmed| WaitCount { asked: status.asked, confirmed });
        let report =
            Report { info, process: &process, wait, sent_at: status.sent_at, received_at: Instant::now() };
        let was_unverified = state.in_sync.is_unverified();
        for (replica, transition) in state.in_sync.observe(&report) {
            log_transition(connection, &replica, transition);
        }
        if state.in_sync.is_unverified() && !was_unverified {
            let master = connection.target();
            tracing::warn!(%master, "redis master has restarted or may have been replaced; writes wait");
        }
        state.look_for_lost_writes(info, connection);
        if matches!(self.witness, Witness::None) && info.has_offsets() && state.in_sync.has_had_replicas() {
            *connection.dialer().leader.lock() = Arc::downgrade(connection);
        }
    }

    /// Returns how many replicas a write needs, and how many have it. See [`InSyncReplicas::confirmations`].
    pub(super) fn count_replicas(
        &self,
        master: Option<&MasterInfo<'_>>,
        wait_count: usize,
        position: Option<&Position>,
    ) -> (usize, usize) {
        let in_sync = &self.state.lock().in_sync;
        let required = in_sync.required();
        let confirmed = match master {
            Some(master) => in_sync.confirmations(master, wait_count, position),
            None if required == 0 => wait_count,
            None => 0,
        };
        (required, confirmed)
    }

    /// See [`InSyncReplicas::is_isolated`].
    pub(super) fn is_isolated(&self) -> bool {
        self.state.lock().in_sync.is_isolated()
    }

    /// Returns whether a write needs a round.
    ///
    /// It does even after the last replica has left, because only the round's `INFO` shows that the write has
    /// not gone to a former master.
    pub(super) fn holds_writes(&self) -> bool {
        let state = self.state.lock();
        let is_wait_denied = state.wait_denied_at.is_some_and(|at| at.elapsed() < DENIED_WAIT_INTERVAL);
        !state.has_asked_master() || (state.in_sync.has_had_replicas() && !is_wait_denied)
    }
}

fn log_transition(connection: &Connection, replica: &str, transition: Transition) {
    let master = connection.target();
    match transition {
        Transition::Joined => tracing::debug!(%master, replica, "replica is in sync"),
        Transition::Lost => tracing::debug!(%master, replica, "replica is lost; writes still wait for it"),
        Transition::Released | Transition::Dismissed => {
            tracing::info!(%master, replica, "writes no longer wait for a replica");
        }
        Transition::Chosen => {
            tracing::warn!(%master, replica, "writes wait for a late replica, because it would be promoted");
        }
    }
}
