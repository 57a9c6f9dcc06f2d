//! Metrics of groups and members (protocol 8): read from the records when somebody scrapes, so that what has gone has no
//! series any more, and every instance says the same.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use moka::future::Cache;
use prometheus::{GaugeVec, Opts, Registry, TextEncoder};
use rsc_actors::{Coordinator, GroupOverview};
use rsc_core::{Group, HoldCause, Member};
use rsc_protocol::Timestamp;
use rsc_protocol::admin::{GroupState, MemberState};
use rsc_protocol::diagnostics::ShardState;
use serde::Serialize;

use crate::diagnostics::{readable, shard_states};

/// How long a reading of all groups is good enough for the next who scrapes.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// How long one is waited for.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(3);

/// Says what groups are like.
pub(crate) struct GroupMetrics {
    /// Whether each member has series of its own.
    per_member: bool,
    /// The last text; at most one reading is under way.
    texts: Cache<(), Arc<str>>,
    /// Whether health said that something is wrong; the same.
    degraded: Cache<(), bool>,
}

impl GroupMetrics {
    /// `per_member`: `telemetry.per-member-metrics`.
    pub(crate) fn new(per_member: bool) -> Self {
        metrics::describe_gauge!(
            "rsc_group_metrics_complete",
            "1: this scrape says of every group what it is like"
        );
        metrics::gauge!("rsc_group_metrics_complete").set(0.0);
        let degraded = Cache::builder().max_capacity(1).time_to_live(CACHE_TTL).build();
        let texts = Cache::builder().max_capacity(1).time_to_live(CACHE_TTL).build();
        GroupMetrics { per_member, texts, degraded }
    }

    /// What `health` comes to, asked at most once in a while; one that does not come to its end in time is no good sign.
    pub(crate) async fn is_degraded(&self, health: impl Future<Output = bool>) -> bool {
        tokio::time::timeout(SCRAPE_TIMEOUT, self.degraded.get_with((), health)).await.unwrap_or(true)
    }

    /// The series of all groups as Prometheus reads them; empty while the store does not answer, which
    /// `rsc_group_metrics_complete` tells.
    pub(crate) async fn text(&self, coordinator: &Coordinator) -> Arc<str> {
        let read = async {
            let overviews = coordinator.overviews().await.map_err(|error| error.to_string())?;
            let text = render(&overviews, self.per_member).map_err(|error| error.to_string())?;
            Ok::<_, String>(Arc::from(text))
        };
        let text = match tokio::time::timeout(SCRAPE_TIMEOUT, self.texts.try_get_with((), read)).await {
            Ok(Ok(text)) => Some(text),
            Ok(Err(reason)) => {
                tracing::debug!(reason = *reason, "metrics of groups are left out");
                None
            }
            Err(_) => None,
        };
        metrics::gauge!("rsc_group_metrics_complete").set(if text.is_some() { 1.0 } else { 0.0 });
        text.unwrap_or_default()
    }
}

/// The families, filled for one scrape.
struct Families {
    registry: Registry,
    healthy: GaugeVec,
    state: GaugeVec,
    group_epoch: GaugeVec,
    assignment_epoch: GaugeVec,
    metadata_version: GaugeVec,
    members: GaugeVec,
    shard_count: GaugeVec,
    shards: GaugeVec,
    holds: GaugeVec,
    hold_remaining: GaugeVec,
    drain_age: GaugeVec,
    heartbeat_age: GaugeVec,
    lease_remaining: GaugeVec,
    correction: GaugeVec,
    migration: GaugeVec,
    migration_age: GaugeVec,
    queue_depth: GaugeVec,
    member_heartbeat_age: GaugeVec,
    member_lease_remaining: GaugeVec,
    member_shards: GaugeVec,
    member_drain_age: GaugeVec,
}

/// Labels of a group, and of a member.
const GROUP: &[&str] = &["stream", "group"];
const MEMBER: &[&str] = &["stream", "group", "member"];

const GROUP_STATES: [GroupState; 4] =
    [GroupState::Empty, GroupState::Assigning, GroupState::Reconciling, GroupState::Stable];
const MEMBER_STATES: [MemberState; 5] = [
    MemberState::Starting,
    MemberState::Active,
    MemberState::Leaving,
    MemberState::Expired,
    MemberState::Fenced,
];
const SHARD_STATES: [ShardState; 5] =
    [ShardState::Owned, ShardState::Draining, ShardState::Held, ShardState::Pending, ShardState::Unowned];
const HOLD_CAUSES: [HoldCause; 6] = [
    HoldCause::OwnershipViolation,
    HoldCause::RebalanceTimeout,
    HoldCause::Superseded,
    HoldCause::Evicted,
    HoldCause::LostFuture,
    HoldCause::Other,
];

/// The word for a state or cause that every answer uses.
fn word(value: &impl Serialize) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(word)) => word,
        _ => String::new(),
    }
}

impl Families {
    fn new() -> prometheus::Result<Self> {
        let registry = Registry::new();
        let family = |name: &str, help: &str, labels: &[&str], more: &[&str]| {
            let labels: Vec<_> = labels.iter().chain(more).copied().collect();
            let family = GaugeVec::new(Opts::new(name, help), &labels)?;
            registry.register(Box::new(family.clone()))?;
            prometheus::Result::Ok(family)
        };
        Ok(Families {
            healthy: family("rsc_group_healthy", "1: the record can be read and written", GROUP, &[])?,
            state: family("rsc_group_state", "1 for the state that the group is in", GROUP, &["state"])?,
            group_epoch: family("rsc_group_epoch", "changes of members and shards so far", GROUP, &[])?,
            assignment_epoch: family(
                "rsc_group_assignment_epoch",
                "the group epoch for which the target was computed",
                GROUP,
                &[],
            )?,
            metadata_version: family(
                "rsc_group_metadata_version",
                "transitions that a client can observe so far",
                GROUP,
                &[],
            )?,
            members: family("rsc_group_members", "members by state", GROUP, &["state"])?,
            shard_count: family("rsc_group_routed_shards", "shards that producers are told of", GROUP, &[])?,
            shards: family("rsc_group_shards", "shards that consumers read, by state", GROUP, &["state"])?,
            holds: family("rsc_group_holds", "holds by cause", GROUP, &["cause"])?,
            hold_remaining: family(
                "rsc_group_hold_remaining_seconds",
                "time until the last hold ends; 0: there is none",
                GROUP,
                &[],
            )?,
            drain_age: family(
                "rsc_group_drain_age_seconds",
                "how long the slowest member has been draining; 0: nobody is",
                GROUP,
                &[],
            )?,
            heartbeat_age: family(
                "rsc_group_heartbeat_age_seconds",
                "time since the last heartbeat of the live member that has been silent longest",
                GROUP,
                &[],
            )?,
            lease_remaining: family(
                "rsc_group_lease_remaining_seconds",
                "time until the first lease of a live member ends",
                GROUP,
                &[],
            )?,
            correction: family("rsc_group_correction_running", "1: Redis lost writes", GROUP, &[])?,
            migration: family("rsc_group_migration_running", "1: the shard count changes", GROUP, &[])?,
            migration_age: family(
                "rsc_group_migration_age_seconds",
                "time since the running migration began; 0: none runs",
                GROUP,
                &[],
            )?,
            queue_depth: family("rsc_group_queue_depth", "requests that wait in this process", GROUP, &[])?,
            member_heartbeat_age: family(
                "rsc_member_heartbeat_age_seconds",
                "time since a live member's last heartbeat",
                MEMBER,
                &[],
            )?,
            member_lease_remaining: family(
                "rsc_member_lease_remaining_seconds",
                "time until a live member's lease ends",
                MEMBER,
                &[],
            )?,
            member_shards: family(
                "rsc_member_shards",
                "shards of a live member that it may read, waits for, or has to give back",
                MEMBER,
                &["state"],
            )?,
            member_drain_age: family(
                "rsc_member_drain_age_seconds",
                "how long a member has been draining; 0: it is not",
                MEMBER,
                &[],
            )?,
            registry,
        })
    }

    fn add(&self, overview: &GroupOverview, per_member: bool) {
        let (stream, name) = (overview.key.stream_prefix(), overview.key.consumer_group());
        let group = [stream, name];
        set(&self.healthy, &group, if overview.metadata.is_ok() { 1.0 } else { 0.0 });
        set(&self.queue_depth, &group, float(overview.actor.mailbox_depth));
        let Ok(record) = &overview.metadata else { return };
        for state in GROUP_STATES {
            let is_in_it = if record.state == state { 1.0 } else { 0.0 };
            set(&self.state, &[stream, name, &word(&state)], is_in_it);
        }
        set(&self.group_epoch, &group, whole(record.group_epoch.0));
        set(&self.assignment_epoch, &group, whole(record.assignment_epoch.0));
        set(&self.metadata_version, &group, whole(record.metadata_version.0));
        set(&self.shard_count, &group, f64::from(record.shard_count));
        set(&self.correction, &group, if record.metadata_correction.is_some() { 1.0 } else { 0.0 });
        self.add_shards(record, overview.now);
        self.add_migration(record, overview.now);
        self.add_members(record, overview.now, per_member);
    }

    fn add_shards(&self, group: &Group, now: Timestamp) {
        let (stream, name) = (group.key.stream_prefix(), group.key.consumer_group());
        for state in SHARD_STATES {
            set(&self.shards, &[stream, name, &word(&state)], 0.0);
        }
        for state in shard_states(group, now) {
            self.shards.with_label_values(&[stream, name, &word(&state)]).inc();
        }
        let holds: Vec<_> = group.holds.iter().filter(|hold| group.hold_end(hold) > now).collect();
        let remaining = holds.iter().map(|hold| group.hold_end(hold).since(now)).max();
        set(&self.hold_remaining, &[stream, name], seconds(remaining.unwrap_or(0)));
        for cause in HOLD_CAUSES {
            let count = holds.iter().filter(|hold| hold.cause == cause).count();
            set(&self.holds, &[stream, name, &word(&cause)], float(count));
        }
    }

    fn add_migration(&self, group: &Group, now: Timestamp) {
        let labels = [group.key.stream_prefix(), group.key.consumer_group()];
        let running = group.active_resharding_id.as_ref().and_then(|id| group.migrations.get(id));
        set(&self.migration, &labels, if group.active_resharding_id.is_some() { 1.0 } else { 0.0 });
        let age = running.map_or(0, |migration| now.since(migration.created_at));
        set(&self.migration_age, &labels, seconds(age));
    }

    fn add_members(&self, group: &Group, now: Timestamp, per_member: bool) {
        let (stream, name) = (group.key.stream_prefix(), group.key.consumer_group());
        for state in MEMBER_STATES {
            let count = group.members.values().filter(|member| member.state == state).count();
            set(&self.members, &[stream, name, &word(&state)], float(count));
        }
        let live: Vec<_> = group.live_members().collect();
        let slowest = live.iter().map(|(_, member)| drain_age(member, now)).max();
        set(&self.drain_age, &[stream, name], seconds(slowest.unwrap_or(0)));
        // A group without members has no lease that could end, and nobody who is silent.
        if let Some(age) = live.iter().map(|(_, member)| now.since(member.lease.last_heartbeat_at)).max() {
            set(&self.heartbeat_age, &[stream, name], seconds(age));
        }
        let remaining = |member: &Member| member.lease.member_lease_expires_at.since(now);
        if let Some(shortest) = live.iter().map(|(_, member)| remaining(member)).min() {
            set(&self.lease_remaining, &[stream, name], seconds(shortest));
        }
        if !per_member {
            return;
        }
        for (id, member) in live {
            let labels = [stream, name, id];
            set(&self.member_heartbeat_age, &labels, seconds(now.since(member.lease.last_heartbeat_at)));
            set(&self.member_lease_remaining, &labels, seconds(remaining(member)));
            set(&self.member_drain_age, &labels, seconds(drain_age(member, now)));
            let target = group.target(id);
            let readable = readable(&target, member);
            for (state, count) in [
                ("READABLE", readable.len()),
                ("PENDING", target.minus(&readable).len()),
                ("REVOKING", member.ownership().minus(&target).len()),
            ] {
                set(&self.member_shards, &[stream, name, id, state], float(count));
            }
        }
    }
}

/// How long a member has been draining, in milliseconds; 0: it is not.
fn drain_age(member: &Member, now: Timestamp) -> i64 {
    let timeout = i64::try_from(member.rebalance_timeout_ms).unwrap_or(i64::MAX);
    let left = member.rebalance_deadline_at.map(|deadline| deadline.since(now));
    left.map_or(0, |left| timeout.saturating_sub(left).max(0))
}

fn set(family: &GaugeVec, labels: &[&str], value: f64) {
    family.with_label_values(labels).set(value);
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floats")]
fn seconds(milliseconds: i64) -> f64 {
    milliseconds.max(0) as f64 / 1_000.0
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floats")]
fn float(count: usize) -> f64 {
    count as f64
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floats; these stay below 2^53")]
fn whole(count: u64) -> f64 {
    count as f64
}

fn render(overviews: &[GroupOverview], per_member: bool) -> prometheus::Result<String> {
    let families = Families::new()?;
    for overview in overviews {
        families.add(overview, per_member);
    }
    TextEncoder::new().encode_to_string(&families.registry.gather())
}
