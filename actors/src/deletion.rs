//! Deleting a group (protocol 3): a turn of its own. Leaves a tombstone, so that a group created again starts
//! above what this one had reached.

use std::time::Instant;

use rsc_core::{Command, Group, LongPolls, StoreVersion, Tombstone, lifecycle};
use rsc_protocol::admin::{DeleteGroupRequest, GroupResponse, GroupState};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{MutexToken, StoreError, WriteOutcome};

use crate::deciding::{context, decide_on};
use crate::inbox::{Reply, Request, Response};
use crate::memory::{ActorState, Reached};
use crate::meter;
use crate::refusal::{CoordinatorError, TxnError};
use crate::section::{Section, Stored, is_unanswered, should_exist};
use crate::turn::{After, Bench, DELETED, MAX_CONFLICT_RETRIES, MAX_UNKNOWN_OUTCOME_RETRIES, TxnStats};
use crate::write_trouble::Scope;

/// What there is to delete.
struct Plan {
    /// The stamp it was decided on; `None`: whatever is there.
    expected: Option<StoreVersion>,
    tombstone: Tombstone,
    snapshot: GroupResponse,
}

impl Plan {
    /// Whether `group` was created after this plan was carried out. A creation starts no earlier than the
    /// tombstone that it finds (protocol 3).
    fn is_older_than(&self, group: &Group) -> bool {
        group.created_at >= self.tombstone.deleted_at && group.created_at != self.snapshot.created_at
    }
}

/// What one attempt came to.
enum Attempt {
    Deleted(GroupResponse),
    /// Deleted by an earlier attempt, and another group has been created under the name since.
    Replaced(GroupResponse),
    /// Nothing yet: look again.
    Again,
}

/// Why a deletion ends without another attempt.
enum Stop {
    Refused(CoordinatorError),
    Failed(TxnError),
    Gone(&'static str),
}

impl From<TxnError> for Stop {
    fn from(failure: TxnError) -> Self {
        Stop::Failed(failure)
    }
}

/// Deletes the group of this turn.
pub(crate) async fn run(
    bench: &mut Bench<'_>,
    memory: &mut ActorState,
    request: &DeleteGroupRequest,
    tally: &mut TxnStats,
) -> (After, Reply) {
    let mut lost: Option<(Plan, StoreError)> = None;
    loop {
        let stop = match attempt(bench, memory, request, &mut lost, tally).await {
            Ok(Attempt::Again) => continue,
            Ok(Attempt::Deleted(snapshot)) => {
                forget_in_index(bench).await;
                tell(bench, request);
                bench.services.replication.remove(bench.group);
                return (After::Deleted, Ok(Response::Deleted(Box::new(snapshot))));
            }
            Ok(Attempt::Replaced(snapshot)) => {
                tell(bench, request);
                return (After::Continue, Ok(Response::Deleted(Box::new(snapshot))));
            }
            Err(stop) => stop,
        };
        let ended = match (stop, lost) {
            (Stop::Refused(error), _) => (After::Continue, Err(error)),
            (Stop::Gone(reason), _) => {
                memory.forget_group();
                bench.services.replication.remove(bench.group);
                (After::Gone(reason), Err(CoordinatorError::not_found(bench.group)))
            }
            (Stop::Failed(failure), lost) => {
                fail(bench, failure.after(lost.as_ref().map(|(_, error)| error)), request)
            }
        };
        if let Err(error) = &ended.1 {
            note_refusal(bench, request, error);
        }
        return ended;
    }
}

fn tell(bench: &Bench<'_>, request: &DeleteGroupRequest) {
    meter::lifecycle("delete", "done");
    tracing::info!(group = %bench.group, requested_by = request.requested_by, reason = request.reason, force = request.force, "group deleted");
}

fn fail(bench: &Bench<'_>, failure: TxnError, request: &DeleteGroupRequest) -> (After, Reply) {
    let timing = &bench.services.settings.timing;
    let reply = failure.answer(&Request::Delete(request.clone()), bench.group, timing);
    (After::Failed(failure), reply)
}

fn note_refusal(bench: &Bench<'_>, request: &DeleteGroupRequest, error: &CoordinatorError) {
    meter::lifecycle("delete", meter::error_outcome(error));
    let (group, requested_by, code, reason) =
        (bench.group, &request.requested_by, error.code.as_str(), error.text());
    match error.in_doubt {
        None => tracing::info!(%group, requested_by, code, reason, "group not deleted"),
        Some(_) => tracing::warn!(%group, requested_by, code, reason, "group perhaps deleted: nobody knows"),
    }
}

async fn attempt(
    bench: &mut Bench<'_>,
    memory: &mut ActorState,
    request: &DeleteGroupRequest,
    lost: &mut Option<(Plan, StoreError)>,
    tally: &mut TxnStats,
) -> Result<Attempt, Stop> {
    let Section { token, now, state, since } = bench.enter(memory).await?;
    let plan = match plan(bench, memory, request, state, now, lost.as_ref().map(|(plan, _)| plan)).await {
        Ok(Planned::Delete(plan)) => *plan,
        Ok(Planned::Done { replaced }) => {
            bench.leave(memory, token).await;
            let Some((plan, _)) = lost.take() else { return Ok(Attempt::Again) };
            let done = if replaced { Attempt::Replaced } else { Attempt::Deleted };
            return Ok(done(plan.snapshot));
        }
        Err(stop) => {
            bench.leave(memory, token).await;
            return Err(stop);
        }
    };
    let outcome = match bench.renew_if_late(&token, since).await {
        Some(not_sent) => not_sent,
        None => {
            let (expected, tombstone) = (plan.expected.as_ref(), Some(&plan.tombstone));
            bench.services.store.delete(bench.group, &token, expected, tombstone).await
        }
    };
    conclude(bench, memory, token, plan, outcome, lost, tally).await
}

async fn conclude(
    bench: &mut Bench<'_>,
    memory: &mut ActorState,
    token: MutexToken,
    plan: Plan,
    outcome: WriteOutcome,
    lost: &mut Option<(Plan, StoreError)>,
    tally: &mut TxnStats,
) -> Result<Attempt, Stop> {
    match outcome {
        WriteOutcome::Applied(_) => {
            bench.services.write_errors.clear(bench.group);
            Ok(Attempt::Deleted(plan.snapshot))
        }
        WriteOutcome::Conflict(conflict) => {
            memory.forget();
            tally.conflicts += 1;
            tracing::debug!(group = %bench.group, ?conflict, "the state moved before the deletion");
            if tally.conflicts > MAX_CONFLICT_RETRIES {
                Err(TxnError::Conflict.into())
            } else {
                Ok(Attempt::Again)
            }
        }
        WriteOutcome::Unknown(error) => {
            memory.forget();
            memory.may_hold_mutex = true;
            tally.unknowns += 1;
            tracing::warn!(group = %bench.group, %error, "the answer to a deletion was lost; looking what is stored");
            if tally.unknowns > MAX_UNKNOWN_OUTCOME_RETRIES {
                return Err(TxnError::Lost(error).into());
            }
            bench.deadline = Instant::now() + bench.services.settings.mutex_acquire_timeout;
            *lost = Some((plan, error));
            Ok(Attempt::Again)
        }
        WriteOutcome::NotApplied(error) => {
            bench.services.write_errors.track(Scope::Group(bench.group.clone()), &error);
            tracing::debug!(group = %bench.group, %error, "the deletion was refused, or could not be sent");
            if is_unanswered(&error) {
                memory.may_hold_mutex = true;
            } else {
                bench.leave(memory, token).await;
            }
            Err(TxnError::Store(error).into())
        }
    }
}

enum Planned {
    Delete(Box<Plan>),
    /// The deletion whose answer was lost has happened.
    Done {
        /// There is another group under the name by now.
        replaced: bool,
    },
}

/// Decides what a deletion does to what is stored.
async fn plan(
    bench: &Bench<'_>,
    memory: &mut ActorState,
    request: &DeleteGroupRequest,
    state: Stored,
    now: Timestamp,
    lost: Option<&Plan>,
) -> Result<Planned, Stop> {
    match state {
        Stored::Known { .. } => {
            let Some(known) = &memory.known else { return Err(TxnError::Conflict.into()) };
            if lost.is_some_and(|lost| lost.is_older_than(&known.group)) {
                return Ok(Planned::Done { replaced: true });
            }
            if memory.lost_writes.is_some() {
                // Not recorded yet; the turn after this one does that.
                return Err(Stop::Refused(CoordinatorError::lost_writes(bench.group)));
            }
            // Maintenance first: members whose lease is over must not stand in the way.
            let context = context(bench.services, memory, now);
            let (copy, nobody) = (known.group.clone(), LongPolls::default());
            let group = match decide_on(
                bench.services,
                known,
                copy,
                &[Command::Tick],
                &nobody,
                &context,
                &mut Default::default(),
            ) {
                Ok(decision) => decision.group,
                Err(_) => known.group.clone(),
            };
            let tombstone = lifecycle::delete(&group, &known.store_version, now, request.force)
                .map_err(|error| Stop::Refused(error.into()))?;
            let (expected, snapshot) = (Some(known.store_version.clone()), known.group.response());
            Ok(Planned::Delete(Box::new(Plan { expected, tombstone, snapshot })))
        }
        Stored::Missing { tombstone } => {
            if lost.is_some_and(|lost| tombstone.as_ref() == Some(&lost.tombstone)) {
                return Ok(Planned::Done { replaced: false });
            }
            if tombstone.is_some_and(|tombstone| tombstone.belongs_to(bench.group)) {
                return Err(Stop::Gone(DELETED));
            }
            if !should_exist(bench.services, bench.group, memory).await? {
                return Err(Stop::Gone("no such group exists"));
            }
            without_record(bench, memory, None, now, CoordinatorError::missing(bench.group)).await
        }
        Stored::Collision if lost.is_some() => Ok(Planned::Done { replaced: true }),
        Stored::Collision => Err(Stop::Gone("no such group exists: the key is another group's")),
        Stored::Corrupt { what, version } => {
            meter::corrupt_load();
            if !request.force {
                return Err(TxnError::Corrupt(what).into());
            }
            without_record(bench, memory, version, now, CoordinatorError::corrupt(bench.group, &what)).await
        }
    }
}

/// Entries of a history that are looked at: the newest says what the group had reached, and others may have written into it.
const TELLING: usize = 16;

/// The plan for a record that is missing or unreadable: whatever is there goes, and the tombstone says what the group had reached: this
/// actor need not have served it last.
async fn without_record(
    bench: &Bench<'_>,
    memory: &ActorState,
    version: Option<StoreVersion>,
    now: Timestamp,
    error: CoordinatorError,
) -> Result<Planned, Stop> {
    let history = bench.services.store.history(bench.group, None, TELLING).await.map_err(TxnError::Store)?;
    let reported = Reached::by_history(history.entries.iter().map(|(_, text)| text.as_str()), now);
    let tombstone = memory.tombstone(bench.group, version.as_ref(), &reported, now, bench.services.lease());
    let snapshot = memory.last_seen().map(|seen| seen.group.response());
    let snapshot = unhealthy_response(bench.group, snapshot, &error);
    Ok(Planned::Delete(Box::new(Plan { expected: None, tombstone, snapshot })))
}

/// The summary of a group whose record cannot be shown, with what was last seen of it if anything was.
pub(crate) fn unhealthy_response(
    group: &GroupKey,
    last_seen: Option<GroupResponse>,
    error: &CoordinatorError,
) -> GroupResponse {
    let blank = || GroupResponse {
        metadata_sync_in_progress: false,
        stream_prefix: group.stream_prefix().to_owned(),
        consumer_group: group.consumer_group().to_owned(),
        state: GroupState::Empty,
        group_epoch: 0,
        assignment_epoch: 0,
        metadata_version: 0,
        shard_count: 0,
        active_migration: None,
        target_assignment_summary: Default::default(),
        current_assignment_summary: Default::default(),
        metadata_token: String::new(),
        store_revision: 0,
        live_members: 0,
        healthy: false,
        error_code: None,
        message: None,
        warnings: Vec::new(),
        created_at: Timestamp::default(),
        updated_at: Timestamp::default(),
    };
    let response = last_seen.unwrap_or_else(blank);
    GroupResponse {
        healthy: false,
        error_code: Some(error.code),
        message: Some(error.message.clone()),
        ..response
    }
}

/// The index can be rebuilt and is not the truth: what fails here, the supervisor repairs.
async fn forget_in_index(bench: &Bench<'_>) {
    if let Err(error) = bench.services.store.index_remove(bench.group).await {
        tracing::warn!(group = %bench.group, %error, "the deleted group stays in the index for now");
    }
}
