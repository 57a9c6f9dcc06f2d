//! `rsc groups`, `group`, `members`, `assignments`.

use clap::Args;
use rsc_protocol::admin::{GroupResponse, GroupState, MemberState};
use rsc_protocol::diagnostics::{Assignments, MemberRow, Members, ShardRow, ShardState, Termination};
use rsc_protocol::problems::{Problem, ProblemKind};
use rsc_protocol::resize::{MigrationResponse, MigrationsResponse};
use rsc_protocol::{ErrorCode, MetadataVersion, ShardSet, Timestamp};

use super::controls::format_millis;
use super::lag::{backlog_fields, rate, sample_age};
use super::migrations::{describe_change, describe_migration_wait};
use super::problems;
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::args::{CommonArguments, GroupArguments};
use crate::admin::error::{CommandError, CommandResult, api_error};
use crate::admin::output::format::{
    Field, NONE, Tone, UNKNOWN, duration, escaped, field, migration_state, or_none, or_unknown, plain,
    ranges, toned, wire_name,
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

pub(crate) async fn groups(client: &Client, screen: &Screen, _: &GroupsArguments) -> CommandResult {
    let list = client.groups(None).await?;
    if screen.is_json() {
        let json = serde_json::to_string(&list).map_err(|error| CommandError::failed(error.to_string()))?;
        return screen.json(&json);
    }
    let mut table = TableBuilder::new(
        screen,
        &["STREAM", "GROUP", "STATUS", "SHARDS", "MEMBERS", "LAG", "ACK/S", "RESIZE"],
    );
    for group in &list.groups {
        let has_metadata = has_metadata(group);
        let [lag, ..] = backlog_fields(group.flow.as_ref().and_then(|flow| flow.total));
        table.row([
            field(&group.stream_prefix),
            field(&group.consumer_group),
            problems::status(&group.problems),
            or_unknown(has_metadata.then_some(group.shard_count)),
            or_unknown(has_metadata.then_some(group.live_members)),
            lag,
            rate(group.flow.as_ref().and_then(|flow| flow.ack_rate)),
            if group.active_migration.is_some() { toned("running", Tone::Waiting) } else { plain(NONE) },
        ]);
    }
    if table.is_empty() {
        screen.print("no groups; create one with rsc create STREAM")?;
    } else {
        table.print()?;
    }
    for group in &list.groups {
        let lines = problems::describe_named(&group.stream_prefix, &group.consumer_group, &group.problems);
        problems::print(screen, &lines)?;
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
    let mut table = TableBuilder::new(screen, &["GROUP", &title]).wrappable(&[&title]);
    table.row([plain("status"), problems::status(&group.problems)]);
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

/// Prints a group's problems and what its resize is waiting for.
fn print_group_notes(
    screen: &Screen,
    group: &GroupResponse,
    assignments: &Assignments,
    running: Option<&MigrationResponse>,
) -> CommandResult {
    problems::print(screen, &problems::describe(&group.problems))?;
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
    problems::print(screen, &problems::describe(&members.problems))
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
        "WILL",
        "LAST HEARTBEAT",
        "NAME",
    ];
    let mut table = TableBuilder::new(screen, &names).shard_ranges(&["ASSIGNED", "PENDING", "REVOKING"]);
    let mut rows: Vec<_> = members.members.iter().collect();
    rows.sort_by_key(|member| !member.state.is_live());
    for member in rows {
        let mut revoking: ShardSet = member.revoking_shards.iter().map(|row| row.shard_index).collect();
        revoking.extend(member.ownership().iter().filter(|shard| !member.target_shards.contains(*shard)));
        // Include revoked shards that the member still reports as owned.
        let mut assigned = member.assigned_shards.minus(&member.unconfirmed_shards);
        assigned.extend(member.current_shards.iter());
        let is_live = member.state.is_live();
        let will = if member.has_will { "yes" } else { "no" };
        table.row([
            field(&member.member_id),
            member_state_field(member),
            plain(member.member_epoch),
            plain(ranges(&assigned)),
            plain(ranges(&member.pending_shards)),
            plain(if is_live { ranges(&revoking) } else { NONE.to_owned() }),
            plain(if is_live { duration(member.lease_remaining_ms) } else { NONE.to_owned() }),
            plain(if is_live { will } else { NONE }),
            plain(ago(member.last_heartbeat_at, members.read_at)),
            or_none(member.member_name.as_ref()),
        ]);
    }
    table.print()?;
    let delays_expiry = |end: &Timestamp| members.live().any(|member| member.member_lease_expires_at < *end);
    print_grace_period(screen, members.expiry_suspended_until.filter(delays_expiry), members.read_at)
}

fn member_state_field(member: &MemberRow) -> Field {
    // The API reports a clean shutdown as EXPIRED, which reads as a crash.
    if !member.state.is_live() && member.termination == Some(Termination::Left) {
        return toned("LEFT", Tone::Dim);
    }
    let tone = match member.state {
        MemberState::Active => Tone::Good,
        MemberState::Starting | MemberState::Leaving => Tone::Waiting,
        MemberState::Expired => Tone::Dim,
        MemberState::Fenced => Tone::Bad,
    };
    toned(wire_name(member.state), tone)
}

fn shard_state_field(state: ShardState) -> Field {
    let tone = match state {
        ShardState::Owned => Tone::Good,
        ShardState::Draining | ShardState::Held | ShardState::Pending | ShardState::Paused => Tone::Waiting,
        ShardState::Unowned => Tone::Bad,
    };
    toned(wire_name(state), tone)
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
    let mut table = TableBuilder::new(screen, &names).wrappable(&["WAITS FOR"]);
    for shard in &assignments.shards {
        table.row([
            plain(shard.shard_index),
            or_none(shard.target_member_id.as_ref()),
            or_none(shard.holder_member_id.as_ref()),
            shard_state_field(shard.state),
            or_none(waits_for(shard, &assignments.problems)),
            if shard.state == ShardState::Draining { or_unknown(shard.in_flight) } else { plain(NONE) },
            or_none(shard.until.map(|until| duration(until.since(now).max(0)))),
        ]);
    }
    table.print()?;
    if assignments.revoke_progress.iter().any(|shard| shard.until.is_some()) {
        print_grace_period(screen, assignments.expiry_suspended_until, now)?;
    }
    problems::print(screen, &problems::describe(&assignments.problems))?;
    for violation in &assignments.invariant_violations {
        screen
            .print(&escaped(&format!("invariant violated: {}: {}", violation.invariant, violation.detail)))?;
    }
    Ok(())
}

/// Returns the value of the WAITS FOR column, or `None` if the shard is not waiting.
fn waits_for(shard: &ShardRow, problems: &[Problem]) -> Option<String> {
    let is_seek = |problem: &Problem| {
        problem.kind == ProblemKind::Seeking && problem.shards.contains(shard.shard_index)
    };
    Some(match shard.state {
        ShardState::Owned if shard.unconfirmed => "confirmation".to_owned(),
        ShardState::Owned => return None,
        ShardState::Unowned => "a member".to_owned(),
        ShardState::Paused if problems.iter().any(is_seek) => "seek".to_owned(),
        ShardState::Paused => "resume".to_owned(),
        ShardState::Draining => match &shard.held_by {
            Some(member) => format!("retained job of {member}"),
            None => "release".to_owned(),
        },
        ShardState::Held => format!("shard hold for {}", shard.held_by.as_ref()?),
        ShardState::Pending => "heartbeat".to_owned(),
    })
}

/// Looks up a member. The error includes its problems, because a process can outlive its membership.
pub(crate) fn find_member<'a>(members: &'a Members, id: &str) -> CommandResult<&'a MemberRow> {
    members.members.iter().find(|member| member.member_id == id).ok_or_else(|| {
        let stream = &members.stream_prefix;
        let group = &members.consumer_group;
        let see = shell_command("members", &[stream, group], "");
        let mut lines = vec![escaped(&format!("group {stream}/{group} has no member {id:?}: see {see}"))];
        lines.extend(problems::describe(members.problems.iter().filter(|problem| problem.is_about(id))));
        api_error(ErrorCode::NotFound, &lines.join("\n"))
    })
}
