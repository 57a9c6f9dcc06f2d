//! The shards in `rsc describe`.

use std::collections::BTreeMap;

use rsc_protocol::diagnostics::{Assignments, ShardRow, ShardState};
use rsc_protocol::problems::{Problem, ProblemKind};
use rsc_protocol::{ShardSet, Timestamp};

use super::members::abbreviated;
use super::{MAX_ROWS, print_omitted};
use crate::admin::error::CommandResult;
use crate::admin::output::format::{
    Field, NONE, Tone, duration, or_none, or_unknown, plain, toned, wire_name,
};
use crate::admin::output::screen::Screen;
use crate::admin::output::table::TableBuilder;

/// Shards that have the same state and wait for the same thing.
struct SimilarShards {
    shards: ShardSet,
    state: ShardState,
    /// The latest time at which the wait ends for all of them.
    until: Option<Timestamp>,
}

pub(super) fn print(screen: &Screen, assignments: &Assignments, shows_all: bool) -> CommandResult {
    if shows_all {
        return print_in_full(screen, assignments, &assignments.shards);
    }
    let mut by_wait: BTreeMap<Option<String>, SimilarShards> = BTreeMap::new();
    for shard in &assignments.shards {
        let similar = by_wait
            .entry(describe_wait(shard, &assignments.problems))
            .or_insert_with(|| SimilarShards { shards: ShardSet::new(), state: shard.state, until: None });
        similar.shards.insert(shard.shard_index);
        similar.until = similar.until.max(shard.until);
    }
    let mut rows = Vec::from_iter(by_wait);
    rows.sort_by_key(|(_, similar)| similar.shards.iter().next());
    // A stable sort, which moves the shards that wait for nothing to the end.
    rows.sort_by_key(|(wait, _)| wait.is_none());

    let mut table = TableBuilder::new(screen, &["SHARDS", "STATE", "WAITS FOR"]).wrappable(&["WAITS FOR"]);
    for (wait, similar) in rows.iter().take(MAX_ROWS) {
        let limit = time_left(similar.until, assignments).map(|left| format!(", at most {left}"));
        let wait = wait.as_ref().map(|wait| format!("{wait}{}", limit.unwrap_or_default()));
        table.row([plain(abbreviated(&similar.shards)), shard_state_field(similar.state), or_none(wait)]);
    }
    table.print()?;
    let omitted = rows.iter().skip(MAX_ROWS).map(|(_, similar)| similar.shards.len());
    print_omitted(screen, omitted.sum(), "shard")
}

/// Prints one row for each of `shards`, with all columns.
pub(super) fn print_in_full<'s>(
    screen: &Screen,
    assignments: &Assignments,
    shards: impl IntoIterator<Item = &'s ShardRow>,
) -> CommandResult {
    let names = ["SHARD", "TARGET", "OWNER", "STATE", "WAITS FOR", "IN FLIGHT", "TIME LEFT"];
    let mut table = TableBuilder::new(screen, &names).wrappable(&["WAITS FOR"]);
    for shard in shards {
        table.row([
            plain(shard.shard_index),
            or_none(shard.target_member_id.as_ref()),
            or_none(shard.holder_member_id.as_ref()),
            shard_state_field(shard.state),
            or_none(waits_for(shard, &assignments.problems)),
            if shard.state == ShardState::Draining { or_unknown(shard.in_flight) } else { plain(NONE) },
            or_none(time_left(shard.until, assignments)),
        ]);
    }
    table.print()
}

fn time_left(until: Option<Timestamp>, assignments: &Assignments) -> Option<String> {
    until.map(|until| duration(until.since(assignments.read_at).max(0)))
}

/// Like [`waits_for`], but names the member that has to act.
fn describe_wait(shard: &ShardRow, problems: &[Problem]) -> Option<String> {
    let wait = waits_for(shard, problems)?;
    let member = match shard.state {
        ShardState::Draining if shard.held_by.is_none() => shard.holder_member_id.as_ref(),
        ShardState::Owned | ShardState::Pending => shard.target_member_id.as_ref(),
        _ => None,
    };
    Some(match member {
        Some(member) => format!("{wait} by {member}"),
        None => wait,
    })
}

/// Returns the value of the WAITS FOR column, or `None` if the shard is not waiting.
fn waits_for(shard: &ShardRow, problems: &[Problem]) -> Option<String> {
    let is_seek = |problem: &Problem| {
        problem.kind == ProblemKind::Seeking && problem.shards.contains(shard.shard_index)
    };
    Some(match shard.state {
        ShardState::Owned if shard.unconfirmed => "confirmation".to_owned(),
        ShardState::Owned | ShardState::Other(_) => return None,
        ShardState::Unowned => "a member".to_owned(),
        ShardState::Paused if problems.iter().any(is_seek) => "seek".to_owned(),
        ShardState::Paused => "resume".to_owned(),
        ShardState::Draining => match &shard.held_by {
            Some(member) => format!("long job of {member}"),
            None => "release".to_owned(),
        },
        ShardState::Held => format!("shard hold for {}", shard.held_by.as_ref()?),
        ShardState::Pending => "heartbeat".to_owned(),
    })
}

fn shard_state_field(state: ShardState) -> Field {
    let tone = match state {
        ShardState::Owned => Tone::Good,
        ShardState::Draining
        | ShardState::Held
        | ShardState::Pending
        | ShardState::Paused
        | ShardState::Other(_) => Tone::Waiting,
        ShardState::Unowned => Tone::Bad,
    };
    toned(wire_name(state), tone)
}
