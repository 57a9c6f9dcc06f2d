//! Applies a batch under the group mutex.

use std::time::Duration;

use rsc_group_core::{Command, Decision, Loaded, Write, WriteKind, mutant};
use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest};

use super::batch::{Batch, Committed, Proposal};
use super::context::Txn;
use super::lock::{self, GroupLock};
use super::reply;
use crate::error::TxnError;
use crate::group::engine;
use crate::group::state::Replication;
use crate::handle::message::Replies;
use crate::metrics;

/// Makes one attempt: lock and load, decide, commit, reply.
///
/// A commit releases the mutex. If there is none, the caller releases it.
pub(super) async fn attempt(txn: &mut Txn<'_>, batch: &mut Batch<'_>) -> Result<Replies, TxnError> {
    let lock = lock_and_load(txn).await?;
    if let Some(committed) = recover_or_refill(txn, &lock, batch) {
        return Ok(reply::success(txn, batch, committed));
    }
    check_replicas_before_rebalance(txn, batch).await;
    let proposal = decide(txn, &lock, batch)?;
    let committed = commit(txn, &lock, batch, proposal).await?;
    Ok(reply::success(txn, batch, committed))
}

/// Acquires the mutex and brings the cache up to date. Fails unless the metadata is valid.
async fn lock_and_load(txn: &mut Txn<'_>) -> Result<GroupLock, TxnError> {
    match lock::acquire(txn).await {
        Ok((lock, Ok(()))) => Ok(lock),
        Ok((_, Err(unusable))) => {
            lock::unlock_if_held(txn).await;
            let error = unusable.classify(txn).await;
            if matches!(error, TxnError::Missing) {
                metrics::missing_load();
            }
            Err(error)
        }
        Err(error) => {
            if let TxnError::Store(error) = &error {
                txn.track_write_error(error);
            }
            Err(error)
        }
    }
}

/// Returns the previous attempt's decision if its commit succeeded after all. Otherwise updates
/// the batch for a new decision: adds requests that arrived while locking or, after a failed
/// commit, drops superseded heartbeats.
fn recover_or_refill(txn: &mut Txn<'_>, lock: &GroupLock, batch: &mut Batch<'_>) -> Option<Committed> {
    let settings = txn.env.settings;
    let Some(proposal) = batch.unconfirmed.take() else {
        // A late arrival's lease starts at `lock.now`, possibly before it was sent. Keep that error
        // far below the tenth of a lease by which members stop early (protocol: "Heartbeats").
        if txn.now() - lock.requested_at <= txn.state.lease(settings) / 1_000 {
            txn.stats.batch_size += batch.refill();
        }
        return None;
    };
    // Acquiring the mutex invalidated the unconfirmed commit, so it can no longer arrive late.
    let Some(stored) = txn.state.cache.valid().filter(|stored| proposal.matches(stored)) else {
        batch.drop_superseded_heartbeats(&txn.state.timing(settings));
        return None;
    };
    let version = stored.store_version.clone();
    txn.on_committed(&version, lock.now);
    let mut decision = proposal.decision;
    if txn.env.store.is_replicated(txn.group) {
        // The replicas' acknowledgement was lost with the reply. The next transaction waits again.
        reply::withhold_new_shards(txn, batch, &mut decision);
        return Some(Committed { decision, version: None, is_unreplicated: true });
    }
    Some(Committed::new(decision, None))
}

/// Finds out whether the replicas lag before a new member gets its share, and not only from the commit.
///
/// Otherwise shards would be revoked at once, although a failover may be about to undo that. Another instance
/// may have postponed the rebalance, because it has found a lag that this one does not know of.
async fn check_replicas_before_rebalance(txn: &mut Txn<'_>, batch: &Batch<'_>) {
    let Some(Loaded { group, .. }) = txn.state.cache.valid() else { return };
    let is_new = |heartbeat: &HeartbeatRequest| {
        heartbeat.member_epoch == HeartbeatEpoch::JOIN && !group.targets.contains_key(&heartbeat.member_id)
    };
    let mut heartbeats = batch.requests.iter().filter_map(|envelope| envelope.request.as_heartbeat());
    let is_postponed = group.assignment_epoch < group.group_epoch;
    let takes_shards = is_postponed || (!group.targets.is_empty() && heartbeats.any(is_new));
    if takes_shards
        && group.metadata_correction.is_none()
        && txn.state.replication != Replication::Lagging
        && txn.env.store.is_replicated(txn.group)
        && !txn.env.store.replicas_confirm(txn.group, max_replica_wait(txn)).await
    {
        txn.state.replication = Replication::Lagging;
    }
}

/// A heartbeat can wait for the commit ahead and for its own, and has a third of a lease. A check that runs
/// out adds little to that, because the commits after it wait only briefly.
fn max_replica_wait(txn: &Txn<'_>) -> Duration {
    txn.state.lease(txn.env.settings) / 6
}

fn decide(txn: &mut Txn<'_>, lock: &GroupLock, batch: &Batch<'_>) -> Result<Proposal, TxnError> {
    let mut commands = batch.commands();
    if let Some(observed_metadata_version) = txn.state.lost_version {
        // Start the correction before applying any request (protocol: "Metadata correction").
        let longest_lease_ms = txn.state.grace.longest_lease_ms();
        commands.insert(0, Command::LostWrites { observed_metadata_version, longest_lease_ms });
    }
    let mut decision = engine::decide(txn.env, txn.state, &commands, lock.now)?;
    if txn.state.lost_version.is_some() {
        decision.replies.remove(0);
    }
    if decision.group.in_correction_grace_period(lock.now, txn.timing())
        && let Some(cause) = txn.state.grace.on_recent_correction(txn.now())
    {
        txn.report_grace_period(cause);
    }
    let base = txn.state.cache.version().ok_or(TxnError::Conflict)?.clone();
    Ok(Proposal { decision, base })
}

async fn commit(
    txn: &mut Txn<'_>,
    lock: &GroupLock,
    batch: &mut Batch<'_>,
    mut proposal: Proposal,
) -> Result<Committed, TxnError> {
    let env = txn.env;
    let group = txn.group;
    let replicate = must_wait_for_replicas(txn, batch, &mut proposal.decision);
    finalize_write(txn, lock, &mut proposal.decision, replicate);
    let Some(write) = &proposal.decision.write else {
        return Ok(Committed::new(proposal.decision, Some(proposal.base)));
    };
    if mutant!(RespondsBeforeCommit) {
        reply::send_uncommitted(batch, &proposal.decision);
    }
    let (outcome, shortfall) = match lock.renew_if_needed(txn).await {
        Err(not_sent) => (not_sent, None),
        Ok(()) if replicate => {
            let max_wait = max_replica_wait(txn);
            env.store.commit_replicated(group, &lock.token, &proposal.base, write, max_wait).await
        }
        Ok(()) => (env.store.commit(group, &lock.token, &proposal.base, write).await, None),
    };
    lock::after_write(txn, &outcome);
    let mut committed = txn.check_commit(outcome, proposal, batch, lock.now)?;
    if replicate {
        env.trackers.replication.track(group, shortfall.as_ref());
        txn.state.replication =
            if shortfall.is_some() { Replication::Lagging } else { Replication::Confirmed };
        if shortfall.is_some() {
            reply::withhold_new_shards(txn, batch, &mut committed.decision);
            committed.is_unreplicated = true;
        }
    }
    Ok(committed)
}

/// Returns whether replicas must acknowledge the metadata before the replies are sent (protocol: "Replicas").
pub(super) fn must_wait_for_replicas(txn: &Txn<'_>, batch: &Batch<'_>, decision: &mut Decision) -> bool {
    // Only a confirmed commit ends the lag, also if the master has no replicas any more.
    if txn.state.replication != Replication::Lagging && !txn.env.store.is_replicated(txn.group) {
        return false;
    }
    // An admin request that changes nothing may repeat one that the replicas have not confirmed.
    if batch.requests.iter().any(|envelope| envelope.request.in_doubt(txn.group).is_some()) {
        return true;
    }
    let changes_metadata = decision.write.as_ref().is_some_and(|write| write.kind != WriteKind::LeaseOnly);
    match txn.state.replication {
        Replication::Confirmed => changes_metadata,
        Replication::Unconfirmed => changes_metadata || reply::assigns_new_shards(txn, batch, decision),
        Replication::Lagging => decision.write.is_some() || reply::assigns_new_shards(txn, batch, decision),
    }
}

/// Adds storage housekeeping to the decision's write.
fn finalize_write(txn: &mut Txn<'_>, lock: &GroupLock, decision: &mut Decision, replicate: bool) {
    let settings = txn.env.settings;
    let peer_needs_changelog =
        txn.state.has_active_peer(settings, txn.now()) && settings.timing.partial_writes.from_members > 0;
    let Some(cached) = txn.state.cache.valid_mut() else { return };
    if lock.key_has_ttl {
        metrics::ttl_found();
        tracing::warn!(group = %txn.group, "removing TTL from metadata key");
        decision.group.updated_at = decision.group.updated_at.max(lock.now);
    }
    // Removing a TTL and waiting for replicas both need a write, even an empty one.
    if decision.write.is_none() && (lock.key_has_ttl || replicate) {
        decision.write =
            Some(Write::new(WriteKind::LeaseOnly, Some(&cached.loaded), decision.group.updated_at));
    }
    if let Some(write) = &mut decision.write {
        cached.update_changelog(write, peer_needs_changelog);
    }
}
