//! One attempt at a batch in a critical section: *enter*, decide, *commit*, and what each of the four outcomes means (protocol 2).

use std::time::Instant;

use rsc_core::{Command, Decision, Loaded, Write, WriteKind};
use rsc_protocol::Timestamp;
use rsc_store::{Conflict, WriteOutcome};
use tracing::Span;

use crate::error::TxnError;
use crate::group::state::ActorState;
use crate::group::txn::batch::Batch;
use crate::group::txn::decide::{Decided, Panicked, context, decide_on};
use crate::group::txn::lock::{Section, Stored, is_unanswered, report};
use crate::group::txn::{Attempt, Bench, MAX_BATCH_SIZE, Pending, TxnStats, no_record};
use crate::health::replication::{some_released_start, some_start, withhold, withhold_released};
use crate::health::write_errors::Scope;
use crate::metrics;
use crate::services::Services;

/// `pending`: the decision before, whose commit got no answer.
pub(crate) async fn in_section(
    bench: &Bench<'_>,
    memory: &mut ActorState,
    batch: &mut Batch,
    pending: Option<Box<Pending>>,
    tally: &mut TxnStats,
) -> Attempt {
    let section = match bench.enter(memory).await {
        Ok(section) => section,
        Err(failure) => {
            if let TxnError::Store(error) = &failure {
                bench.services.write_errors.track(Scope::Group(bench.group.clone()), error);
            }
            return Attempt::Failed(failure);
        }
    };
    let Section { token, now, state, since } = section;
    let has_ttl = match state {
        Stored::Known { has_ttl } => has_ttl,
        other => {
            bench.leave(memory, token).await;
            return without_record(bench, memory, other).await;
        }
    };
    let Some(known) = memory.known.take() else {
        bench.leave(memory, token).await;
        return Attempt::Moved(Conflict::VersionMismatch);
    };
    if pending.is_none() {
        tally.late += join_late(bench, batch, since);
    }
    if let Some(pending) = pending {
        if pending.is_stored(&known.group, &known.store_version) {
            memory.watch.on_committed(Instant::now(), &known.store_version);
            memory.lost_writes = None;
            memory.known = Some(known);
            bench.leave(memory, token).await;
            tally.committed_at = Some(now);
            let mut decided = Decided::of(pending.decision).1;
            if bench.services.settings.waits_for_replicas {
                // Nobody has waited for them to the end; the next turn does.
                memory.maybe_unreplicated = true;
                withhold(&batch.requests, &mut decided.replies);
                withhold_released(&memory.waits.parked, &mut decided.released);
            }
            return Attempt::Done(decided);
        }
        batch.keep_newest_of_each_member(&bench.services.settings.timing);
    }
    let context = context(bench.services, memory, now);
    let decided = decide_after_losses(bench.services, &known, memory, batch, &context);
    let Ok(mut decision) = decided else {
        memory.known = Some(known);
        bench.leave(memory, token).await;
        return Attempt::Panicked;
    };
    if decision.group.in_correction_grace_period(now, &bench.services.settings.timing)
        && let Some(cause) = memory.watch.on_recent_correction(Instant::now())
    {
        report(bench.group, cause);
    }
    if has_ttl {
        metrics::ttl_found();
        tracing::warn!(group = %bench.group, "the metadata key has a TTL; this turn's commit removes it");
        decision.group.updated_at = decision.group.updated_at.max(now);
        let updated_at = decision.group.updated_at;
        decision.write.get_or_insert_with(|| empty_write(&known, updated_at));
    }
    let waits = bench.services.settings.waits_for_replicas;
    let starts = waits
        && memory.maybe_unreplicated
        && (some_start(&batch.requests, &decision.replies)
            || some_released_start(&memory.waits.parked, &decision.long_poll_responses));
    if starts {
        // A commit is what can be waited behind.
        let updated_at = decision.group.updated_at;
        decision.write.get_or_insert_with(|| empty_write(&known, updated_at));
    }
    if let Some(write) = &mut decision.write {
        memory.keep_recent_fields(write, &bench.services.settings);
    }
    let Some(write) = &decision.write else {
        // Whatever was lost has been decided on, and there is nothing to record about it.
        memory.lost_writes = None;
        let (group, decided) = Decided::of(decision);
        let version = known.store_version.clone();
        memory.remember(known, group, version, None, &bench.services.settings.timing);
        bench.leave(memory, token).await;
        return Attempt::Done(decided);
    };
    // While they are known to be short each commit looks whether they are back.
    let must_wait = waits && (write.kind != WriteKind::LeaseOnly || memory.replicas_are_short || starts);
    let store = &bench.services.store;
    let (outcome, shortfall) = match bench.renew_if_late(&token, since).await {
        Some(not_sent) => (not_sent, None),
        None if must_wait => store.commit_replicated(bench.group, &token, &known.store_version, write).await,
        None => (store.commit(bench.group, &token, &known.store_version, write).await, None),
    };
    match outcome {
        WriteOutcome::Applied(version) => {
            if must_wait {
                memory.maybe_unreplicated = shortfall.is_some();
                memory.replicas_are_short = shortfall.is_some();
                bench.services.replication.track(bench.group, shortfall);
                if shortfall.is_some() {
                    withhold(&batch.requests, &mut decision.replies);
                    withhold_released(&memory.waits.parked, &mut decision.long_poll_responses);
                }
            }
            metrics::committed("applied");
            bench.services.write_errors.clear(bench.group);
            memory.watch.on_committed(Instant::now(), &version);
            memory.lost_writes = None;
            tally.committed_at = Some(now);
            let write = decision.write.take();
            let (group, decided) = Decided::of(decision);
            memory.remember(known, group, version, write.as_ref(), &bench.services.settings.timing);
            Attempt::Done(decided)
        }
        WriteOutcome::Conflict(conflict) => {
            metrics::committed("conflict");
            memory.mistrust(known);
            Attempt::Moved(conflict)
        }
        WriteOutcome::Unknown(error) => {
            metrics::committed("unknown");
            let expected = known.store_version.clone();
            memory.mistrust(known);
            memory.may_hold_mutex = true;
            Attempt::Lost(Box::new(Pending { decision, expected, error }))
        }
        WriteOutcome::NotApplied(error) => {
            metrics::committed("not_applied");
            bench.services.write_errors.track(Scope::Group(bench.group.clone()), &error);
            tracing::debug!(group = %bench.group, %error, "the commit was refused, or could not be sent");
            memory.known = Some(known);
            // The mutex may still be ours. A server that answers takes it back; one that does not, later.
            if is_unanswered(&error) {
                memory.may_hold_mutex = true;
            } else {
                bench.leave(memory, token).await;
            }
            Attempt::Failed(TxnError::Store(error))
        }
    }
}

/// Lets those join that have come while *enter* was under way: they need no turn of their own. How many.
///
/// Their leases are counted from the time that *enter* brought, which may be a little before they were sent. No more than a thousandth of a
/// lease before: a member is told a tenth less than it is given (protocol 4).
fn join_late(bench: &Bench<'_>, batch: &mut Batch, since: Instant) -> usize {
    let Some(inbox) = bench.inbox.filter(|_| since.elapsed() <= bench.services.lease() / 1_000) else {
        return 0;
    };
    let late = inbox.take_commands(MAX_BATCH_SIZE.saturating_sub(batch.requests.len()));
    let turn = Span::current();
    for envelope in &late {
        turn.follows_from(&envelope.span);
    }
    let count = late.len();
    batch.extend(late);
    count
}

/// Decides on the batch; first of all, if Redis was found to have lost writes, that a correction round begins
/// (protocol 5).
fn decide_after_losses(
    services: &Services,
    known: &Loaded,
    memory: &mut ActorState,
    batch: &Batch,
    context: &rsc_core::Context,
) -> Result<Decision, Panicked> {
    let (copy, waiting, validator) = (memory.copy(known), &memory.waits.parked, &mut memory.validator);
    let Some(observed_metadata_version) = memory.lost_writes else {
        return decide_on(services, known, copy, &batch.commands, waiting, context, validator);
    };
    let mut commands = vec![Command::LostWrites { observed_metadata_version }];
    commands.extend(batch.commands.iter().cloned());
    let mut decision = decide_on(services, known, copy, &commands, waiting, context, validator)?;
    // Nobody waits for the answer to this actor's own observation.
    decision.replies.remove(0);
    Ok(decision)
}

/// A commit that writes nothing but the stamp: it takes a TTL off the key.
fn empty_write(known: &Loaded, updated_at: Timestamp) -> Write {
    Write::new(WriteKind::LeaseOnly, Some(known), updated_at)
}

/// What becomes of a batch when there is no record to apply it to.
async fn without_record(bench: &Bench<'_>, memory: &mut ActorState, state: Stored) -> Attempt {
    match no_record(bench, memory, state).await {
        Ok(reason) => Attempt::Gone(reason),
        Err(failure) => Attempt::Failed(failure),
    }
}
