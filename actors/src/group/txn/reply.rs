//! Builds a transaction's replies.

use rsc_group_core::{Decision, Reply as EngineReply};
use rsc_protocol::heartbeat::{HeartbeatRequest, ShardRef};
use rsc_protocol::{HeartbeatEpoch, HeartbeatResponse, Status};
use tokio::sync::oneshot;

use super::batch::{Batch, Committed};
use super::context::Txn;
use crate::error::{CoordinatorError, TxnError};
use crate::group::engine::log_transitions;
use crate::handle::message::{Replies, Reply, Response};
use crate::metrics;

/// Applies a committed decision to the actor's state and returns the replies that are not parked.
pub(super) fn success(txn: &mut Txn<'_>, batch: &mut Batch<'_>, committed: Committed) -> Replies {
    let Committed { decision, version, is_unreplicated } = committed;
    let now = txn.now();
    let settings = txn.env.settings;
    let state = &mut *txn.state;
    log_transitions(&decision);
    // The members' reports repeat a loss that is known already, and has been judged when it was found.
    let is_first_sign = state.lost_version.is_none()
        && decision.stats.corrections_started > decision.stats.corrections_restarted;
    if decision.stats.evidence_of_loss > 0 {
        if is_first_sign {
            txn.env.trackers.lost_writes.record();
        }
        // A restore starts a correction too, during which members are ahead although nothing was lost.
        let was_restored = state.cache.last_seen().is_some_and(|loaded| loaded.restore_id.is_some());
        if is_first_sign || !was_restored {
            metrics::loss_detected(decision.stats.evidence_of_loss);
        }
    }
    state.lost_version = None;
    // The commit may have issued a longer lease, and Redis may lose it before the next load.
    state.grace.raise_longest_lease(decision.group.longest_lease_ms(&settings.timing));
    state.anomalies.observe(decision.anomalies, &decision.group, &decision.group.settings(&settings.timing));

    let mut replies = std::mem::take(&mut batch.early_replies);
    replies.extend(batch.requests.drain(..).zip(decision.replies.into_iter().map(from_engine)));
    if is_unreplicated {
        for (envelope, reply) in replies.iter_mut().filter(|(_, reply)| reply.is_ok()) {
            if let Some(operation) = envelope.request.in_doubt(txn.group) {
                *reply = Err(CoordinatorError::unreplicated().with_in_doubt(operation));
            }
        }
    }
    let released = decision.long_poll_responses;
    let redis_now = state.clock.estimate(now).filter(|_| txn.env.host.aligns_long_polls());
    let replies = state.long_polls.settle(replies, released, &decision.group, settings, now, redis_now);

    if let (Some(cached), Some(version)) = (state.cache.valid_mut(), version) {
        cached.apply_commit(decision.group, version, decision.write.as_ref(), &settings.timing);
    }
    replies
}

/// Fails the batch and the long polls that this transaction should have ended.
pub(super) fn failure(txn: &mut Txn<'_>, batch: Batch<'_>, error: &TxnError) -> Replies {
    let long_polls = match error {
        TxnError::Absent(_) => txn.state.long_polls.take_all(),
        _ => txn.state.long_polls.take_due(),
    };
    let mut replies = batch.early_replies;
    let timing = txn.state.timing(txn.env.settings);
    for envelope in batch.requests.into_iter().chain(long_polls) {
        let reply = envelope.request.error_reply(error, txn.group, &timing);
        replies.push((envelope, reply));
    }
    replies
}

/// Sends replies that must not be sent yet. Only a mutant calls this.
pub(super) fn send_uncommitted(batch: &mut Batch<'_>, decision: &Decision) {
    for (envelope, reply) in batch.requests.iter_mut().zip(&decision.replies) {
        let _ = std::mem::replace(&mut envelope.reply, oneshot::channel().0).send(from_engine(reply.clone()));
    }
}

fn from_engine(reply: EngineReply) -> Reply {
    match reply {
        EngineReply::Heartbeat(response) => Ok(Response::Heartbeat(response)),
        EngineReply::Rejected(error) => Err(error.into()),
        EngineReply::Evicted(evicted) => Ok(Response::Evicted(evicted)),
        EngineReply::Done => Ok(Response::Done),
    }
}

/// Returns whether any response lets a member start a shard that it is not reading.
pub(super) fn assigns_new_shards(txn: &Txn<'_>, batch: &Batch<'_>, decision: &mut Decision) -> bool {
    ok_heartbeats(txn, batch, decision).any(|(request, response)| {
        response.assignment.assigned_shards.iter().any(|shard| !is_reading(request, shard.shard_index))
    })
}

/// Reports newly assigned shards as pending, because a failover could lose their grants.
///
/// Members keep the shards that they are already reading, and their leases are still renewed.
pub(super) fn withhold_new_shards(txn: &Txn<'_>, batch: &Batch<'_>, decision: &mut Decision) {
    for (request, HeartbeatResponse { assignment, .. }) in ok_heartbeats(txn, batch, decision) {
        let new = assignment.assigned_shards.extract_if(.., |shard| !is_reading(request, shard.shard_index));
        assignment.pending_shards.extend(new.map(|shard| ShardRef { shard_index: shard.shard_index }));
        assignment.pending_shards.sort_by_key(|shard| shard.shard_index);
    }
}

/// Pairs each `OK` response in `decision`, including those to long polls, with its request.
fn ok_heartbeats<'a>(
    txn: &'a Txn<'_>,
    batch: &'a Batch<'_>,
    decision: &'a mut Decision,
) -> impl Iterator<Item = (&'a HeartbeatRequest, &'a mut HeartbeatResponse)> {
    let batched = batch.requests.iter().zip(&mut decision.replies).filter_map(|(envelope, reply)| {
        let EngineReply::Heartbeat(response) = reply else { return None };
        Some((envelope.request.as_heartbeat()?, &mut **response))
    });
    let parked = &txn.state.long_polls.parked;
    let long_polls = decision
        .long_poll_responses
        .iter_mut()
        .filter_map(|response| Some((&*parked.get(&response.member_id)?.request, response)));
    batched.chain(long_polls).filter(|(_, response)| response.status == Status::Ok)
}

fn is_reading(request: &HeartbeatRequest, shard: u32) -> bool {
    // A joining member owns nothing, whatever it reports.
    request.member_epoch > HeartbeatEpoch::JOIN
        && request.owned_shards.iter().any(|owned| owned.shard_index == shard)
}
