//! One turn of a group: attempts at its batch, until one comes to an end (protocol 2, the group actor's turn).

use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_core::{Decision, Group, Stamp};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{Conflict, MutexToken, Outcome, StoreError, TRACE_TARGET};
use tracing::{Instrument, Span};

use crate::attempt::in_section;
use crate::batch::Batch;
use crate::deciding::{Decided, tell};
use crate::inbox::{Inbox, Queued, Reply, Request, Work};
use crate::memory::Memory;
use crate::refusal::Failure;
use crate::section::{Section, Stored, enter, leave, renew_if_late, should_exist};
use crate::shared::Shared;
use crate::waits::try_again;
use crate::{at_once, deletion, meter};

/// Commands that are decided on together, at most.
pub(crate) const BATCH_LIMIT: usize = 1_000;
/// What somebody is told who asks for a group that was deleted.
pub(crate) const DELETED: &str = "the group was deleted";
/// How often a batch is applied anew because the state had moved.
pub(crate) const CONFLICTS_BORNE: u64 = 5;
/// How often a batch is decided anew because the answer to its commit was lost.
pub(crate) const UNKNOWNS_BORNE: u64 = 3;

/// What every step of a turn needs.
pub(crate) struct Bench<'t> {
    pub(crate) shared: &'t Shared,
    pub(crate) group: &'t GroupKey,
    pub(crate) worker: usize,
    /// Until when the mutex may be waited for.
    pub(crate) deadline: Instant,
    /// What waits for this group, where it may join the turn.
    pub(crate) inbox: Option<&'t Inbox>,
}

impl Bench<'_> {
    pub(crate) async fn enter(&self, memory: &mut Memory) -> Result<Section, Failure> {
        enter(self.shared, self.group, self.worker, memory, self.deadline).await
    }

    pub(crate) async fn leave(&self, memory: &mut Memory, token: MutexToken) {
        leave(self.shared, self.group, memory, token).await;
    }

    /// See [`renew_if_late`].
    pub(crate) async fn renew_if_late(&self, token: &MutexToken, since: Instant) -> Option<Outcome> {
        renew_if_late(self.shared, self.group, token, since).await
    }
}

/// What was counted on the way.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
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
    Failed(Failure),
    /// This very turn deleted the group: the actor ends.
    Deleted,
    /// The group is not there: the actor ends if nothing else waits for it.
    Gone(&'static str),
    /// The state machine panicked on these together: each gets a turn of its own.
    OneByOne(Vec<Queued>),
}

/// A turn that has ended: the memory comes back, the replies may leave.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) memory: Box<Memory>,
    pub(crate) after: After,
    pub(crate) replies: Vec<(Queued, Reply)>,
    pub(crate) tally: Tally,
    pub(crate) batch: usize,
    pub(crate) took: Duration,
}

/// Runs one turn to its end, whoever waits for it or not; what comes to `inbox` until Redis has answered *enter* joins it. Its span is a child of the first request's and linked to the others'.
pub(crate) async fn run(
    shared: Arc<Shared>,
    group: GroupKey,
    worker: usize,
    memory: Box<Memory>,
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
    take_turn(shared, group, worker, memory, work, inbox).instrument(span).await
}

async fn take_turn(
    shared: Arc<Shared>,
    group: GroupKey,
    worker: usize,
    mut memory: Box<Memory>,
    work: Work,
    inbox: Option<Arc<Inbox>>,
) -> Ended {
    let started = Instant::now();
    memory.watch.turn_began(started);
    let deadline = started + shared.settings.mutex_acquire_timeout;
    let inbox = inbox.as_deref();
    let mut bench = Bench { shared: &shared, group: &group, worker, deadline, inbox };
    let mut tally = Tally::default();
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
            let (after, answer) =
                Box::pin(deletion::run(&mut bench, &mut memory, &request, &mut tally)).await;
            (after, vec![(Queued { request: Request::Delete(request), reply, span }, answer)])
        }
    };
    if matches!(after, After::Continue | After::Deleted | After::Gone(_)) {
        memory.watch.turn_finished();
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
    meter::turn(outcome, batch, took);
    Ended { memory, after, replies, tally, batch, took }
}

/// A decision whose commit got no answer.
pub(crate) struct Pending {
    pub(crate) decision: Decision,
    pub(crate) expected: Stamp,
    pub(crate) error: StoreError,
}

impl Pending {
    /// Whether what is stored is exactly what was decided, written once. Who wrote it is then all the same:
    /// the replies are true of it.
    pub(crate) fn is_stored(&self, group: &Group, stamp: &Stamp) -> bool {
        stamp.live_revision == self.expected.live_revision + 1
            && stamp.revision == self.decision.group.store_revision
            && *group == self.decision.group
    }
}

/// What one attempt came to.
pub(crate) enum Attempt {
    Done(Decided),
    Failed(Failure),
    Gone(&'static str),
    Panicked,
    /// Certainly nothing was written: apply the batch to what is there now.
    Moved(Conflict),
    /// Nobody knows whether it was written: look, and only then decide.
    Lost(Box<Pending>),
}

async fn run_batch(
    bench: &mut Bench<'_>,
    memory: &mut Memory,
    requests: Vec<Queued>,
    tally: &mut Tally,
) -> (After, Vec<(Queued, Reply)>) {
    let mut batch = Batch::of(requests);
    let mut pending: Option<Box<Pending>> = None;
    // Of a write of this turn nobody knows what became: it may have been done, and been followed by others.
    let mut lost_before: Option<StoreError> = None;
    loop {
        match attempt(bench, memory, &mut batch, pending.take(), tally).await {
            Attempt::Done(decided) => {
                tell(bench.group, &decided);
                if let Some(known) = &memory.known {
                    memory.suspicions.count(decided.signs, &known.group, &bench.shared.settings.timing);
                }
                let mut replies = batch.succeed(decided.replies);
                if let Some(known) = &memory.known {
                    let settings = &bench.shared.settings;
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
                bench.shared.unreplicated.forget(bench.group);
                batch.requests.extend(memory.waits.end_all());
                let replies = batch.fail(&Failure::NoGroup(reason), bench);
                return (After::Gone(reason), replies);
            }
            // Not because of a heartbeat that only waits: they say again what they own, and the turn begins anew.
            Attempt::Panicked if !memory.waits.is_empty() => {
                let timing = &bench.shared.settings.timing;
                batch.answered.extend(memory.waits.end_all().into_iter().map(|queued| {
                    let reply = try_again(&queued, timing, "the coordinator made a mistake: try again");
                    (queued, reply)
                }));
            }
            Attempt::Panicked if batch.requests.len() > 1 => {
                return (After::OneByOne(batch.requests), batch.answered);
            }
            Attempt::Panicked => {
                let failure = Failure::Panicked;
                return (After::Failed(failure.clone()), fail(batch, bench, memory, &failure));
            }
            Attempt::Moved(conflict) => {
                tally.conflicts += 1;
                tracing::debug!(group = %bench.group, ?conflict, "the state moved before the commit");
                if tally.conflicts > CONFLICTS_BORNE {
                    let failure = Failure::Conflict.after(lost_before.as_ref());
                    return (After::Failed(failure.clone()), fail(batch, bench, memory, &failure));
                }
            }
            Attempt::Lost(lost) => {
                tally.unknowns += 1;
                tracing::warn!(group = %bench.group, error = %lost.error, "the answer to a commit was lost; looking what is stored");
                if tally.unknowns > UNKNOWNS_BORNE {
                    let failure = Failure::Lost(lost.error);
                    return (After::Failed(failure.clone()), fail(batch, bench, memory, &failure));
                }
                // Waiting for the lost answer has used the time up that the mutex may be waited for.
                bench.deadline = Instant::now() + bench.shared.settings.mutex_acquire_timeout;
                lost_before = Some(lost.error.clone());
                pending = Some(lost);
            }
        }
    }
}

/// The requests of the batch, and those whose waiting was to end with it.
fn fail(batch: Batch, bench: &Bench<'_>, memory: &mut Memory, failure: &Failure) -> Vec<(Queued, Reply)> {
    let mut replies = batch.fail(failure, bench);
    replies.extend(memory.waits.fail_due(failure, bench.group, &bench.shared.settings.timing));
    replies
}

async fn attempt(
    bench: &Bench<'_>,
    memory: &mut Memory,
    batch: &mut Batch,
    pending: Option<Box<Pending>>,
    tally: &mut Tally,
) -> Attempt {
    if pending.is_none()
        && bench.shared.store.renews_at_once()
        && let Some(attempt) = Box::pin(at_once::attempt(bench, memory, batch, tally)).await
    {
        return attempt;
    }
    // On the heap, so that the turns that do without need not carry its room around.
    Box::pin(in_section(bench, memory, batch, pending, tally)).await
}

/// Tells why there is no record: `Ok` when the group does not exist (protocol 3).
pub(crate) async fn no_record(
    bench: &Bench<'_>,
    memory: &mut Memory,
    state: Stored,
) -> Result<&'static str, Failure> {
    match state {
        Stored::Missing { tombstone } => {
            if tombstone.is_some_and(|tombstone| tombstone.is_of(bench.group)) {
                return Ok(DELETED);
            }
            if should_exist(bench.shared, bench.group, memory).await? {
                meter::missing_load();
                return Err(Failure::Missing);
            }
            Ok("no such group exists")
        }
        Stored::Collision => Ok("no such group exists: the key is another group's"),
        Stored::Corrupt { what, .. } => {
            meter::corrupt_load();
            Err(Failure::Corrupt(what))
        }
        Stored::Known { .. } => Err(Failure::Conflict),
    }
}
