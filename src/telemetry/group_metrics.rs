//! Group and member gauges, computed from the stored metadata when Prometheus scrapes.
//!
//! Each scrape starts empty, so deleted groups and members leave no stale series. The
//! number of series is capped, and the groups that most need attention come first.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use metrics::gauge;
use moka::future::Cache;
use rsc_coordinator::diagnostics::{problems, readable, shard_states};
use rsc_coordinator::{Coordinator, GroupOverview, GroupSnapshot, MemoryUsage};
use rsc_group_core::{Group, HoldCause, Member};
use rsc_protocol::admin::{GroupState, MemberState};
use rsc_protocol::diagnostics::ShardState;
use rsc_protocol::lag::GroupLag;
use rsc_protocol::problems::Problem;
use rsc_protocol::{GroupKey, Timestamp};

use super::exposition::{Exposition, Labels};
use crate::config::TelemetryConfig;

const CACHE_TTL: Duration = Duration::from_secs(1);
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(3);

const GROUP_STATES: [GroupState; 4] =
    [GroupState::Empty, GroupState::Assigning, GroupState::Reconciling, GroupState::Stable];
const MEMBER_STATES: [MemberState; 5] = [
    MemberState::Starting,
    MemberState::Active,
    MemberState::Leaving,
    MemberState::Expired,
    MemberState::Fenced,
];
const SHARD_STATES: [ShardState; 6] = [
    ShardState::Owned,
    ShardState::Draining,
    ShardState::Held,
    ShardState::Pending,
    ShardState::Unowned,
    ShardState::Paused,
];
const HOLD_CAUSES: [HoldCause; 6] = [
    HoldCause::OwnershipViolation,
    HoldCause::RebalanceTimeout,
    HoldCause::Superseded,
    HoldCause::Evicted,
    HoldCause::LostWrites,
    HoldCause::Other,
];

/// The part of the health check that concerns this instance and its Redis, and no single group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InstanceState {
    pub(crate) is_degraded: bool,
    pub(crate) is_out_of_memory: bool,
}

impl InstanceState {
    /// The state if the check does not finish.
    pub(crate) const UNKNOWN: Self = InstanceState { is_degraded: true, is_out_of_memory: false };
}

/// Caches the parts of a scrape that query Redis, so that concurrent scrapes share one query.
pub(crate) struct GroupMetrics {
    /// `telemetry.max-metric-groups`.
    max_groups: usize,
    /// `telemetry.max-detail-series`.
    max_details: usize,
    text: Cache<(), Arc<str>>,
    instance: Cache<(), InstanceState>,
}

impl GroupMetrics {
    pub(crate) fn new(config: &TelemetryConfig) -> Self {
        let text = Cache::builder().max_capacity(1).time_to_live(CACHE_TTL).build();
        let instance = Cache::builder().max_capacity(1).time_to_live(CACHE_TTL).build();
        GroupMetrics {
            max_groups: config.max_metric_groups as usize,
            max_details: config.max_detail_series as usize,
            text,
            instance,
        }
    }

    /// Sets the gauges of the instance from a health check.
    pub(crate) async fn update_instance(&self, check: impl Future<Output = InstanceState>) {
        let result = tokio::time::timeout(SCRAPE_TIMEOUT, self.instance.get_with((), check)).await;
        let state = result.unwrap_or(InstanceState::UNKNOWN);
        gauge!("rsc_degraded").set(f64::from(state.is_degraded));
        gauge!("rsc_redis_out_of_memory").set(f64::from(state.is_out_of_memory));
    }

    /// Returns all series in Prometheus text format, or an empty string if Redis cannot be read.
    pub(crate) async fn text(&self, coordinator: &Coordinator) -> Arc<str> {
        let GroupMetrics { max_groups, max_details, .. } = *self;
        let collect = coordinator.in_background(move |coordinator| async move {
            coordinator.refresh_lag(|_| true).await;
            let exposition = Exposition::new(max_details);
            let record = |overview: GroupOverview| {
                record_group(&exposition.labels(), &overview, &coordinator.lag().group(&overview.key))
            };
            let flow = |group: &GroupKey| coordinator.lag().severity(group);
            let omitted = coordinator.queries().overviews(max_groups, flow, record).await;
            let omitted =
                omitted.inspect_err(|error| tracing::debug!(%error, "failed to read group metrics")).ok()?;
            let omitted = omitted + record_retention(&exposition.labels(), &coordinator, max_groups);
            record_memory(&exposition.labels(), &coordinator);
            gauge!("rsc_metrics_omitted_groups").set(omitted as f64);
            gauge!("rsc_metrics_omitted_series").set(exposition.omitted() as f64);
            Some(Arc::<str>::from(exposition.render()))
        });
        let collect = async { collect.await.ok().flatten() };
        let text = tokio::time::timeout(SCRAPE_TIMEOUT, self.text.optionally_get_with((), collect)).await;
        let text = text.ok().flatten();
        gauge!("rsc_group_metrics_complete").set(f64::from(text.is_some()));
        text.unwrap_or_default()
    }
}

/// Records the `limit` groups that hold back retention the longest. Returns the number of others.
fn record_retention(labels: &Labels<'_>, coordinator: &Coordinator, limit: usize) -> usize {
    let mut overdue = Vec::from_iter(coordinator.data().overdue_retention());
    overdue.sort_by_key(|(_, overdue_ms)| Reverse(*overdue_ms));
    for ((stream, group), overdue_ms) in overdue.iter().take(limit) {
        let labels = labels.with("stream", stream).with("group", group);
        labels.set("rsc_retention_overdue_seconds", *overdue_ms as f64 / 1_000.0);
    }
    overdue.len().saturating_sub(limit)
}

fn record_memory(labels: &Labels<'_>, coordinator: &Coordinator) {
    for (node, memory) in coordinator.memory().nodes() {
        let labels = labels.with("node", &node);
        if let MemoryUsage::Limited { used_bytes, .. } | MemoryUsage::Unlimited { used_bytes } = memory.usage
        {
            labels.set("rsc_redis_memory_used_bytes", used_bytes as f64);
        }
        if let MemoryUsage::Limited { max_bytes, .. } = memory.usage {
            labels.set("rsc_redis_memory_max_bytes", max_bytes as f64);
        }
        labels.set("rsc_redis_may_evict", memory.evicting_policy.is_some());
    }
    for (node, risk) in coordinator.data_risks() {
        labels.with("node", &node).with_variant("cause", risk).set("rsc_redis_data_at_risk", true);
    }
    for ((stream, group), count) in coordinator.memory().nearly_full_shards() {
        labels
            .with("stream", &stream)
            .with("group", &group)
            .set("rsc_redis_nearly_full_shards", count as f64);
    }
    for node in coordinator.memory().problems(|_| true) {
        for stream in node.largest_streams {
            let labels = labels
                .with("node", &node.node)
                .with("stream", &stream.stream_prefix)
                .with("group", stream.consumer_group.as_deref().unwrap_or_default())
                .with_variant("held_by", stream.held_by);
            labels.set("rsc_redis_large_stream_length", stream.length as f64);
            if let Some(bytes) = stream.memory_bytes {
                labels.set("rsc_redis_large_stream_bytes", bytes as f64);
            }
        }
    }
}

fn record_group(labels: &Labels<'_>, overview: &GroupOverview, lag: &GroupLag) {
    let key = &overview.key;
    let labels = labels.with("stream", key.stream_prefix()).with("group", key.consumer_group());
    labels.set("rsc_group_healthy", overview.snapshot.is_ok());
    labels.set("rsc_group_queue_depth", overview.actor.inbox_depth as f64);
    record_lag(&labels, lag);
    record_problems(&labels, &problems(overview.snapshot.as_ref(), lag), lag.total.is_some());
    let Ok(snapshot @ GroupSnapshot { group, read_at: now, .. }) = &overview.snapshot else { return };
    let now = *now;

    labels.count_by("rsc_group_state", "state", &GROUP_STATES, [group.state]);
    labels.set("rsc_group_epoch", group.group_epoch.0 as f64);
    labels.set("rsc_group_assignment_epoch", group.assignment_epoch.0 as f64);
    labels.set("rsc_group_metadata_version", group.metadata_version.0 as f64);
    labels.set("rsc_group_correction_running", group.metadata_correction.is_some());
    labels.set("rsc_group_routed_shards", group.shard_count);
    labels.count_by("rsc_group_shards", "state", &SHARD_STATES, shard_states(snapshot));

    let holds = || group.holds.iter().filter(|hold| group.hold_end(hold) > now);
    let remaining = holds().map(|hold| group.hold_end(hold).since(now)).max();
    labels.count_by("rsc_group_holds", "cause", &HOLD_CAUSES, holds().map(|hold| hold.cause));
    labels.set("rsc_group_hold_remaining_seconds", seconds(remaining.unwrap_or(0)));

    let migration = group.active_resharding_id.as_ref().and_then(|id| group.migrations.get(id));
    let age = migration.map_or(0, |migration| now.since(migration.created_at));
    labels.set("rsc_group_migration_running", group.active_resharding_id.is_some());
    labels.set("rsc_group_migration_age_seconds", seconds(age));

    record_members(&labels, group, now);
}

fn record_problems(labels: &Labels<'_>, problems: &[Problem], is_sampled: bool) {
    let is_degraded = problems.iter().any(Problem::is_error);
    // Without a sample, 0 would claim that messages flow.
    if is_degraded || is_sampled {
        labels.set("rsc_group_degraded", is_degraded);
    }
    for same in problems.chunk_by(|one, other| (one.severity, one.kind) == (other.severity, other.kind)) {
        let Problem { kind, severity, .. } = same[0];
        labels.with_variant("kind", kind).with_variant("severity", severity).set("rsc_group_problem", true);
    }
}

fn record_lag(labels: &Labels<'_>, lag: &GroupLag) {
    if let Some(age) = lag.sample_age_ms {
        labels.set("rsc_group_lag_sample_age_seconds", age as f64 / 1_000.0);
    }
    // An outdated value would look like a group that keeps up.
    let Some(total) = lag.total.filter(|_| !lag.stale) else { return };
    labels.set("rsc_group_lag", total.lag as f64);
    labels.set("rsc_group_lag_is_at_least", total.lag_is_at_least);
    labels.set("rsc_group_blocked_messages", lag.blocked_messages as f64);
    labels.set("rsc_group_harmed_keys_ratio", f64::from(lag.harmed_keys_percent) / 100.0);
    labels.set("rsc_group_unread", total.unread as f64);
    labels.set("rsc_group_pending", total.pending as f64);
    labels.set("rsc_group_length", total.length as f64);
    labels.set("rsc_group_oldest_unacked_age_seconds", lag.oldest_unpaused_age_ms as f64 / 1_000.0);
    labels.set("rsc_group_order_wait_shards", lag.waiting_for.len() as f64);
    labels.set("rsc_group_order_wait_seconds", lag.waiting_ms as f64 / 1_000.0);
    let optional = [
        ("rsc_group_publish_rate", lag.publish_rate.map(|rate| rate.0)),
        ("rsc_group_ack_rate", lag.ack_rate.map(|rate| rate.0)),
        ("rsc_group_dead_letters", lag.dead_letters.map(|count| count as f64)),
        ("rsc_group_dead_letter_rate", lag.dead_letter_rate.map(|rate| rate.0)),
    ];
    for (name, value) in optional {
        if let Some(value) = value {
            labels.set(name, value);
        }
    }
    for (shard, backlog) in lag.shards.iter().filter_map(|row| Some((row.shard_index, row.backlog?))) {
        let labels = labels.with("shard", &shard.to_string());
        labels.set("rsc_shard_lag", backlog.lag as f64);
        labels.set("rsc_shard_pending", backlog.pending as f64);
        labels.set("rsc_shard_length", backlog.length as f64);
        labels.set("rsc_shard_oldest_unacked_age_seconds", backlog.oldest_unacked_age_ms as f64 / 1_000.0);
    }
}

fn record_members(labels: &Labels<'_>, group: &Group, now: Timestamp) {
    let heartbeat_age = |member: &Member| now.since(member.lease.last_heartbeat_at);
    let lease_remaining = |member: &Member| member.lease.member_lease_expires_at.since(now);
    let drain_age = |member: &Member| {
        let timeout = i64::try_from(member.rebalance_timeout_ms).unwrap_or(i64::MAX);
        member.rebalance_deadline_at.map_or(0, |deadline| timeout.saturating_sub(deadline.since(now)))
    };
    let active = || group.live_members().map(|(_, member)| member);

    let states = group.members.values().map(|member| member.state);
    labels.count_by("rsc_group_members", "state", &MEMBER_STATES, states);
    labels.set("rsc_group_drain_age_seconds", seconds(active().map(drain_age).max().unwrap_or(0)));
    if let Some(deadline) = active().filter_map(|member| member.rebalance_deadline_at).min() {
        labels.set("rsc_group_drain_remaining_seconds", seconds(deadline.since(now)));
    }
    if let Some(age) = active().map(heartbeat_age).max() {
        labels.set("rsc_group_heartbeat_age_seconds", seconds(age));
    }
    if let Some(remaining) = active().map(lease_remaining).min() {
        labels.set("rsc_group_lease_remaining_seconds", seconds(remaining));
    }
    for (id, member) in group.live_members() {
        let labels = labels.with("member", id);
        labels.set("rsc_member_heartbeat_age_seconds", seconds(heartbeat_age(member)));
        labels.set("rsc_member_lease_remaining_seconds", seconds(lease_remaining(member)));
        labels.set("rsc_member_drain_age_seconds", seconds(drain_age(member)));
        let target = group.target(id);
        let readable = readable(&target, member);
        for (state, count) in [
            ("READABLE", readable.len()),
            ("PENDING", target.minus(&readable).len()),
            ("REVOKING", member.ownership().minus(&target).len()),
        ] {
            labels.with("state", state).set("rsc_member_shards", count as f64);
        }
    }
}

/// Converts milliseconds to seconds, clamping negative values to zero.
fn seconds(milliseconds: i64) -> f64 {
    milliseconds.max(0) as f64 / 1_000.0
}
