//! `rsc migrations`, and the progress report that `scale` and `explain` share with it.
//!
//! A migration is the record that each group stores for one resize of its stream.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::resize::{DrainRow, DrainWait, MigrationResponse, MigrationsResponse, UnreadGroup};
use rsc_protocol::{ShardSet, Timestamp, pluralize};
use serde_json::{Value, json};

use super::drains::{DrainSummary, ShardKeys, describe_reader, past_time};
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::args::CommonArguments;
use crate::admin::error::CommandResult;
use crate::admin::output::format::{at_least, escaped, field, migration_state, plain, ranges, state};
use crate::admin::output::screen::Screen;
use crate::admin::output::shell::shell_command;
use crate::admin::output::table::TableBuilder;
use crate::process::time::{due, local_time};

/// Arguments of `rsc migrations`.
#[derive(Args, Clone, Debug)]
pub struct MigrationsArguments {
    /// The stream prefix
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
    let mut table = TableBuilder::new(screen, &names)
        .wrappable(&[("DRAINING", 12), ("RETIRED", 12), ("REASON", 20)])
        .abbreviated(&["MIGRATION"])
        .optional(&["DRAINING", "REASON", "REQUESTER", "RETIRED", "STARTED"])
        .required_if_filled(&["DRAINING"]);
    let mut all = Vec::new();
    let mut related = Vec::new();
    for (group, response) in responses {
        let list = response.value;
        for row in &list.migrations {
            table.row([
                field(group),
                field(&row.resharding_id),
                plain(describe_change(row)),
                state(migration_state(row)),
                plain(ranges(&row.draining_shards.iter().map(|shard| shard.shard_index).collect())),
                plain(ranges(&row.retired_shards.iter().map(|shard| shard.shard_index).collect())),
                plain(row.created_at),
                field(&row.requested_by),
                field(&row.reason),
            ]);
        }
        if arguments.group.is_some() {
            related = fetch_related(client, &list.migrations).await;
        }
        all.extend(list.migrations);
    }
    if table.is_empty() {
        return screen.print("no resizes");
    }
    table.print()?;
    let warnings = fetch_warnings(client, all.iter().chain(&related)).await;
    let blockers = describe_blockers(&all, &related, local_time());
    warnings.iter().chain(&blockers).try_for_each(|note| screen.print(note))
}

/// Returns `4 -> 6` for a resize, and otherwise the purpose of the migration.
pub(crate) fn describe_change(row: &MigrationResponse) -> String {
    let from = row.from_shard_count;
    let to = row.to_shard_count;
    row.kind.label(to).unwrap_or_else(|| format!("{from} -> {to}"))
}

/// Describes what a migration is waiting for, with the time left if it is known.
pub(crate) fn describe_migration_wait(row: &MigrationResponse, now: Timestamp) -> String {
    match row.waits_until.filter(|until| *until > now) {
        Some(until) => format!("{} ({})", row.waits_for, due(until, now)),
        None => row.waits_for.clone(),
    }
}

/// Fetches warnings about consumers that may block a resize, as escaped lines. Best effort.
pub(crate) async fn fetch_warnings(
    client: &Client,
    rows: impl IntoIterator<Item = &MigrationResponse>,
) -> Vec<String> {
    let mut lines = Vec::new();
    for row in rows.into_iter().filter(|row| !row.state.is_terminal() && !row.drain.is_empty()) {
        let stream = &row.stream_prefix;
        let name = &row.consumer_group;
        if let Ok(group) = client.fetch::<GroupResponse>(&monitoring_path(stream, name, &[])).await {
            for warning in &group.warnings {
                lines.push(escaped(&format!("warning: {stream}/{name}: {warning}")));
            }
        }
    }
    lines
}

/// Fetches the running migration from the other groups it is waiting for. Best effort.
///
/// Only a group's own migration status names the members that read its shards.
pub(crate) async fn fetch_related(client: &Client, rows: &[MigrationResponse]) -> Vec<MigrationResponse> {
    let mut found = Vec::new();
    for row in rows.iter().filter(|row| !row.state.is_terminal()) {
        let others =
            waits(row).filter(|(_, wait)| wait.coordinated && wait.consumer_group != row.consumer_group);
        let others: BTreeSet<&str> = others.map(|(_, wait)| wait.consumer_group.as_str()).collect();
        for group in others {
            let path = monitoring_path(&row.stream_prefix, group, &["migrations"]);
            let Ok(list) = client.fetch::<MigrationsResponse>(&path).await else { continue };
            found
                .extend(list.migrations.into_iter().filter(|other| other.resharding_id == row.resharding_id));
        }
    }
    found
}

/// Describes what running migrations are waiting for and how to unblock them, as escaped lines.
///
/// Each row lists the backlog of all consumer groups but only its own group's readers, so a backlog
/// is reported once, from the owning group's row if present. `related` only contributes advice.
pub(crate) fn describe_blockers(
    rows: &[MigrationResponse],
    related: &[MigrationResponse],
    now: Timestamp,
) -> Vec<String> {
    let running: Vec<&MigrationResponse> = rows.iter().filter(|row| !row.state.is_terminal()).collect();
    let mut lines = Vec::new();
    for row in running.iter().filter(|row| !row.waits_for.is_empty()) {
        let reason = describe_migration_wait(row, now);
        lines.push(format!("{} of group {} is waiting: {reason}", row.resharding_id, row.consumer_group));
    }
    lines.extend(Blockers::of(rows.iter().chain(related)).lines(now));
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

/// Obstacles to a resize that the coordinator cannot resolve itself.
#[derive(Default)]
pub(crate) struct Blockers<'r> {
    /// The backlogs that are paused, keyed by stream and consumer group.
    paused: BTreeMap<(&'r str, &'r str), ShardKeys<'r>>,
    /// Groups that have a backlog but no consumer.
    without_consumers: BTreeMap<&'r str, (&'r MigrationResponse, ShardKeys<'r>)>,
    /// Members that make no progress, keyed by consumer group and member id.
    stalled: BTreeMap<(&'r str, &'r str), Stalled<'r>>,
    /// Whether some backlog is being read normally.
    has_active_readers: bool,
    /// Redis consumer groups with a backlog that no coordinator manages.
    unmanaged: BTreeMap<&'r str, ShardKeys<'r>>,
    /// Shard keys that are not streams.
    wrong_type: ShardKeys<'r>,
}

struct Stalled<'r> {
    stream: &'r str,
    keys: ShardKeys<'r>,
    since: Timestamp,
}

impl<'r> Blockers<'r> {
    pub(crate) fn of(rows: impl IntoIterator<Item = &'r MigrationResponse>) -> Self {
        let mut blockers = Blockers::default();
        for row in rows.into_iter().filter(|row| !row.state.is_terminal()) {
            for (shard, wait) in waits(row) {
                let group = wait.consumer_group.as_str();
                let has_no_consumer = shard.owner.is_none() && shard.next_owner.is_none();
                if wait.reason == "WRONG_TYPE" {
                    blockers.wrong_type.insert(shard);
                } else if wait.reason == "GROUP_MISSING" {
                    // The coordinator recreates the consumer group.
                } else if !wait.coordinated {
                    blockers.unmanaged.entry(group).or_default().insert(shard);
                } else if wait.paused {
                    // A paused shard has no owner even if its group has members.
                    blockers.paused.entry((row.stream_prefix.as_str(), group)).or_default().insert(shard);
                } else if has_no_consumer && group == row.consumer_group {
                    let (_, keys) =
                        blockers.without_consumers.entry(group).or_insert((row, ShardKeys::default()));
                    keys.insert(shard);
                } else if let Some((owner, since)) = stalled_reader(row, shard, wait) {
                    let stream = row.stream_prefix.as_str();
                    let stalled = blockers.stalled.entry((group, owner)).or_insert_with(|| Stalled {
                        stream,
                        keys: ShardKeys::default(),
                        since,
                    });
                    stalled.keys.insert(shard);
                    stalled.since = stalled.since.max(since);
                } else {
                    blockers.has_active_readers = true;
                }
            }
        }
        blockers
    }

    /// Predicts whether the resize will complete without intervention.
    pub(crate) fn outlook(&self, has_warnings: bool) -> &'static str {
        if !(self.without_consumers.is_empty() && self.wrong_type.is_empty()) {
            "it needs operator action"
        } else if !self.paused.is_empty() {
            "it continues once the paused shards are resumed"
        } else if !self.stalled.is_empty() {
            "draining has stalled: check the consumers"
        } else if has_warnings {
            "a misbehaving consumer may be blocking it"
        } else if !self.unmanaged.is_empty() {
            "it depends on unmanaged consumer groups"
        } else if self.has_active_readers {
            "it will complete once consumers have read the backlog"
        } else {
            "it continues in the background"
        }
    }

    /// Returns a hint for each blocker.
    fn lines(&self, now: Timestamp) -> Vec<String> {
        let mut lines = Vec::new();
        for ((stream, group), keys) in &self.paused {
            lines.push(format!("  consumer group {group:?} is paused on {keys}; to continue, resume it:"));
            lines.push(format!("  {}", shell_command("resume", &[*stream, *group], "--reason TEXT")));
        }
        for (group, (row, keys)) in &self.without_consumers {
            let can_roll_back = row.can_be_rolled_back && !row.state.is_rollback();
            let rollback = if can_roll_back { ", or roll back:" } else { "" };
            lines.push(format!("  consumer group {group:?} has no consumers: start one{rollback}"));
            if can_roll_back {
                let names = [row.stream_prefix.as_str(), group, &row.resharding_id];
                lines.push(format!("  {}", shell_command("rollback", &names, "--reason TEXT")));
            }
            lines.push(format!(
                "  if {group:?} is no longer needed, delete it, which gives up its position and backlog \
                 on every shard, not only on {keys}:"
            ));
            let names = [row.stream_prefix.as_str(), group];
            lines
                .push(format!("  {}", shell_command("delete", &names, "--from-redis --force --reason TEXT")));
        }
        for ((group, member), Stalled { stream, keys, since }) in &self.stalled {
            lines.push(format!(
                "  {member:?} of consumer group {group:?} has made no progress on {keys} since \
                 {}. Check the consumer first: evicting it during a slow message causes \
                 redelivery. If it is stuck, stop its process and evict it:",
                past_time(*since, now)
            ));
            let names = [*stream, *group, *member];
            lines.push(format!("  {}", shell_command("evict", &names, "--reason TEXT")));
        }
        for (group, keys) in &self.unmanaged {
            lines.push(format!(
                "  consumer group {group:?} is unmanaged: let its consumers finish {keys}, or give up its \
                 position and backlog on every shard with rsc delete --from-redis. To keep the backlog of \
                 a group that was deleted, roll the resize back and create the group again"
            ));
        }
        if !self.wrong_type.is_empty() {
            let keys = &self.wrong_type;
            let have = self.wrong_type.verb("has", "have");
            lines.push(format!("  {keys} {have} the wrong type: move the data to another key"));
        }
        lines
    }
}

/// Describes each consumer group that would block a planned resize.
pub(crate) fn predicted_blockers(rows: &[UnreadGroup]) -> Vec<String> {
    rows.iter().map(describe_predicted_blocker).collect()
}

fn describe_predicted_blocker(row: &UnreadGroup) -> String {
    let group = &row.consumer_group;
    let shards: ShardSet = row.shards.iter().map(|shard| shard.shard_index).collect();
    let messages = pluralize(row.messages, "message");
    let backlog = format!("{}{messages} left in {}", at_least(row.messages_is_at_least), shards.describe());
    if row.coordinated {
        format!(
            "the resize would stall: consumer group {group:?} has no consumers and {backlog}; \
             start a consumer, or give up the group's position and backlog on every shard with \
             rsc delete --from-redis --force"
        )
    } else {
        format!(
            "the resize would wait for unmanaged consumer group {group:?} to read the \
             {backlog}; if it has no consumers, give up its position and backlog on every shard with \
             rsc delete --from-redis"
        )
    }
}

/// Returns whether a shard is fully drained but not yet released by its owner.
pub(crate) fn awaits_release(row: &MigrationResponse, shard: &DrainRow) -> bool {
    shard.owner.is_some() && row.retired_shards.iter().any(|retired| retired.shard_index == shard.shard_index)
}

/// Returns the shard's owner and the time of its last progress, if it has stalled.
fn stalled_reader<'r>(
    row: &MigrationResponse,
    shard: &'r DrainRow,
    wait: &DrainWait,
) -> Option<(&'r str, Timestamp)> {
    // A handoff is not a stall, and `owner` only applies to the row's own group.
    if shard.next_owner.is_some() || wait.consumer_group != row.consumer_group {
        return None;
    }
    shard.owner.as_deref().zip(wait.stalled_since)
}

/// Returns each removed shard that is not empty, once for every consumer group that it waits for.
fn waits(row: &MigrationResponse) -> impl Iterator<Item = (&DrainRow, &DrainWait)> {
    let backlog = row.drain.iter().filter(|shard| !shard.empty);
    backlog.flat_map(|shard| shard.waits_for.iter().map(move |wait| (shard, wait)))
}
