//! Keeps the [in-sync replicas](super::in_sync) of one master current.
//!
//! Only the sender of [rounds](super::replication) asks the master, on the rounds' connection. Replies
//! thus apply in order, and a late one from a former master cannot replace the new master's set.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::replicas::{ReplicaWarning, ReplicatedMaster};
use tokio::time::Instant;

use super::in_sync::{Expected, InSyncReplicas};
use super::master_info::MasterInfo;
use super::reconnect::{Connection, Reply};
use super::witness::Witness;
use crate::error::{ReplyClass, ServerError};
use crate::values::text;

/// How often a coordinator asks a master without replicas whether it has got one.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

/// How long a master is still watched closely after its last replica has left. After a failover, the
/// former master usually returns as a replica within this time, and then protects writes at once.
const LINGER: Duration = Duration::from_secs(30);

/// How long writes go without `WAIT` after the server has refused it.
const WAIT_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Why a master is watched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// The process finds replicas by itself, so the watch never ends.
    Discovery,
    /// The master may have replicas, but the coordinator has not said how many.
    Uncounted,
    Announced(ReplicatedMaster),
}

/// The next step of the task that polls the master.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Poll {
    Now,
    Later,
    Stop,
}

/// Applies the replies of a master and of its witness to the set of in-sync replicas.
#[derive(Debug)]
pub(super) struct ReplicaWatch {
    witness: Witness,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` while no task polls the master.
    run: Option<Run>,
    replicas: InSyncReplicas,
    /// When a reply last showed that the master has, or has just had, replicas.
    replicas_seen_at: Option<Instant>,
    has_backlog: bool,
    has_had_members: bool,
    /// Whether the latest reply came from a server that has become a replica.
    is_demoted: bool,
    is_info_denied: bool,
    /// When `WAIT` was last refused, unless it has worked since.
    wait_denied_at: Option<Instant>,
}

#[derive(Debug)]
struct Run {
    reason: Reason,
    started_at: Instant,
    /// Whether the set knows which replicas to expect.
    has_expected: bool,
    polled_at: Option<Instant>,
    /// The [generation](Connection::generation) of the connection at the latest refresh, if any.
    refreshed_generation: Option<u64>,
}

impl State {
    fn has_asked_master(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.refreshed_generation.is_some())
    }

    fn has_seen_replicas_lately(&self) -> bool {
        self.replicas_seen_at.is_some_and(|at| at.elapsed() < LINGER)
    }

    fn required(&self) -> u32 {
        u32::try_from(self.replicas.required()).unwrap_or(u32::MAX)
    }
}

impl ReplicaWatch {
    pub(super) fn new(witness: Witness) -> Self {
        ReplicaWatch { witness, state: Mutex::default() }
    }

    pub(super) fn is_running(&self) -> bool {
        self.state.lock().run.is_some()
    }

    /// Returns `false` if the watch is running already. Otherwise the caller must poll until [`Poll::Stop`].
    pub(super) fn start(&self, reason: Reason) -> bool {
        let mut state = self.state.lock();
        if state.run.is_some() {
            return false;
        }
        let started_at = Instant::now();
        state.run = Some(Run {
            reason,
            started_at,
            has_expected: false,
            polled_at: None,
            refreshed_generation: None,
        });
        true
    }

    /// Decides whether to ask the master, and ends a client's watch of a master without replicas.
    pub(super) fn next_poll(&self) -> Poll {
        let mut state = self.state.lock();
        let has_seen_replicas = state.has_seen_replicas_lately();
        let has_replicas = !state.replicas.is_empty() && !state.is_demoted;
        let is_info_denied = state.is_info_denied;
        let Some(run) = &mut state.run else { return Poll::Stop };
        let is_discovery = run.reason == Reason::Discovery;
        let expects_replicas = !is_discovery && run.started_at.elapsed() < LINGER;
        if !(is_discovery || expects_replicas || has_seen_replicas || has_replicas) {
            state.run = None;
            return Poll::Stop;
        }
        let is_close = (expects_replicas || has_seen_replicas) && !is_info_denied;
        if !is_close && run.polled_at.is_some_and(|at| at.elapsed() < DISCOVERY_INTERVAL) {
            return Poll::Later;
        }
        run.polled_at = Some(Instant::now());
        Poll::Now
    }

    /// Returns whether `connection` has been opened since the latest refresh, possibly to a new master.
    pub(super) fn is_outdated(&self, connection: &Connection) -> bool {
        let generation = Some(connection.generation());
        self.state.lock().run.as_ref().is_some_and(|run| run.refreshed_generation != generation)
    }

    /// Asks the master for its replicas. A failure changes nothing.
    pub(super) async fn refresh(&self, connection: &Arc<Connection>) {
        if connection.connect(Instant::now() + connection.connect_timeout()).await.is_err() {
            return;
        }
        self.learn_expected().await;
        let sent_at = Instant::now();
        let deadline = sent_at + connection.connect_timeout();
        let Ok(mut replies) = connection.pipeline(&[MasterInfo::command()], deadline).await else { return };
        let Some(reply) = replies.pop().filter(|reply| !is_busy(reply)) else { return };
        self.observe(reply, sent_at);
        if let Some(run) = &mut self.state.lock().run {
            run.refreshed_generation = Some(connection.generation());
        }
    }

    /// Starts the set with the replicas that others know, because a failover may already have taken one.
    async fn learn_expected(&self) {
        let reason = match &self.state.lock().run {
            Some(run) if !run.has_expected => run.reason.clone(),
            _ => return,
        };
        let expected = match reason {
            Reason::Announced(master) => Expected {
                count: usize::try_from(master.replicas).unwrap_or(usize::MAX),
                replication_id: Some(master.replication_id),
            },
            Reason::Discovery | Reason::Uncounted => {
                let count = self.witness.running_replicas().await.unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot list the replicas; a failover that is running can lose writes");
                    0
                });
                Expected { count, replication_id: None }
            }
        };
        let mut state = self.state.lock();
        state.replicas = InSyncReplicas::new(expected);
        if let Some(run) = &mut state.run {
            run.has_expected = true;
        }
    }

    /// Applies the reply to a [`MasterInfo::command`] that was sent at `sent_at`.
    pub(super) fn observe(&self, reply: Reply, sent_at: Instant) {
        let mut state = self.state.lock();
        match reply {
            Ok(value) => {
                state.is_info_denied = false;
                let text = text(value).unwrap_or_default();
                let info = MasterInfo::parse(&text);
                state.is_demoted = info.is_none();
                let Some(info) = info else { return };
                let now = Instant::now();
                let is_new_master = state.replicas.replication_id() != Some(info.replication_id);
                state.replicas.observe(&info, sent_at, now);
                state.has_backlog = info.has_backlog;
                state.has_had_members |= state.required() > 0;
                if !state.replicas.is_empty() || (is_new_master && info.has_backlog) {
                    state.replicas_seen_at = Some(now);
                }
            }
            Err(error) if error.is_command_unavailable() && !state.is_info_denied => {
                tracing::warn!(%error, "INFO is denied; a failover can lose confirmed writes");
                state.is_info_denied = true;
                state.replicas = InSyncReplicas::default();
            }
            Err(_) => {}
        }
    }

    /// Notes why the server has refused `WAIT`, or that it has run it.
    pub(super) fn observe_wait(&self, refusal: Option<&ServerError>) {
        let previous =
            std::mem::replace(&mut self.state.lock().wait_denied_at, refusal.map(|_| Instant::now()));
        if let (None, Some(error)) = (previous, refusal) {
            tracing::warn!(%error, "WAIT is denied; writes cannot wait for replicas");
        }
    }

    /// Asks the witness about the master at the other end of `connection`, if a lost replica waits for that.
    pub(super) async fn consult_witness(&self, connection: &Connection) {
        let asked_at = Instant::now();
        if !self.state.lock().replicas.needs_witness(asked_at) {
            return;
        }
        let Some((master, generation)) = connection.peer() else { return };
        let testimony = self.witness.testify(&master).await;
        let mut state = self.state.lock();
        // What is true of a new master must not release the replicas of the former one, or the reverse.
        if state.run.as_ref().is_some_and(|run| run.refreshed_generation == Some(generation)) {
            state.replicas.hear(testimony, asked_at);
        }
    }

    /// Returns the number of replicas that must have confirmed the writes before the latest reply.
    pub(super) fn required(&self) -> u32 {
        self.state.lock().required()
    }

    /// See [`InSyncReplicas::members_at`].
    pub(super) fn members_at(&self, offset: u64) -> u32 {
        u32::try_from(self.state.lock().replicas.members_at(offset)).unwrap_or(u32::MAX)
    }

    /// See [`InSyncReplicas::outsiders`].
    pub(super) fn outsiders(&self) -> u32 {
        u32::try_from(self.state.lock().replicas.outsiders()).unwrap_or(u32::MAX)
    }

    /// See [`InSyncReplicas::is_isolated`].
    pub(super) fn is_isolated(&self) -> bool {
        self.state.lock().replicas.is_isolated()
    }

    /// Returns whether a write must wait for the in-sync replicas, or find out first if there are any.
    pub(super) fn holds_writes(&self) -> bool {
        let state = self.state.lock();
        let is_wait_denied = state.wait_denied_at.is_some_and(|at| at.elapsed() < WAIT_RETRY_INTERVAL);
        !state.has_asked_master() || (state.required() > 0 && !is_wait_denied)
    }

    /// Describes the master, which owns `slot`, for clients. `None` if they need not watch it.
    pub(super) fn announcement(&self, slot: u16) -> Option<ReplicatedMaster> {
        let state = self.state.lock();
        let may_have_replicas =
            !state.has_asked_master() || !state.replicas.is_empty() || state.has_seen_replicas_lately();
        may_have_replicas.then(|| ReplicatedMaster {
            slot,
            replicas: state.required(),
            replication_id: state.replicas.replication_id().unwrap_or_default().to_owned(),
        })
    }

    /// Returns whether the master has had in-sync replicas, and has none now.
    pub(super) fn has_lost_replicas(&self) -> bool {
        let state = self.state.lock();
        state.required() == 0 && (state.has_backlog || state.has_had_members)
    }

    /// Returns why writes to the master, whose name is `node`, are less safe than its replicas suggest.
    pub(super) fn warning(&self, node: String) -> Option<ReplicaWarning> {
        let state = self.state.lock();
        let slow_replicas = state.replicas.too_slow();
        let has_had_replicas = state.has_backlog || state.has_had_members;
        if state.is_info_denied {
            Some(ReplicaWarning::denied(node, "INFO"))
        } else if state.wait_denied_at.is_some() {
            Some(ReplicaWarning::denied(node, "WAIT"))
        } else if state.required() == 0 && has_had_replicas {
            Some(ReplicaWarning::no_replica(node, &slow_replicas))
        } else {
            (!slow_replicas.is_empty()).then(|| ReplicaWarning::too_slow(node, &slow_replicas))
        }
    }
}

/// Returns whether a long script has kept the server from answering.
fn is_busy(reply: &Reply) -> bool {
    reply.as_ref().is_err_and(|error| error.class() == ReplyClass::Busy)
}
