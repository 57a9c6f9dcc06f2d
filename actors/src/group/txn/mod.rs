//! One turn of a group: attempts at its batch, until one comes to an end (protocol 2, the group actor's turn).

pub(crate) mod batch;
pub(crate) mod decide;
pub(crate) mod delete;
pub(crate) mod fast_path;
pub(crate) mod lock;
pub(crate) mod locked;

use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_core::{Decision, Group, StoreVersion};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{Conflict, MutexToken, StoreError, TRACE_TARGET, WriteOutcome};
use tracing::{Instrument, Span};

use crate::error::TxnError;
use crate::group::long_poll::try_again;
use crate::group::state::ActorState;
use crate::group::txn::batch::Batch;
use crate::group::txn::decide::{Decided, log_transitions};
use crate::group::txn::lock::{Section, Stored, enter, leave, renew_if_late, should_exist};
use crate::group::txn::locked::in_section;
use crate::group::txn::{delete, fast_path};
use crate::handle::inbox::{Envelope, Inbox, Reply, Request, Work};
use crate::metrics;
use crate::services::Services;

/// Commands that are decided on together, at most.
pub(crate) const MAX_BATCH_SIZE: usize = 1_000;
/// What somebody is told who asks for a group that was deleted.
pub(crate) const DELETED: &str = "the group was deleted";
/// How often a batch is applied anew because the state had moved.
pub(crate) const MAX_CONFLICT_RETRIES: u64 = 5;
/// How often a batch is decided anew because the answer to its commit was lost.
pub(crate) const MAX_UNKNOWN_OUTCOME_RETRIES: u64 = 3;

/// What every step of a turn needs.
pub(crate) struct Bench<'t> {
    pub(crate) services: &'t Services,
    pub(crate) group: &'t GroupKey,
    pub(crate) worker: usize,
    /// Until when the mutex may be waited for.
    pub(crate) deadline: Instant,
    /// What waits for this group, where it may join the turn.
    pub(crate) inbox: Option<&'t Inbox>,
}

impl Bench<'_> {
    pub(crate) async fn enter(&self, memory: &mut ActorState) -> Result<Section, TxnError> {
        enter(self.services, self.group, self.worker, memory, self.deadline).await
    }

    pub(crate) async fn leave(&self, memory: &mut ActorState, token: MutexToken) {
        leave(self.services, self.group, memory, token).await;
    }

    /// See [`renew_if_late`].
    pub(crate) async fn renew_if_late(&self, token: &MutexToken, since: Instant) -> Option<WriteOutcome> {
        renew_if_late(self.services, self.group, token, since).await
    }
}

/// What was counted on the way.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TxnStats {
    pub(crate) conflicts: u64,
    pub(crate) unknowns: u64,
    pub(crate) committed_at: Option<Timestamp>,
    /// Requests that joined the turn on its way.
    pub(crate) late: usize,
}

/// What the actor does after a turn.
#[derive(Debug)]
pub(crate) enum After {
    /// The turn came to its end.
    Continue,
    /// Nothing came of it.
    Failed(TxnError),
    /// This very turn deleted the group: the actor ends.
    Deleted,
    /// The group is not there: the actor ends if nothing else waits for it.
    Gone(&'static str),
    /// The state machine panicked on these together: each gets a turn of its own.
    OneByOne(Vec<Envelope>),
}

/// A turn that has ended: the memory comes back, the replies may leave.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) memory: Box<ActorState>,
    pub(crate) after: After,
    pub(crate) replies: Vec<(Envelope, Reply)>,
    pub(crate) tally: TxnStats,
    pub(crate) batch: usize,
    pub(crate) took: Duration,
}

/// Runs one turn to its end, whoever waits for it or not; what comes to `inbox` until Redis has answered *enter* joins it. Its span is a child of the first request's and linked to the others'.
pub(crate) async fn run(
    services: Arc<Services>,
    group: GroupKey,
    worker: usize,
    memory: Box<ActorState>,
    work: Work,
    inbox: Option<Arc<Inbox>>,
) -> Ended {
    let span = {
        let mut waiting = work.spans();
        let parent = waiting.next().and_then(Span::id);
        let span = tracing::trace_span!(
            target: TRACE_TARGET,
            parent: parent,
            "turn",
            rsc.stream = group.stream_prefix(),
            rsc.group = group.consumer_group(),
            rsc.batch = tracing::field::Empty,
            rsc.outcome = tracing::field::Empty,
        );
        waiting.for_each(|other| {
            span.follows_from(other);
        });
        span
    };
    take_turn(services, group, worker, memory, work, inbox).instrument(span).await
}

async fn take_turn(
    services: Arc<Services>,
    group: GroupKey,
    worker: usize,
    mut memory: Box<ActorState>,
    work: Work,
    inbox: Option<Arc<Inbox>>,
) -> Ended {
    let started = Instant::now();
    memory.watch.on_txn_started(started);
    let deadline = started + services.settings.mutex_acquire_timeout;
    let inbox = inbox.as_deref();
    let mut bench = Bench { services: &services, group: &group, worker, deadline, inbox };
    let mut tally = TxnStats::default();
    let batch;
    let (after, replies) = match work {
        Work::Batch(requests) => {
            let count = requests.len();
            let ended = run_batch(&mut bench, &mut memory, requests, &mut tally).await;
            batch = count + tally.late;
            ended
        }
        Work::Delete(request, reply, span) => {
            batch = 1;
            let (after, answer) = Box::pin(delete::run(&mut bench, &mut memory, &request, &mut tally)).await;
            (after, vec![(Envelope { request: Request::Delete(request), reply, span }, answer)])
        }
    };
    if matches!(after, After::Continue | After::Deleted | After::Gone(_)) {
        memory.watch.on_txn_finished();
    }
    let took = started.elapsed();
    let outcome = match &after {
        After::Continue => "done",
        After::Failed(failure) => failure.label(),
        After::Deleted => "deleted",
        After::Gone(_) => "gone",
        After::OneByOne(_) => "panicked",
    };
    Span::current().record("rsc.batch", batch).record("rsc.outcome", outcome);
    metrics::txn_finished(outcome, batch, took);
    Ended { memory, after, replies, tally, batch, took }
}

/// A decision whose commit got no answer.
pub(crate) struct Pending {
    pub(crate) decision: Decision,
    pub(crate) expected: StoreVersion,
    pub(crate) error: StoreError,
}

impl Pending {
    /// Whether what is stored is exactly what was decided, written once. Who wrote it is then all the same:
    /// the replies are true of it.
    pub(crate) fn is_stored(&self, group: &Group, version: &StoreVersion) -> bool {
        version.live_revision == self.expected.live_revision + 1
            && version.revision == self.decision.group.store_revision
            && *group == self.decision.group
    }
}

/// What one attempt came to.
pub(crate) enum Attempt {
    Done(Decided),
    Failed(TxnError),
    Gone(&'static str),
    Panicked,
    /// Certainly nothing was written: apply the batch to what is there now.
    Moved(Conflict),
    /// Nobody knows whether it was written: look, and only then decide.
    Lost(Box<Pending>),
}

async fn run_batch(
    bench: &mut Bench<'_>,
    memory: &mut ActorState,
    requests: Vec<Envelope>,
    tally: &mut TxnStats,
) -> (After, Vec<(Envelope, Reply)>) {
    let mut batch = Batch::of(requests);
    let mut pending: Option<Box<Pending>> = None;
    // Of a write of this turn nobody knows what became: it may have been done, and been followed by others.
    let mut lost_before: Option<StoreError> = None;
    loop {
        match attempt(bench, memory, &mut batch, pending.take(), tally).await {
            Attempt::Done(decided) => {
                log_transitions(bench.group, &decided);
                if let Some(known) = &memory.known {
                    memory.suspicions.observe(decided.signs, &known.group, &bench.services.settings.timing);
                }
                let mut replies = batch.succeed(decided.replies);
                if let Some(known) = &memory.known {
                    let settings = &bench.services.settings;
                    let (timing, capacity) = (&settings.timing, settings.mailbox_capacity);
                    let waits = &mut memory.waits;
                    replies = waits.settle(replies, decided.released, &known.group, timing, capacity);
                }
                return (After::Continue, replies);
            }
            Attempt::Failed(failure) => {
                let failure = failure.after(lost_before.as_ref());
                return (After::Failed(failure.clone()), fail(batch, bench, memory, &failure));
            }
            Attempt::Gone(reason) => {
                memory.forget_group();
                bench.services.replication.remove(bench.group);
                batch.requests.extend(memory.waits.take_all());
                let replies = batch.fail(&TxnError::NoGroup(reason), bench);
                return (After::Gone(reason), replies);
            }
            // Not because of a heartbeat that only waits: they say again what they own, and the turn begins anew.
            Attempt::Panicked if !memory.waits.is_empty() => {
                let timing = &bench.services.settings.timing;
                batch.answered.extend(memory.waits.take_all().into_iter().map(|envelope| {
                    let reply = try_again(&envelope, timing, "the coordinator made a mistake: try again");
                    (envelope, reply)
                }));
            }
            Attempt::Panicked if batch.requests.len() > 1 => {
                return (After::OneByOne(batch.requests), batch.answered);
            }
            Attempt::Panicked => {
                let failure = TxnError::Panicked;
                return (After::Failed(failure.clone()), fail(batch, bench, memory, &failure));
            }
            Attempt::Moved(conflict) => {
                tally.conflicts += 1;
                tracing::debug!(group = %bench.group, ?conflict, "the state moved before the commit");
                if tally.conflicts > MAX_CONFLICT_RETRIES {
                    let failure = TxnError::Conflict.after(lost_before.as_ref());
                    return (After::Failed(failure.clone()), fail(batch, bench, memory, &failure));
                }
            }
            Attempt::Lost(lost) => {
                tally.unknowns += 1;
                tracing::warn!(group = %bench.group, error = %lost.error, "the answer to a commit was lost; looking what is stored");
                if tally.unknowns > MAX_UNKNOWN_OUTCOME_RETRIES {
                    let failure = TxnError::Lost(lost.error);
                    return (After::Failed(failure.clone()), fail(batch, bench, memory, &failure));
                }
                // Waiting for the lost answer has used the time up that the mutex may be waited for.
                bench.deadline = Instant::now() + bench.services.settings.mutex_acquire_timeout;
                lost_before = Some(lost.error.clone());
                pending = Some(lost);
            }
        }
    }
}

/// The requests of the batch, and those whose waiting was to end with it.
fn fail(
    batch: Batch,
    bench: &Bench<'_>,
    memory: &mut ActorState,
    failure: &TxnError,
) -> Vec<(Envelope, Reply)> {
    let mut replies = batch.fail(failure, bench);
    replies.extend(memory.waits.fail_due(failure, bench.group, &bench.services.settings.timing));
    replies
}

async fn attempt(
    bench: &Bench<'_>,
    memory: &mut ActorState,
    batch: &mut Batch,
    pending: Option<Box<Pending>>,
    tally: &mut TxnStats,
) -> Attempt {
    if pending.is_none()
        && bench.services.store.supports_fast_path()
        && let Some(attempt) = Box::pin(fast_path::attempt(bench, memory, batch, tally)).await
    {
        return attempt;
    }
    // On the heap, so that the turns that do without need not carry its room around.
    Box::pin(in_section(bench, memory, batch, pending, tally)).await
}

/// Tells why there is no record: `Ok` when the group does not exist (protocol 3).
pub(crate) async fn no_record(
    bench: &Bench<'_>,
    memory: &mut ActorState,
    state: Stored,
) -> Result<&'static str, TxnError> {
    match state {
        Stored::Missing { tombstone } => {
            if tombstone.is_some_and(|tombstone| tombstone.belongs_to(bench.group)) {
                return Ok(DELETED);
            }
            if should_exist(bench.services, bench.group, memory).await? {
                metrics::missing_load();
                return Err(TxnError::Missing);
            }
            Ok("no such group exists")
        }
        Stored::Collision => Ok("no such group exists: the key is another group's"),
        Stored::Corrupt { what, .. } => {
            metrics::corrupt_load();
            Err(TxnError::Corrupt(what))
        }
        Stored::Known { .. } => Err(TxnError::Conflict),
    }
}
