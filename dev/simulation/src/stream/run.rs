//! Runs the stream world: inject faults, then wait for convergence.

use std::collections::BTreeMap;

use rsc_group_core::Group;
use rsc_group_core::resize::{inspected_shards, published_epoch, used_shard_limit};
use rsc_protocol::admin::GroupState;
use serde::{Deserialize, Serialize};

use super::consumer::MAX_CALL_LEASES;
use super::ledger::Message;
use super::plan::{StreamMutant, StreamPlan};
use super::producers::BLOCKED_KEY;
use super::world::{GROUPS, StreamWorld};
use crate::common::actor::{ActorWorld, TxnCounts};
use crate::common::plan::FaultMix;

/// Event counts of one or more runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// Transaction counts.
    pub txns: TxnCounts,
    /// Migrations started.
    pub scales: u64,
    /// Migrations that replaced one that was still draining.
    pub replaced: u64,
    /// Operator requests rejected.
    pub rejected: u64,
    /// Migrations finished, counted once per group.
    pub finished: u64,
    /// Finished migrations that were rolled back.
    pub rolled_back: u64,
    /// Keys deleted.
    pub deletions: u64,
    /// Messages published.
    pub published: u64,
    /// Messages that producers failed to publish.
    pub not_published: u64,
    /// Crashes of coordinators.
    pub crashes: u64,
    /// Times Redis lost writes.
    pub losses: u64,
    /// Messages left unread because every group lost a migration's activation.
    pub stranded: u64,
    /// Seeks started.
    pub seeks: u64,
    /// Seeks started while a migration was running.
    pub seeks_during_resize: u64,
    /// Times Redis lost a shard fence or its last raise.
    pub lost_fences: u64,
    /// Committed changes of a key watermark.
    pub held_key_changes: u64,
    /// Appends that a shard fence rejected.
    pub rejected_publishes: u64,
    /// Processed messages whose key order was checked, counted once per group and seek.
    pub order_checked: u64,
    /// Keys with a late message whose status was checked, counted once per group and check.
    pub statuses_checked: u64,
    /// Handlers that went on running after their shard began to move.
    pub retained_jobs: u64,
    /// Messages that a shard's former owner acknowledged.
    pub retained_acks: u64,
    /// Records of retained keys that were removed because they had expired.
    pub expired_records: u64,
    /// Times a seek waited for a retained job.
    pub seeks_delayed: u64,
    /// Sessions that started over because they found lost writes.
    pub restarted_sessions: u64,
    /// Times a consumer found messages that another read had taken.
    pub late_reads: u64,
    /// Drains and handoffs that cancelled their handlers.
    pub drain_timeouts: u64,
    /// Calls that ignored their cancellation until their handlers were replaced.
    pub overdue_calls: u64,
    /// Times a consumer reached `max_overdue`.
    pub overdue_limits: u64,
    /// Crashes that a message caused.
    pub poison_crashes: u64,
    /// Dead letters stored.
    pub dead_letters: u64,
    /// Those of them that a request to skip a backlog covers.
    pub skipped: u64,
    /// Those of them whose message an operator has asked to skip.
    pub skipped_singly: u64,
    /// Calls that were cancelled on request.
    pub cancelled_calls: u64,
    /// Acknowledged messages that a request to discard a backlog covers.
    pub discarded: u64,
}

impl Counters {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Counters) {
        self.txns.add(other.txns);
        self.scales += other.scales;
        self.replaced += other.replaced;
        self.held_key_changes += other.held_key_changes;
        self.rejected += other.rejected;
        self.finished += other.finished;
        self.rolled_back += other.rolled_back;
        self.deletions += other.deletions;
        self.published += other.published;
        self.not_published += other.not_published;
        self.crashes += other.crashes;
        self.losses += other.losses;
        self.stranded += other.stranded;
        self.seeks += other.seeks;
        self.seeks_during_resize += other.seeks_during_resize;
        self.lost_fences += other.lost_fences;
        self.rejected_publishes += other.rejected_publishes;
        self.order_checked += other.order_checked;
        self.statuses_checked += other.statuses_checked;
        self.retained_jobs += other.retained_jobs;
        self.retained_acks += other.retained_acks;
        self.expired_records += other.expired_records;
        self.seeks_delayed += other.seeks_delayed;
        self.restarted_sessions += other.restarted_sessions;
        self.late_reads += other.late_reads;
        self.drain_timeouts += other.drain_timeouts;
        self.overdue_calls += other.overdue_calls;
        self.overdue_limits += other.overdue_limits;
        self.poison_crashes += other.poison_crashes;
        self.dead_letters += other.dead_letters;
        self.skipped += other.skipped;
        self.skipped_singly += other.skipped_singly;
        self.cancelled_calls += other.cancelled_calls;
        self.discarded += other.discarded;
    }
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct StreamOutcome {
    /// The first invariant violation.
    pub violation: Option<String>,
    /// The event trace, if requested.
    pub trace: Vec<String>,
    /// Simulated milliseconds.
    pub simulated_ms: i64,
    /// Simulated time from the last fault to convergence.
    pub convergence_ms: i64,
    /// Event counts.
    pub counts: Counters,
}

/// Runs `plan` to its end, or to the first violation.
#[must_use]
pub fn run_stream(plan: StreamPlan, with_trace: bool) -> StreamOutcome {
    let mut world = StreamWorld::new(plan, with_trace);
    StreamMutant::activate(plan.mutant);
    let faults_end = world.params.timing.fault_period;
    world.run_until(faults_end);
    let mut convergence_ms = 0;
    if world.violation.is_none() {
        world.now = faults_end;
        let runs_at = world.stop_faults();
        let late = if plan.faults == FaultMix::None { 0 } else { 2 * world.params.timing.lease };
        let mut quiet_from = runs_at + late;
        if world.failing_message.is_some() {
            converge(&mut world, quiet_from, unfinished_other_key);
            world.log(|_| "the failing message succeeds".to_owned());
            world.failing_message = None;
            quiet_from = world.now;
        }
        converge(&mut world, quiet_from, unmet_condition);
        convergence_ms = world.now - runs_at;
        world.counts.stranded = u64::try_from(world.ledger.unacknowledged().count()).unwrap_or(0);
    }
    StreamMutant::activate(None);
    match world.order.verify(|id| world.ledger.is_deleted(id)) {
        Ok(checked) => world.counts.order_checked = checked,
        Err(message) => world.report_violation(message),
    }
    world.check_newest_last();
    world.counts.losses = u64::try_from(world.losses).unwrap_or(0);
    world.counts.published = u64::try_from(world.ledger.len()).unwrap_or(0);
    StreamOutcome {
        violation: world.violation,
        trace: world.trace.unwrap_or_default(),
        simulated_ms: world.now,
        convergence_ms,
        counts: world.counts,
    }
}

/// Runs until `unmet` finds nothing, and at least until `quiet_from`, when no delayed call is left.
fn converge(world: &mut StreamWorld, quiet_from: i64, unmet: fn(&StreamWorld) -> Option<String>) {
    let params = &world.params;
    let margin = i64::try_from(params.timing.core.publish_margin_ms).unwrap_or(0);
    // Allow for two migrations (the requested one and a repair after lost writes), each with a
    // routing TTL and a rebalance, plus the maximum `deprecatedAfter`.
    let bound = quiet_from
        + 2 * (params.routing_ttl + margin)
        + 2 * params.timing.convergence_bound()
        + 2 * params.timing.lease
        + if world.plan.has_long_jobs() { (MAX_CALL_LEASES + 1) * params.timing.lease } else { 0 };
    let step = params.timing.heartbeat / 2;
    while world.violation.is_none() {
        let until = world.now + step;
        world.run_until(until);
        world.now = until;
        let starts = restart_members(world);
        world.repair_streams();
        let missing = unmet(world);
        if missing.is_none() && !starts && world.now >= quiet_from {
            break;
        }
        if world.now >= bound {
            let missing = missing.unwrap_or_default();
            world.log(|world| {
                let groups: Vec<String> =
                    world.stored().iter().map(|stored| format!("{:#?}", stored.group)).collect();
                groups.join("\n")
            });
            world.report_violation(format!("{missing} {} ms after the last fault", bound - quiet_from));
        }
    }
}

/// Ensures that each group has a member. Returns whether one was started.
fn restart_members(world: &mut StreamWorld) -> bool {
    let mut starts = false;
    for group in 0..GROUPS.len() {
        let stays =
            world.members().any(|(_, consumer)| consumer.group == group && !consumer.core.is_closed());
        if !stays {
            starts |= world.start_missing_member(group);
        }
    }
    starts
}

/// Returns the first convergence condition that does not hold yet.
fn unmet_condition(world: &StreamWorld) -> Option<String> {
    let stored = world.stored();
    let groups: Vec<rsc_group_core::Group> = stored.iter().map(|stored| stored.group.clone()).collect();
    let count = groups.first().map_or(0, |group| group.shard_count);
    if let Some(unmet) =
        unread_message(world, "crash-loop-ends", count, |id| world.poison_message == Some(id))
    {
        return Some(unmet);
    }
    for group in &groups {
        if let Some(seek) = &group.controls.seek {
            return Some(format!("seeks-end: {} is still running in {}", seek.seek_id, group.key));
        }
        if group.ordering.needs_measuring() {
            return Some(format!("watermark-rises: {} still has {:?}", group.key, group.ordering));
        }
        if let Some(id) = &group.active_resharding_id {
            return Some(format!("migrations-end: {} is still running in {}", id, group.key));
        }
        if group.provisioning_pending {
            return Some(format!("groups-are-provisioned: {} is still pending", group.key));
        }
        if group.shard_count != groups[0].shard_count {
            return Some(format!(
                "counts-agree: {} has {}, {} has {}",
                group.key, group.shard_count, groups[0].key, groups[0].shard_count
            ));
        }
    }
    let now = world.groups[0].redis.time(world.now);
    let fences = world.streams.fences(&inspected_shards(&groups));
    if !world.plan_next(&groups, now, &BTreeMap::new(), &fences).is_settled() {
        return Some("migrations-end: the planner has actions left".to_owned());
    }
    for group in &groups {
        if group.state != GroupState::Stable {
            return Some(format!("converges: {} is {:?}", group.key, group.state));
        }
    }
    for shard in 0..count {
        for group in 0..GROUPS.len() {
            if world.groups[group].is_admitted && !world.streams.has_group(shard, group) {
                return Some(format!("shards-exist: {} has no group on shard {shard}", world.name(group)));
            }
        }
    }
    unread_message(world, "message-lost", count, |_| true).or_else(|| unfinished_repeat(world, count))
}

/// Returns a message that a group has yet to acknowledge again, after Redis has lost its acknowledgement.
fn unfinished_repeat(world: &StreamWorld, count: u32) -> Option<String> {
    world.streams.keys.range(..count).find_map(|(shard, stream)| {
        let mut groups = (0..GROUPS.len()).filter(|group| world.groups[*group].is_admitted);
        let (group, id) =
            groups.find_map(|group| Some((world.name(group), stream.oldest_unacknowledged(group)?)))?;
        Some(format!("repeats-end: {group} has not acknowledged message {id} of shard {shard} again"))
    })
}

/// Returns a message that has not finished although no failing message has its key.
fn unfinished_other_key(world: &StreamWorld) -> Option<String> {
    let stored = world.stored();
    let count = stored.first().map_or(0, |stored| stored.group.shard_count);
    let is_healthy = |id| world.order.key_of(id) != Some(BLOCKED_KEY) && !world.fails_with_blocked_key(id);
    unread_message(world, "other-keys-finish", count, is_healthy)
}

/// Returns whether no shard fence can lead the coordinator to a message of a lost layout.
fn is_hidden(world: &StreamWorld, id: u64, message: &Message) -> bool {
    let groups: Vec<Group> = world.stored().iter().map(|stored| stored.group.clone()).collect();
    let published = published_epoch(&groups);
    // This range is the protocol's. Taking it from the planner would excuse the planner's mistakes.
    let first_unknown = used_shard_limit(&groups, &BTreeMap::new());
    let fences = world.streams.fences(&(0..first_unknown + 4).into());
    if fences.values().any(|fence| fence.epoch() > published) {
        return false;
    }
    // A producer that knows no epochs raises no fence.
    let Some(&stamp) = world.streams.stamps.get(&id) else { return true };
    // Any other has raised the fence of an old shard, and that of the message's own.
    let is_own_fence_lost = world.streams.fence(message.shard).epoch() < stamp;
    let is_superseded = stamp < published;
    world.counts.lost_fences > 0
        && (is_own_fence_lost || is_superseded || !fences.contains_key(&message.shard))
}

/// Describes the first message that `is_due`, and that a group has not acknowledged.
fn unread_message(
    world: &StreamWorld,
    invariant: &str,
    count: u32,
    is_due: impl Fn(u64) -> bool,
) -> Option<String> {
    let lost = world.ledger.unacknowledged().find(|(id, message, _)| {
        let is_documented = message.shard >= count
            && world.ledger.in_lost_activation(message)
            && is_hidden(world, *id, message);
        !is_documented && is_due(*id)
    });
    lost.map(|(id, message, groups)| {
        let groups: Vec<&str> = groups.into_iter().map(|group| world.name(group)).collect();
        format!(
            "{invariant}: message {id} of shard {} (by producer {} at {}) is not read by {groups:?}",
            message.shard, message.producer, message.added_at
        )
    })
}
