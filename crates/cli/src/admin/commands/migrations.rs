//! `rsc migrations`, and the progress report that `scale` and `describe` share with it.
//!
//! A migration is the record that each group stores for one resize of its stream.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use rsc_process::time::local_time;
use rsc_protocol::Timestamp;
use rsc_protocol::resize::{DrainRow, DrainWait, MigrationResponse, MigrationState, MigrationsResponse};
use rsc_protocol::time::due;
use serde_json::{Value, json};

use super::drains::{DrainSummary, ShardKeys, describe_reader};
use super::problems;
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::args::CommonArguments;
use crate::admin::error::CommandResult;
use crate::admin::output::format::{
    Field, Tone, escaped, field, migration_state, or_none, plain, ranges, toned,
};
use crate::admin::output::screen::Screen;
use crate::admin::output::table::TableBuilder;

/// Arguments of `rsc migrations`.
#[derive(Args, Clone, Debug)]
pub struct MigrationsArguments {
    /// The stream, or STREAM/GROUP
    #[arg(value_name = "STREAM")]
    stream: String,
    /// The consumer group [default: all groups of the stream]
    #[arg(value_name = "GROUP")]
    group: Option<String>,
    #[command(flatten)]
    pub(crate) common: CommonArguments,
}

pub(crate) async fn migrations(
    client: &Client,
    screen: &Screen,
    arguments: &MigrationsArguments,
) -> CommandResult {
    let stream = arguments.stream.as_str();
    let groups = match &arguments.group {
        Some(group) => vec![group.clone()],
        None => client.group_names(stream).await?,
    };
    let mut responses = Vec::new();
    for group in &groups {
        let path = monitoring_path(stream, group, &["migrations"]);
        let response = client.get::<MigrationsResponse>(&path, &[]).await?;
        if screen.is_json() && arguments.group.is_some() {
            return screen.json(&response.text);
        }
        responses.push((group, response));
    }
    if screen.is_json() {
        let mut rows = Vec::new();
        for (group, response) in &responses {
            // Start from the text, which keeps fields that this version does not know.
            let mut row: Value = serde_json::from_str(&response.text).unwrap_or_default();
            row["consumerGroup"] = json!(group);
            rows.push(row);
        }
        return screen.json(&json!({"streamPrefix": stream, "groups": rows}).to_string());
    }
    let names =
        ["GROUP", "MIGRATION", "SHARDS", "STATE", "DRAINING", "RETIRED", "STARTED", "REQUESTER", "REASON"];
    let mut table =
        TableBuilder::new(screen, &names).wrappable(&["REASON"]).shard_ranges(&["DRAINING", "RETIRED"]);
    let mut all = Vec::new();
    for (group, response) in responses {
        let list = response.value;
        for row in &list.migrations {
            table.row([
                field(group),
                field(&row.resharding_id),
                plain(describe_change(row)),
                state_field(row),
                plain(ranges(&row.draining_shards.iter().map(|shard| shard.shard_index).collect())),
                plain(ranges(&row.retired_shards.iter().map(|shard| shard.shard_index).collect())),
                plain(row.created_at),
                field(&row.requested_by),
                or_none(Some(&row.reason).filter(|reason| !reason.is_empty())),
            ]);
        }
        all.extend(list.migrations);
    }
    if table.is_empty() {
        return screen.print("no resizes");
    }
    table.print()?;
    let mut lines = describe_progress(&all, local_time());
    if all.iter().any(|row| !row.state.is_terminal()) {
        lines.extend(problems::describe_groups(&problems::fetch_for_resize(client, stream).await));
    }
    problems::print(screen, &lines)
}

fn state_field(migration: &MigrationResponse) -> Field {
    let tone = match migration.state {
        MigrationState::Active => Tone::Good,
        MigrationState::Deprecated | MigrationState::RolledBack => Tone::Dim,
        MigrationState::Preparing | MigrationState::Draining | MigrationState::RollingBack => Tone::Waiting,
    };
    toned(migration_state(migration), tone)
}

/// Returns `4 -> 6` for a resize, and otherwise the purpose of the migration.
pub(crate) fn describe_change(row: &MigrationResponse) -> String {
    let from = row.from_shard_count;
    let to = row.to_shard_count;
    row.kind.label(to).unwrap_or_else(|| format!("{from} -> {to}"))
}

/// Describes what a migration is waiting for, with the time left if it is known.
fn describe_migration_wait(row: &MigrationResponse, now: Timestamp) -> String {
    match row.waits_until.filter(|until| *until > now) {
        Some(until) => format!("{} ({})", row.waits_for, due(until, now)),
        None => row.waits_for.clone(),
    }
}

/// Describes what running migrations are waiting for, as escaped lines.
///
/// Each row lists the backlog of all consumer groups but only its own group's readers, so a backlog
/// is reported once, from the owning group's row if present.
pub(crate) fn describe_progress(rows: &[MigrationResponse], now: Timestamp) -> Vec<String> {
    let running: Vec<&MigrationResponse> = rows.iter().filter(|row| !row.state.is_terminal()).collect();
    let mut lines = Vec::new();
    for row in running.iter().filter(|row| !row.waits_for.is_empty()) {
        let reason = describe_migration_wait(row, now);
        lines.push(format!("{} of group {} is waiting: {reason}", row.resharding_id, row.consumer_group));
    }
    lines.extend(describe_unreleased_shards(&running));
    lines.extend(summarise_backlogs(&running).lines(now));
    lines.iter().map(|line| escaped(line)).collect()
}

/// Returns a line for each member that still owns shards that are fully drained.
fn describe_unreleased_shards(running: &[&MigrationResponse]) -> Vec<String> {
    let mut by_owner = BTreeMap::<&str, ShardKeys<'_>>::new();
    for row in running {
        for shard in row.drain.iter().filter(|shard| awaits_release(row, shard)) {
            by_owner.entry(shard.owner.as_deref().unwrap_or_default()).or_default().insert(shard);
        }
    }
    let mut lines = Vec::new();
    for (owner, keys) in by_owner {
        let are = keys.verb("is", "are");
        let them = keys.verb("it", "them");
        lines.push(format!("  {} {are} empty, but {owner:?} has not released {them}", keys.named()));
    }
    lines
}

/// Collects each consumer group's backlog on each removed shard once.
fn summarise_backlogs<'r>(running: &[&'r MigrationResponse]) -> DrainSummary<'r> {
    let mut summary = DrainSummary::default();
    let mut reported = BTreeSet::new();
    // A group's own row goes first, because only that row names the member that reads the shard.
    for row in running {
        for (shard, wait) in waits(row).filter(|(_, wait)| wait.consumer_group == row.consumer_group) {
            if reported.insert((shard.shard_index, &wait.consumer_group)) {
                summary.add(shard, wait, format!(", {},", describe_reader(shard)));
            }
        }
    }
    for (shard, wait) in running.iter().flat_map(|row| waits(row)) {
        if reported.insert((shard.shard_index, &wait.consumer_group)) {
            summary.add(shard, wait, String::new());
        }
    }
    summary
}

/// Returns whether a shard is fully drained but not yet released by its owner.
pub(crate) fn awaits_release(row: &MigrationResponse, shard: &DrainRow) -> bool {
    shard.owner.is_some() && row.retired_shards.iter().any(|retired| retired.shard_index == shard.shard_index)
}

/// Returns each removed shard that is not empty, once for every consumer group that it waits for.
fn waits(row: &MigrationResponse) -> impl Iterator<Item = (&DrainRow, &DrainWait)> {
    let backlog = row.drain.iter().filter(|shard| !shard.empty);
    backlog.flat_map(|shard| shard.waits_for.iter().map(move |wait| (shard, wait)))
}
