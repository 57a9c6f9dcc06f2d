//! Renews leases in one round trip, without the group mutex. Most heartbeats take this path.
//!
//! The engine decides from the cache and an estimate of Redis time. The store applies the write
//! only if the group is unlocked, its version is unchanged, and the estimate is within a hundredth
//! of a lease. That error is safe because members stop a tenth of a lease early (ADR 0003).

use rsc_group_core::{Group, Loaded, Write, mutant};
use rsc_protocol::HeartbeatEpoch;
use rsc_store::{RenewOutcome, WriteOutcome};

use super::batch::{Batch, Committed, Proposal};
use super::context::Txn;
use super::reply;
use crate::error::TxnError;
use crate::group::engine;
use crate::handle::message::{Replies, Request};
use crate::runtime::time::millis;

/// Attempts the batch. Returns `None`, having written nothing, if it needs the locked path.
pub(super) async fn attempt(txn: &mut Txn<'_>, batch: &mut Batch<'_>) -> Option<Result<Replies, TxnError>> {
    let cached = txn.state.cache.valid()?;
    if !is_eligible(txn, cached, batch) {
        return None;
    }
    let base = cached.store_version.clone();
    let estimate = txn.state.clock.estimate(txn.now())?;
    let mut decision = engine::decide(txn.env, txn.state, &batch.commands(), estimate).ok()?;
    if super::locked::must_wait_for_replicas(txn, batch, &mut decision) {
        return None;
    }
    let write = decision.write.as_ref();
    if !decision.transitions.is_empty() || !write.is_none_or(Write::only_renews_leases) {
        return None;
    }

    if write.is_none() && batch.requests.is_empty() && !txn.state.must_verify {
        // Long polls have timed out. They repeat what their heartbeats have committed, so they promise
        // nothing new, and each member's next heartbeat compares the cache with the store.
        return Some(Ok(reply::success(txn, batch, Committed::new(decision, Some(base)))));
    }

    let tolerance = millis(txn.state.lease(txn.env.settings)) / 100;
    let time_range = estimate.plus(-tolerance)..=estimate.plus(tolerance);
    let sent = txn.now();
    let (outcome, now) = match txn.env.store.try_renew_leases(txn.group, &base, write, time_range).await {
        RenewOutcome::Applied { version, now } => {
            txn.observe_round_trip(sent, txn.now(), now);
            (WriteOutcome::Applied(version), now)
        }
        RenewOutcome::Unknown(error) => (WriteOutcome::Unknown(error), estimate),
        RenewOutcome::NotApplied(error) => (WriteOutcome::NotApplied(error), estimate),
        RenewOutcome::Declined if mutant!(DeclinedRenewalConfirmed) => {
            (WriteOutcome::Applied(base.clone()), estimate)
        }
        RenewOutcome::Declined => {
            txn.state.fast_path_declined_at = Some(txn.now());
            return None;
        }
    };
    let committed = match outcome {
        // Without a write, the round trip only verified the cache.
        WriteOutcome::Applied(version) if write.is_none() => Ok(Committed::new(decision, Some(version))),
        outcome => txn.check_commit(outcome, Proposal { decision, base }, batch, now),
    };
    Some(committed.map(|committed| reply::success(txn, batch, committed)))
}

fn is_eligible(txn: &Txn<'_>, cached: &Loaded, batch: &Batch<'_>) -> bool {
    let settings = txn.env.settings;
    let state = &txn.state;
    let now = txn.now();
    txn.env.store.supports_fast_path()
        && batch.unconfirmed.is_none()
        && !state.needs_recovery()
        && cached.group.metadata_correction.is_none()
        // If the version poll saw a newer version, a match with the cache means Redis lost writes.
        && state.grace.is_last_seen(&cached.store_version)
        // The remaining conditions only avoid attempts that are likely to fail.
        && !state.has_active_peer(settings, now)
        && state.fast_path_declined_at.is_none_or(|at| now - at >= state.lease(settings) / 15)
        && batch.requests.iter().all(|envelope| looks_like_renewal(&cached.group, &envelope.request))
}

fn looks_like_renewal(group: &Group, request: &Request) -> bool {
    let Some(request) = request.as_heartbeat() else { return false };
    group.members.get(&request.member_id).is_some_and(|member| {
        request.member_epoch > HeartbeatEpoch::JOIN
            && request.owned_shards.len() == member.current.len()
            && request.revoking_shards.len() == member.revoking.len()
    })
}
