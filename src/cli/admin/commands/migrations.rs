//! `rsc migrations`, and what migrations wait for, which other commands tell, too.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use rsc_core::ShardSet;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::resharding::{DrainRow, DrainWait, MigrationResponse, MigrationsResponse, UnreadGroup};
use rsc_protocol::{Timestamp, pluralize};
use serde_json::{Value, json};

use super::drains::{DrainSummary, ShardKeys, describe_reader};
use super::reads::{groups_of, monitoring_path};
use crate::cli::admin::api::client::Client;
use crate::cli::admin::api::failure::CommandError;
use crate::cli::admin::arguments::CommonArguments;
use crate::cli::admin::output::command::shell_command;
use crate::cli::admin::output::screen::{Screen, escaped, field, plain, ranges, state};

/// Migrations of a stream.
#[derive(Args, Clone, Debug)]
pub(crate) struct MigrationsArguments {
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
) -> Result<(), CommandError> {
    let stream = arguments.stream.as_str();
    let groups = match &arguments.group {
        Some(group) => vec![group.clone()],
        None => groups_of(client, stream).await?,
    };
    let mut responses = Vec::new();
    for group in &groups {
        let response = client.get(&monitoring_path(stream, group, &["migrations"]), &[]).await?;
        if screen.is_json() && arguments.group.is_some() {
            return screen.json(&response.text);
        }
        responses.push((group, response));
    }
    if screen.is_json() {
        let mut rows = Vec::new();
        for (group, response) in &responses {
            let mut row: Value = response.parse()?;
            row["consumerGroup"] = json!(group);
            rows.push(row);
        }
        return screen.json(&json!({"streamPrefix": stream, "groups": rows}).to_string());
    }
    let names =
        ["GROUP", "MIGRATION", "SHARDS", "STATE", "DRAINING", "RETIRED", "ASKED AT", "ASKED BY", "REASON"];
    let mut table = screen
        .table(&names)
        .wrappable(&[("DRAINING", 12), ("RETIRED", 12), ("REASON", 20)])
        .abbreviated(&["MIGRATION"])
        .optional(&["DRAINING", "REASON", "ASKED BY", "RETIRED", "ASKED AT"])
        .required_if_filled(&["DRAINING"]);
    let mut all = Vec::new();
    let mut related = Vec::new();
    for (group, response) in &responses {
        let list: MigrationsResponse = response.parse()?;
        for row in &list.migrations {
            table.row([
                field(group),
                field(&row.resharding_id),
                plain(format!("{} -> {}", row.from_shard_count, row.to_shard_count)),
                state(row.state.as_str()),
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
        return screen.print("there was no migration");
    }
    table.print()?;
    let warnings = warnings(client, all.iter().chain(&related)).await;
    warnings.iter().chain(&describe_blockers(&all, &related)).try_for_each(|note| screen.print(note))
}

/// Consumers that may hold running migrations up, a line each. Escaped. What cannot be read is left out.
pub(crate) async fn warnings(
    client: &Client,
    rows: impl IntoIterator<Item = &MigrationResponse>,
) -> Vec<String> {
    let mut lines = Vec::new();
    for row in rows.into_iter().filter(|row| !row.state.is_terminal() && !row.drain.is_empty()) {
        let (stream, name) = (&row.stream_prefix, &row.consumer_group);
        if let Ok(group) = client.fetch::<GroupResponse>(&monitoring_path(stream, name, &[])).await {
            lines.extend(group.warnings.iter().map(|it| escaped(&format!("warning: {stream}/{name}: {it}"))));
        }
    }
    lines
}

/// The running ones of one group's migrations, as the other groups record them that they wait for: who reads for those is told
/// nowhere else. What cannot be read is left out.
pub(crate) async fn fetch_related(client: &Client, rows: &[MigrationResponse]) -> Vec<MigrationResponse> {
    let mut found = Vec::new();
    for row in rows.iter().filter(|row| !row.state.is_terminal()) {
        let others =
            waits(row).filter(|(_, wait)| wait.coordinated && wait.consumer_group != row.consumer_group);
        let others: BTreeSet<&str> = others.map(|(_, wait)| wait.consumer_group.as_str()).collect();
        for group in others {
            let path = monitoring_path(&row.stream_prefix, group, &["migrations"]);
            let list: Option<MigrationsResponse> = client.fetch(&path).await.ok();
            let same = list.into_iter().flat_map(|list| list.migrations);
            found.extend(same.filter(|other| other.resharding_id == row.resharding_id));
        }
    }
    found
}

/// What migrations wait for, a line each: what they as a whole wait for, what has to be done about it, also `elsewhere`, in groups
/// that are not asked about, and for which shard, which consumer group, and why. Escaped. Every group's record tells of all consumer groups on a shard, and of its own reader alone: each
/// consumer group is told once, below its own group where that is there, and who reads for it is told there.
pub(crate) fn describe_blockers(rows: &[MigrationResponse], related: &[MigrationResponse]) -> Vec<String> {
    let running = || rows.iter().filter(|row| !row.state.is_terminal());
    let mut lines = Vec::new();
    for row in running().filter(|row| !row.waits_for.is_empty()) {
        let (id, group) = (&row.resharding_id, &row.consumer_group);
        lines.push(format!("{id} of group {group} waits: {}", row.waits_for));
    }
    lines.extend(Blockers::of(rows.iter().chain(related)).lines());
    let (mut reported, mut held) = (BTreeSet::new(), BTreeMap::<&str, ShardKeys<'_>>::new());
    let mut drains = DrainSummary::default();
    for row in running() {
        for shard in row.drain.iter().filter(|shard| awaits_release(row, shard)) {
            held.entry(shard.owner.as_deref().unwrap_or_default()).or_default().insert(shard);
        }
        for (shard, wait) in waits(row).filter(|(_, wait)| wait.consumer_group == row.consumer_group) {
            if reported.insert((shard.shard_index, &wait.consumer_group)) {
                drains.add(shard, wait, format!(", {},", describe_reader(shard)));
            }
        }
    }
    for (shard, wait) in running().flat_map(waits) {
        if reported.insert((shard.shard_index, &wait.consumer_group)) {
            drains.add(shard, wait, String::new());
        }
    }
    lines.extend(held.iter().map(|(owner, keys)| {
        let (are, them) = (keys.verb("is", "are"), keys.verb("it", "them"));
        format!("  {} {are} empty, and {owner:?} has yet to give {them} back", keys.named())
    }));
    lines.extend(drains.lines());
    lines.iter().map(|line| escaped(line)).collect()
}

/// What running migrations wait for that no coordinator brings about.
#[derive(Default)]
pub(crate) struct Blockers<'r> {
    /// Consumer groups that nobody reads for, each with a migration that waits for it, and the keys on which it has something left.
    without_consumers: BTreeMap<&'r str, (&'r MigrationResponse, ShardKeys<'r>)>,
    /// Members that read nothing of what is left, by consumer group, with their stream, the keys, and since when.
    stalled: BTreeMap<(&'r str, &'r str), Stalled<'r>>,
    /// Somebody has to read, and does as far as is known.
    has_active_readers: bool,
    /// Consumer groups that no coordinator knows, with the keys on which they have something left.
    unmanaged: BTreeMap<&'r str, ShardKeys<'r>>,
    /// Keys that hold no stream.
    wrong_type: ShardKeys<'r>,
}

/// What a member gets no further with.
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
                    // It is created again.
                } else if !wait.coordinated {
                    blockers.unmanaged.entry(group).or_default().insert(shard);
                } else if has_no_consumer && group == row.consumer_group {
                    blockers
                        .without_consumers
                        .entry(group)
                        .or_insert((row, ShardKeys::default()))
                        .1
                        .insert(shard);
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

    /// Whether the migrations come to their end, as far as that can be known.
    pub(crate) fn outlook(&self, has_warnings: bool) -> &'static str {
        if !(self.without_consumers.is_empty() && self.wrong_type.is_empty()) {
            "it does not go on by itself"
        } else if !self.stalled.is_empty() {
            "nothing has moved for long: look at who has to read what is left"
        } else if has_warnings {
            "it may not go on by itself: a consumer does not do as it is told"
        } else if !self.unmanaged.is_empty() {
            "it goes on if readers that no coordinator knows do"
        } else if self.has_active_readers {
            "it goes on as its consumers read what is left"
        } else {
            "it goes on by itself"
        }
    }

    /// Who has to do what, a line each.
    fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (group, (row, keys)) in &self.without_consumers {
            let can_roll_back = row.can_be_rolled_back && !row.state.is_rollback();
            let rollback = if can_roll_back { ", or take the change back:" } else { "" };
            lines.push(format!("  nobody reads for consumer group {group:?}: start a consumer{rollback}"));
            if can_roll_back {
                let names = [row.stream_prefix.as_str(), group, &row.resharding_id];
                lines.push(format!("  {}", shell_command("rollback", &names, "--reason TEXT")));
            }
            lines.push(format!(
                "  if nobody needs {group:?} any more, delete it, and then remove it with XGROUP DESTROY from {keys}:"
            ));
            let names = [row.stream_prefix.as_str(), group];
            lines.push(format!("  {}", shell_command("delete", &names, "--force --reason TEXT")));
        }
        for ((group, member), Stalled { stream, keys, since }) in &self.stalled {
            lines.push(format!(
                "  {member:?} has to read {keys} for consumer group {group:?}, and nothing has moved there since {since}: look at that consumer \
                 first. It may have a long record in hand, which comes again if it is evicted in the middle of it. Only if it is stuck, end its \
                 process and evict it:"
            ));
            let names = [*stream, *group, *member];
            lines.push(format!("  {}", shell_command("evict", &names, "--reason TEXT")));
        }
        for (group, keys) in &self.unmanaged {
            lines.push(format!(
                "  consumer group {group:?} may have readers of its own, which have to go on; if it has none, remove it with \
                 XGROUP DESTROY from {keys}"
            ));
        }
        if !self.wrong_type.is_empty() {
            let (keys, hold) = (&self.wrong_type, self.wrong_type.verb("holds", "hold"));
            lines.push(format!("  {keys} {hold} no stream: move what is there away"));
        }
        lines
    }
}

/// Why a change that is only planned would not come to its end, a sentence for each consumer group.
pub(crate) fn predicted_blockers(rows: &[UnreadGroup]) -> Vec<String> {
    let message = |row: &UnreadGroup| {
        let shards: ShardSet = row.shards.iter().map(|shard| shard.shard_index).collect();
        let at_least = if row.records_is_at_least { "at least " } else { "" };
        let (group, records) = (&row.consumer_group, pluralize(row.records, "record"));
        let left = format!("{at_least}{records} left in {}", shards.describe());
        match row.coordinated {
            true => format!(
                "it would not end by itself: nobody reads for consumer group {group:?}, which has {left}: start a consumer, or \
                 delete the group if nobody needs it, and then remove it from these shards with XGROUP DESTROY"
            ),
            false => format!(
                "it would end only after consumer group {group:?}, which no coordinator knows, has read the {left}; if it has no \
                 readers, remove it from these shards with XGROUP DESTROY"
            ),
        }
    };
    rows.iter().map(message).collect()
}

/// Whether a shard is proven empty and assigned to nobody, and still held.
pub(crate) fn awaits_release(row: &MigrationResponse, shard: &DrainRow) -> bool {
    shard.owner.is_some() && row.retired_shards.iter().any(|retired| retired.shard_index == shard.shard_index)
}

/// The member that has to read something for its group and gets no further, and since when.
fn stalled_reader<'r>(
    row: &MigrationResponse,
    shard: &'r DrainRow,
    wait: &DrainWait,
) -> Option<(&'r str, Timestamp)> {
    // Who has to give it back is waited for in another way; and only a group's own record tells who reads for it.
    let reader = shard.owner.as_deref().filter(|_| shard.next_owner.is_none())?;
    wait.still_since.filter(|_| wait.consumer_group == row.consumer_group).map(|since| (reader, since))
}

fn waits(row: &MigrationResponse) -> impl Iterator<Item = (&DrainRow, &DrainWait)> {
    let left = row.drain.iter().filter(|shard| !shard.empty);
    left.flat_map(|shard| shard.waits_for.iter().map(move |wait| (shard, wait)))
}
