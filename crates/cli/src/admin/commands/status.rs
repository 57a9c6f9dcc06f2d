//! `rsc groups`, `group`, `members`, `assignments`.

use std::fmt;

use clap::Args;
use rsc_protocol::admin::{GroupResponse, GroupState};
use rsc_protocol::diagnostics::{Assignments, MemberRow, Members, Reason, ShardRow, ShardState, Termination};
use rsc_protocol::resize::{MigrationResponse, MigrationsResponse};
use rsc_protocol::{ErrorCode, MetadataVersion, ShardSet, Timestamp};

use super::controls::format_millis;
use super::lag::{backlog_fields, print_problems, rate, sample_age};
use super::migrations::{describe_change, describe_migration_wait};
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::args::{CommonArguments, GroupArguments};
use crate::admin::error::{CommandError, CommandResult, api_error};
use crate::admin::output::format::{
    Field, NONE, UNKNOWN, duration, escaped, field, migration_state, or_none, or_unknown, plain, ranges,
    state, wire_name,
};
use crate::admin::output::screen::Screen;
use crate::admin::output::shell::shell_command;
use crate::admin::output::table::TableBuilder;
use crate::process::time::{ago, due};

#[derive(Args, Clone, Debug)]
pub struct GroupsArguments {
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

#[derive(Args, Clone, Debug)]
pub struct ShowGroupArguments {
    #[command(flatten)]
    pub(crate) group: GroupArguments,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

/// Returns whether the group's metadata was ever loaded. If not, its counts are placeholders.
pub(crate) fn has_metadata(group: &GroupResponse) -> bool {
    group.healthy || group.metadata_version > MetadataVersion(0)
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

/// Returns the group's status. Only the monitoring routes report it.
fn status(group: &GroupResponse) -> Field {
    match group.status {
        Some(status) => state(&wire_name(status)),
        None if group.healthy => state(&wire_name(group.state)),
        None => state("UNHEALTHY"),
    }
}

pub(crate) async fn groups(client: &Client, screen: &Screen, _: &GroupsArguments) -> CommandResult {
    let list = client.groups(None).await?;
    if screen.is_json() {
        let json = serde_json::to_string(&list).map_err(|error| CommandError::failed(error.to_string()))?;
        return screen.json(&json);
    }
    let mut table = TableBuilder::new(
        screen,
        &["STREAM", "GROUP", "STATUS", "SHARDS", "MEMBERS", "LAG", "ACK/S", "RESIZE"],
    )
    .optional(&["ACK/S", "LAG", "RESIZE"])
    .required_if_filled(&["RESIZE"]);
    for group in &list.groups {
        let has_metadata = has_metadata(group);
        let [lag, ..] = backlog_fields(group.flow.as_ref().and_then(|flow| flow.total));
        table.row([
            field(&group.stream_prefix),
            field(&group.consumer_group),
            status(group),
            or_unknown(has_metadata.then_some(group.shard_count)),
            or_unknown(has_metadata.then_some(group.live_members)),
            lag,
            rate(group.flow.as_ref().and_then(|flow| flow.ack_rate)),
            if group.active_migration.is_some() { state("running") } else { plain(NONE) },
        ]);
    }
    if table.is_empty() {
        screen.print("no groups; create one with rsc create STREAM")?;
    } else {
        table.print()?;
    }
    for group in list.groups.iter().filter(|group| !group.healthy) {
        let reason = group.message.as_deref().unwrap_or("heartbeats are being rejected");
        screen.print(&escaped(&format!("{}/{}: {reason}", group.stream_prefix, group.consumer_group)))?;
    }
    for flow in list.groups.iter().filter_map(|group| group.flow.as_ref()) {
        print_problems(screen, flow, true)?;
    }
    for GroupResponse { stream_prefix, consumer_group, warnings, .. } in &list.groups {
        print_warnings(
            screen,
            warnings.iter().map(|warning| format!("{stream_prefix}/{consumer_group}: {warning}")),
        )?;
    }
    for key in &list.missing {
        screen.print(&escaped(&format!("{key} is indexed but its metadata is missing: run rsc doctor")))?;
    }
    Ok(())
}

pub(crate) async fn group(client: &Client, screen: &Screen, key: &GroupArguments) -> CommandResult {
    let stream = key.stream.as_str();
    let name = key.group.as_str();
    let response = client.get(&monitoring_path(stream, name, &[]), &[]).await?;
    if screen.is_json() {
        return screen.json(&response.text);
    }
    let group: GroupResponse = response.value;
    let assignments: Assignments = client.fetch(&monitoring_path(stream, name, &["assignments"])).await?;
    let members: Members = client.fetch(&monitoring_path(stream, name, &["members"])).await?;
    let migrations: MigrationsResponse =
        client.fetch(&monitoring_path(stream, name, &["migrations"])).await?;
    let active_id = migrations.active_resharding_id.as_ref();
    let running = migrations.migrations.iter().find(|row| Some(&row.resharding_id) == active_id);

    print_group_table(screen, &group, &assignments, &members, running)?;
    print_group_notes(screen, &group, &assignments, running)?;
    screen.print("")?;
    member_table(screen, &members)
}

/// Prints one row for each fact about a group. `running` is the migration of an unfinished resize.
fn print_group_table(
    screen: &Screen,
    group: &GroupResponse,
    assignments: &Assignments,
    members: &Members,
    running: Option<&MigrationResponse>,
) -> CommandResult {
    let title = escaped(&format!("{}/{}", group.stream_prefix, group.consumer_group));
    let mut table = TableBuilder::new(screen, &["GROUP", &title]).wrappable(&[(&title, 0)]);
    table.row([plain("status"), status(group)]);
    table.row([plain("state"), plain(describe_state(group, assignments.state))]);
    table.row([plain("shards"), plain(describe_shard_counts(assignments))]);

    let live = members.live().count();
    table.row([plain("members"), plain(format!("{live} live, {} terminated", members.members.len() - live))]);
    if let Some(millis) = group.controls.member_lease_ttl_ms {
        table.row([plain("lease"), plain(format_millis(millis))]);
    }
    if let Some(millis) = group.controls.rebalance_timeout_ms {
        table.row([plain("rebalance timeout"), plain(format_millis(millis))]);
    }
    table.row([plain("group epoch"), plain(group.group_epoch)]);
    table.row([plain("assignment epoch"), plain(group.assignment_epoch)]);
    table.row([plain("metadata version"), plain(group.metadata_version)]);

    let flow = group.flow.as_deref();
    let [lag, unread, pending, length, oldest] = backlog_fields(flow.and_then(|flow| flow.total));
    table.row([plain("lag"), lag]);
    table.row([plain("unread"), unread]);
    table.row([plain("pending"), pending]);
    table.row([plain("length"), length]);
    table.row([plain("oldest unacked"), oldest]);
    table.row([plain("published/s"), rate(flow.and_then(|flow| flow.publish_rate))]);
    table.row([plain("acknowledged/s"), rate(flow.and_then(|flow| flow.ack_rate))]);
    table.row([plain("dead letters"), or_unknown(flow.and_then(|flow| flow.dead_letters))]);
    table.row([plain("sampled"), flow.map_or_else(|| plain(UNKNOWN), sample_age)]);

    let migration = running
        .map(|row| format!("{}: {}, {}", row.resharding_id, describe_change(row), migration_state(row)));
    table.row([plain("resize"), or_none(migration)]);
    table.row([plain("last write"), plain(ago(group.updated_at, assignments.read_at))]);
    table.print()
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

/// Prints a group's problems and what it is waiting for.
fn print_group_notes(
    screen: &Screen,
    group: &GroupResponse,
    assignments: &Assignments,
    running: Option<&MigrationResponse>,
) -> CommandResult {
    if let Some(flow) = &group.flow {
        print_problems(screen, flow, false)?;
    }
    for row in &assignments.reasons {
        // This reason repeats `group.message`, which is printed below.
        if row.reason == Reason::Blocked && group.message.is_some() {
            continue;
        }
        let kind = if row.reason.is_warning() { "warning" } else { "waiting" };
        let hint = row.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default();
        screen.print(&escaped(&format!("{kind}: {}{hint}", row.message)))?;
    }
    if let Some(flow) = &group.flow
        && !flow.waiting_for.is_empty()
    {
        let shards = flow.waiting_for.describe();
        screen.print(&format!(
            "waiting: to keep key order, newer messages wait for {shards}; see rsc explain"
        ))?;
    }
    print_blocked(screen, group.message.as_deref())?;
    if let Some(running) = running
        && !running.waits_for.is_empty()
    {
        let reason = describe_migration_wait(running, assignments.read_at);
        screen.print(&escaped(&format!("the resize is waiting: {reason}")))?;
    }
    Ok(())
}

pub(crate) async fn members(client: &Client, screen: &Screen, key: &GroupArguments) -> CommandResult {
    let response = client.get(&monitoring_path(&key.stream, &key.group, &["members"]), &[]).await?;
    if screen.is_json() {
        return screen.json(&response.text);
    }
    let members: Members = response.value;
    member_table(screen, &members)?;
    print_warnings(screen, &members.warnings)?;
    print_blocked(screen, members.blocked.as_deref())
}

fn print_warnings(screen: &Screen, warnings: impl IntoIterator<Item: fmt::Display>) -> CommandResult {
    warnings.into_iter().try_for_each(|warning| screen.print(&escaped(&format!("warning: {warning}"))))
}

fn print_blocked(screen: &Screen, reason: Option<&str>) -> CommandResult {
    reason.map_or(Ok(()), |reason| screen.print(&escaped(&format!("unhealthy: {reason}"))))
}

fn member_table(screen: &Screen, members: &Members) -> CommandResult {
    if members.members.is_empty() {
        return screen.print("no member has joined yet");
    }
    let names = [
        "MEMBER",
        "STATE",
        "EPOCH",
        "ASSIGNED",
        "PENDING",
        "REVOKING",
        "LEASE LEFT",
        "LAST HEARTBEAT",
        "NAME",
    ];
    let mut table = TableBuilder::new(screen, &names)
        .abbreviated(&["MEMBER"])
        .wrappable(&[("ASSIGNED", 16), ("PENDING", 16), ("REVOKING", 16)])
        .optional(&["PENDING", "NAME", "LAST HEARTBEAT", "EPOCH"]);
    let mut rows: Vec<_> = members.members.iter().collect();
    rows.sort_by_key(|member| !member.state.is_live());
    for member in rows {
        let mut revoking: ShardSet = member.revoking_shards.iter().map(|row| row.shard_index).collect();
        revoking.extend(member.ownership().iter().filter(|shard| !member.target_shards.contains(*shard)));
        // Include revoked shards that the member still reports as owned.
        let mut assigned = member.assigned_shards.minus(&member.unconfirmed_shards);
        assigned.extend(member.current_shards.iter());
        let is_live = member.state.is_live();
        // The API reports a clean shutdown as EXPIRED, which reads as a crash.
        let has_left = !is_live && member.termination == Some(Termination::Left);
        table.row([
            field(&member.member_id),
            if has_left { state("LEFT") } else { state(&wire_name(member.state)) },
            plain(member.member_epoch),
            plain(ranges(&assigned)),
            plain(ranges(&member.pending_shards)),
            plain(if is_live { ranges(&revoking) } else { NONE.to_owned() }),
            plain(if is_live { duration(member.lease_remaining_ms) } else { NONE.to_owned() }),
            plain(ago(member.last_heartbeat_at, members.read_at)),
            or_none(member.member_name.as_ref()),
        ]);
    }
    table.print()?;
    for member in members.live().filter(|member| member.idle) {
        let id = &member.member_id;
        let shards = member.unconfirmed_shards.describe();
        print_warnings(screen, [format!("member {id:?} has not started reading {shards}: see rsc explain")])?;
    }
    let delays_expiry = |end: &Timestamp| members.live().any(|member| member.member_lease_expires_at < *end);
    print_grace_period(screen, members.expiry_suspended_until.filter(delays_expiry), members.read_at)
}

fn print_grace_period(screen: &Screen, end: Option<Timestamp>, now: Timestamp) -> CommandResult {
    let Some(end) = end else { return Ok(()) };
    screen.print(&format!(
        "expiry grace period: this coordinator resumes expiring and fencing members {}",
        due(end, now)
    ))
}

pub(crate) async fn assignments(client: &Client, screen: &Screen, key: &GroupArguments) -> CommandResult {
    let response = client.get(&monitoring_path(&key.stream, &key.group, &["assignments"]), &[]).await?;
    if screen.is_json() {
        return screen.json(&response.text);
    }
    let assignments: Assignments = response.value;
    let now = assignments.read_at;
    screen.print(&format!(
        "{}, group epoch {}, assignment epoch {}",
        wire_name(assignments.state),
        assignments.group_epoch,
        assignments.assignment_epoch
    ))?;
    let names = ["SHARD", "TARGET", "OWNER", "STATE", "WAITS FOR", "IN FLIGHT", "TIME LEFT"];
    let mut table = TableBuilder::new(screen, &names)
        .abbreviated(&["TARGET", "OWNER"])
        .wrappable(&[("WAITS FOR", 14)])
        .optional(&["TIME LEFT", "IN FLIGHT", "WAITS FOR"])
        .required_if_filled(&["TIME LEFT", "IN FLIGHT", "WAITS FOR"]);
    for shard in &assignments.shards {
        table.row([
            plain(shard.shard_index),
            or_none(shard.target_member_id.as_ref()),
            or_none(shard.holder_member_id.as_ref()),
            state(&wire_name(shard.state)),
            or_none(waits_for(shard)),
            if shard.state == ShardState::Draining { or_unknown(shard.in_flight) } else { plain(NONE) },
            or_none(shard.until.map(|until| duration(until.since(now).max(0)))),
        ]);
    }
    table.print()?;
    if assignments.revoke_progress.iter().any(|shard| shard.until.is_some()) {
        print_grace_period(screen, assignments.expiry_suspended_until, now)?;
    }
    print_blocked(screen, assignments.blocked.as_deref())?;
    print_warnings(screen, assignments.warnings().map(|row| &row.message))?;
    for violation in &assignments.invariant_violations {
        screen
            .print(&escaped(&format!("invariant violated: {}: {}", violation.invariant, violation.detail)))?;
    }
    Ok(())
}

/// Returns the value of the WAITS FOR column, or `None` if the shard is not waiting.
fn waits_for(shard: &ShardRow) -> Option<String> {
    Some(match shard.reason? {
        Reason::NoMember => "a member".to_owned(),
        Reason::Paused => "resume".to_owned(),
        Reason::Seek => "seek".to_owned(),
        Reason::Draining => "release".to_owned(),
        Reason::Hold => format!("shard hold for {}", shard.held_by.as_ref()?),
        Reason::Heartbeat => "heartbeat".to_owned(),
        Reason::NotConfirmed => "confirmation".to_owned(),
        other => wire_name(other),
    })
}

/// Looks up a member. The error includes warnings, because a process can outlive its membership.
pub(crate) fn find_member<'a>(
    members: &'a Members,
    assignments: &Assignments,
    id: &str,
) -> CommandResult<&'a MemberRow> {
    members.members.iter().find(|member| member.member_id == id).ok_or_else(|| {
        let stream = &members.stream_prefix;
        let group = &members.consumer_group;
        let see = shell_command("members", &[stream, group], "");
        let warnings = warning_suffix(assignments, id);
        let message = format!("group {stream}/{group} has no member {id:?}: see {see}{warnings}");
        api_error(ErrorCode::NotFound, &escaped(&message))
    })
}

/// Returns the warnings about a member, each prefixed with "; ".
fn warning_suffix(assignments: &Assignments, id: &str) -> String {
    assignments.warnings().filter(|row| row.is_about(id)).map(|row| format!("; {}", row.message)).collect()
}
