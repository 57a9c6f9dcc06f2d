//! Turns that only renew leases: decided on from memory, and recorded in one round trip.
//!
//! Nearly every heartbeat is of that kind. The state that was decided on is the stored one, or nothing is written: the script compares the
//! stamp, as *commit* does, while nobody holds the mutex. What *enter* brings besides is Redis time; here it is what the clock of this
//! process makes of the last one, and the script refuses when that is off by more than a hundredth of a lease (protocol 2): a member is told
//! a tenth less than it is given (ADR 0012).

use std::time::Instant;

use rsc_core::{Command, Decision, Group, Write};
use rsc_protocol::heartbeat::EPOCH_JOIN;
use rsc_store::RenewOutcome;

use crate::error::TxnError;
use crate::group::state::ActorState;
use crate::group::txn::batch::Batch;
use crate::group::txn::decide::{Decided, context, decide_on};
use crate::group::txn::lock::judge_service;
use crate::group::txn::{Attempt, Bench, Pending, TxnStats};
use crate::health::write_errors::Scope;
use crate::metrics;

/// Tries it. `None`: nothing was written, and the batch takes a critical section.
pub(crate) async fn attempt(
    bench: &Bench<'_>,
    memory: &mut ActorState,
    batch: &Batch,
    tally: &mut TxnStats,
) -> Option<Attempt> {
    let services = bench.services;
    let loaded = memory.known.as_ref()?;
    let group = &loaded.group;
    // While another instance works on the group, what is remembered is hardly ever what is stored.
    let others_work = memory.others_work(services.lease());
    let is_plain = !services.settings.waits_for_replicas
        && !memory.may_hold_mutex
        && memory.lost_writes.is_none()
        && group.metadata_correction.is_none()
        && !others_work
        && memory.not_at_once_until.is_none_or(|until| Instant::now() >= until)
        // The supervisor may have seen a newer one, which is lost if this one is stored: that has to be judged first.
        && memory.watch.is_last_seen(&loaded.store_version)
        && batch.commands.iter().all(|command| changes_nothing(group, command));
    let now = memory.redis_now().filter(|_| is_plain)?;
    let known = memory.known.take()?;
    let context = context(services, memory, now);
    let copy = memory.copy(&known);
    let decided = decide_on(
        services,
        &known,
        copy,
        &batch.commands,
        &memory.waits.parked,
        &context,
        &mut memory.validator,
    );
    let Some(decision) = decided.ok().filter(renews_leases) else {
        memory.known = Some(known);
        return None;
    };
    let tolerance = i64::try_from(services.lease().as_millis()).unwrap_or(i64::MAX) / 100;
    let times = now.plus(-tolerance)..=now.plus(tolerance);
    let before = Instant::now();
    let store = &services.store;
    let outcome =
        store.try_renew_leases(bench.group, &known.store_version, decision.write.as_ref(), times).await;
    let after = Instant::now();
    match outcome {
        RenewOutcome::Applied { version, now } => {
            memory.known = Some(known);
            memory.clock = Some((now, after));
            judge_service(services, bench.group, bench.worker, memory, now, (before, after));
            let known = memory.known.take()?;
            if decision.write.is_some() {
                metrics::committed("applied");
                services.write_errors.clear(bench.group);
                memory.watch.on_committed(after, &version);
                tally.committed_at = Some(now);
            }
            let mut decision = decision;
            let write = decision.write.take();
            let (group, decided) = Decided::of(decision);
            memory.remember(known, group, version, write.as_ref(), &bench.services.settings.timing);
            Some(Attempt::Done(decided))
        }
        RenewOutcome::Declined => {
            // Redis is far away, or everybody is in a hurry: it would be in vain again.
            memory.not_at_once_until = Some(after + services.lease() / 15);
            memory.known = Some(known);
            None
        }
        RenewOutcome::Unknown(error) => {
            metrics::committed("unknown");
            let expected = known.store_version.clone();
            memory.mistrust(known);
            Some(Attempt::Lost(Box::new(Pending { decision, expected, error })))
        }
        RenewOutcome::NotApplied(error) => {
            metrics::committed("not_applied");
            services.write_errors.track(Scope::Group(bench.group.clone()), &error);
            tracing::debug!(group = %bench.group, %error, "leases could not be renewed");
            memory.known = Some(known);
            Some(Attempt::Failed(TxnError::Store(error)))
        }
    }
}

/// Whether a command looks as if it did not change who owns what: a guess that spares a decision in vain.
fn changes_nothing(group: &Group, command: &Command) -> bool {
    let request = match command {
        Command::Tick => return true,
        Command::Heartbeat { request, .. } => request,
        _ => return false,
    };
    group.members.get(&request.member_id).is_some_and(|member| {
        request.member_epoch > EPOCH_JOIN
            && request.owned_shards.len() == member.current.len()
            && request.revoking_shards.len() == member.revoking.len()
    })
}

/// Whether nothing has to be told or kept but leases.
fn renews_leases(decision: &Decision) -> bool {
    decision.transitions.is_empty() && decision.write.as_ref().is_none_or(Write::only_renews_leases)
}
