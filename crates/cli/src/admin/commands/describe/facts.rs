//! The figures of a group and the status of its actor in `rsc describe`.

use rsc_protocol::admin::{GroupResponse, GroupState};
use rsc_protocol::diagnostics::{Assignments, ShardState};
use rsc_protocol::instance::ActorState;
use rsc_protocol::problems::Severity;
use rsc_protocol::time::{ago, due};
use rsc_protocol::{Timestamp, pluralize};
use serde::Deserialize;

use super::details::GroupDetails;
use crate::admin::commands::controls::format_millis;
use crate::admin::commands::lag::{describe_sample, rate};
use crate::admin::commands::migrations::describe_change;
use crate::admin::commands::problems;
use crate::admin::error::CommandResult;
use crate::admin::output::format::{duration, escaped, field, migration_state, plain, unknown, wire_name};
use crate::admin::output::screen::Screen;
use crate::admin::output::table::TableBuilder;

/// The fields of `GET /monitoring/GROUP/actor` that are printed as text.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ActorStatus {
    instance_id: String,
    state: ActorState,
    inbox_depth: u64,
    restarts: u64,
    last_transaction_ms: Option<u64>,
    redis_time_behind_ms: Option<i64>,
}

/// Returns a line such as `orders/billing is stable: 2 members read 8 shards`.
pub(super) fn headline(GroupDetails { name, assignments, members, .. }: &GroupDetails) -> String {
    let live = members.live().count() as u64;
    let state = format!("{}, with {}", wire_name(assignments.state), pluralize(live, "live member"));
    if assignments.blocked.is_some() {
        return format!("{name} is unavailable; its last persisted state is {state}");
    }
    if assignments.state != GroupState::Stable {
        return format!("{name} is not stable: it is {state}");
    }
    let caveat = match assignments.problems.first().map(|problem| problem.severity) {
        Some(Severity::Error) => " but degraded",
        Some(Severity::Warning | Severity::Other(_)) => " but needs attention",
        Some(Severity::Info) | None => "",
    };
    let owned = assignments.shards.iter().filter(|shard| shard.state == ShardState::Owned).count();
    let verb = if live == 1 { "reads" } else { "read" };
    format!(
        "{name} is stable{caveat}: {} {verb} {}",
        pluralize(live, "member"),
        pluralize(owned as u64, "shard")
    )
}

/// Prints one row for each fact about a group. Those on the coordinator's internals need `shows_all`.
pub(super) fn print(
    screen: &Screen,
    group: &GroupResponse,
    details: &GroupDetails,
    actor: &ActorStatus,
    shows_all: bool,
) -> CommandResult {
    let GroupDetails { assignments, members, lag, .. } = details;
    let title = escaped(&details.name);
    let mut table = TableBuilder::new(screen, &["GROUP", &title]).wrappable(&[&title]);
    table.row([plain("status"), problems::status(&assignments.problems, lag.total.is_some())]);
    let mut add = |name: &str, text: String| table.row([plain(name), field(text)]);

    add("state", describe_state(group, assignments.state));
    add("shards", describe_shard_counts(assignments));
    let live = members.live().count();
    add("members", format!("{live} live, {} terminated", members.members.len() - live));
    if let Some(millis) = group.controls.member_lease_ttl_ms {
        add("lease", format_millis(millis));
    }
    if let Some(millis) = group.controls.rebalance_timeout_ms {
        add("rebalance timeout", format_millis(millis));
    }
    if let Some(row) = &details.migration {
        add("resize", format!("{}: {}, {}", row.resharding_id, describe_change(row), migration_state(row)));
    }
    if let Some(ordering) = details.ordering.as_ref().filter(|ordering| !ordering.replaying.is_empty()) {
        add("replaying", format!("removed {}", ordering.replaying.describe()));
    }

    add("backlog", describe_sample(lag));
    if let Some(total) = lag.total {
        add(
            "rates",
            format!(
                "{} published/s, {} acknowledged/s",
                rate(lag.publish_rate).text,
                rate(lag.ack_rate).text
            ),
        );
        let dead_letters = match lag.dead_letters {
            Some(count) => pluralize(count, "dead letter"),
            None => format!("{} dead letters", unknown().text),
        };
        add("stored", format!("{}, {dead_letters}", pluralize(total.length, "message")));
    }

    if shows_all {
        let metadata = format!(
            "version {}, group epoch {}, assignment epoch {}, written {}",
            group.metadata_version,
            group.group_epoch,
            group.assignment_epoch,
            ago(group.updated_at, assignments.read_at)
        );
        add("metadata", metadata);
        add("actor", describe_actor(actor));
    }
    if let Some(end) = grace_period_end(details) {
        let when = due(end, members.read_at);
        add("grace period", format!("this coordinator resumes expiring and fencing members {when}"));
    }
    table.print()
}

fn describe_actor(actor: &ActorStatus) -> String {
    let state = wire_name(actor.state).to_lowercase().replace('_', " ");
    let mut parts = vec![
        format!("{state} on {}", actor.instance_id),
        format!("{} queued", actor.inbox_depth),
        pluralize(actor.restarts, "restart"),
    ];
    parts.extend(actor.last_transaction_ms.map(|millis| format!("last transaction {millis}ms")));
    parts.extend(
        actor
            .redis_time_behind_ms
            .map(|millis| format!("Redis time {} behind the metadata", duration(millis))),
    );
    parts.join(", ")
}

/// Returns the end of the expiry grace period, if it can delay an expiry or the fencing of a member.
fn grace_period_end(GroupDetails { assignments, members, .. }: &GroupDetails) -> Option<Timestamp> {
    let end = members.expiry_suspended_until?;
    let delays_expiry = members.live().any(|member| member.member_lease_expires_at < end);
    let delays_fencing = assignments.revoke_progress.iter().any(|shard| shard.until.is_some());
    (delays_expiry || delays_fencing).then_some(end)
}

/// Names the group's state, and says whether it is paused or seeking.
fn describe_state(group: &GroupResponse, state: GroupState) -> String {
    let pauses = &group.controls.pauses;
    let note = if group.controls.seek.is_some() {
        " (seeking)"
    } else if pauses.iter().any(|pause| pause.shards.is_none() && pause.resumed.is_empty()) {
        " (paused)"
    } else if !pauses.is_empty() {
        " (partly paused)"
    } else {
        ""
    };
    wire_name(state) + note
}

/// During a resize to fewer shards, consumers still read shards that producers no longer use.
fn describe_shard_counts(assignments: &Assignments) -> String {
    let for_producers = assignments.shard_count as usize;
    let for_consumers = assignments.shards.len();
    let owned = assignments.shards.iter().filter(|shard| shard.state == ShardState::Owned).count();
    if for_producers == for_consumers {
        format!("{for_consumers}, {owned} of them owned")
    } else {
        format!("{for_producers} for producers, {for_consumers} for consumers, {owned} of them owned")
    }
}
