//! Summarises the backlog of removed shards, merging similar shards into one line.

use std::collections::BTreeMap;

use rsc_protocol::resize::{BlockReason, DrainRow, DrainWait};
use rsc_protocol::time::ago;
use rsc_protocol::{ShardSet, Timestamp};

use crate::admin::output::format::at_least;

/// Redis stream keys by shard index.
#[derive(Default)]
pub(crate) struct ShardKeys<'r>(BTreeMap<u32, &'r str>);

impl<'r> ShardKeys<'r> {
    pub(crate) fn insert(&mut self, shard: &'r DrainRow) {
        self.0.insert(shard.shard_index, &shard.stream_key);
    }

    /// Selects the singular (`one`) or plural (`many`) form by shard count.
    pub(crate) fn verb(&self, one: &'static str, many: &'static str) -> &'static str {
        if self.0.len() == 1 { one } else { many }
    }

    /// Formats the shards as `shard 2 (orders:2)` or `shards 2-9 (orders:2 to orders:9)`.
    pub(crate) fn named(&self) -> String {
        let shards: ShardSet = self.0.keys().copied().collect();
        let first = self.0.values().next().copied().unwrap_or_default();
        let has_gaps = shards.iter().zip(shards.iter().skip(1)).any(|(shard, next)| next - shard > 1);
        let keys = match self.0.values().next_back() {
            Some(last) if has_gaps && self.0.len() == 2 => format!("{first} and {last}"),
            Some(_) if has_gaps => format!("{first} and others"),
            Some(last) if self.0.len() > 1 => format!("{first} to {last}"),
            _ => first.to_owned(),
        };
        format!("{} ({keys})", shards.describe())
    }
}

/// Backlog totals, in insertion order.
#[derive(Default)]
pub(crate) struct DrainSummary<'r> {
    lines: Vec<DrainLine<'r>>,
}

/// The backlog of one consumer group on a set of similar shards.
struct DrainLine<'r> {
    keys: ShardKeys<'r>,
    reader: String,
    since: Option<Timestamp>,
    /// The message counts are totals over all shards in `keys`.
    wait: DrainWait,
}

impl<'r> DrainSummary<'r> {
    /// Adds one consumer group's backlog on `shard`. `reader` is printed after the shard names.
    pub(crate) fn add(&mut self, shard: &'r DrainRow, wait: &'r DrainWait, reader: String) {
        let is_similar = |line: &DrainLine<'_>| {
            line.wait.consumer_group == wait.consumer_group
                && line.wait.reason == wait.reason
                && line.since == shard.since
                && line.reader == reader
        };
        match self.lines.iter_mut().find(|line| is_similar(line)) {
            Some(DrainLine { keys, wait: sum, .. }) => {
                keys.insert(shard);
                sum.undelivered = sum.undelivered.saturating_add(wait.undelivered);
                sum.undelivered_is_at_least |= wait.undelivered_is_at_least;
                sum.pending = sum.pending.saturating_add(wait.pending);
                sum.pending_is_at_most |= wait.pending_is_at_most;
            }
            None => {
                let mut keys = ShardKeys::default();
                keys.insert(shard);
                self.lines.push(DrainLine { keys, reader, since: shard.since, wait: wait.clone() });
            }
        }
    }

    pub(crate) fn lines(&self, now: Timestamp) -> Vec<String> {
        self.lines.iter().map(|line| describe_line(line, now)).collect()
    }
}

/// Formats a time as `2026-12-01T12:00:00.000Z (5s ago)`.
fn past_time(at: Timestamp, now: Timestamp) -> String {
    format!("{at} ({})", ago(at, now))
}

fn describe_line(DrainLine { keys, reader, since, wait }: &DrainLine<'_>, now: Timestamp) -> String {
    // Draining starts only once producers can no longer write to the shard.
    let drains = match *since {
        Some(since) => {
            format!("{} since {}", keys.verb("is draining", "are draining"), past_time(since, now))
        }
        None => format!("{} waiting to drain", keys.verb("is", "are")),
    };
    format!("  {}{reader} {drains}: {}", keys.named(), describe_drain_backlog(wait, keys))
}

pub(crate) fn describe_reader(shard: &DrainRow) -> String {
    match (&shard.owner, &shard.next_owner) {
        (Some(owner), None) => format!("read by {owner:?}"),
        (Some(owner), Some(next)) => {
            format!("moving from {owner:?} to {next:?}")
        }
        (None, Some(next)) => format!("about to be granted to {next:?}"),
        (None, None) => "with no owner".to_owned(),
    }
}

fn describe_drain_backlog(wait: &DrainWait, keys: &ShardKeys<'_>) -> String {
    let unmanaged = if wait.coordinated { "" } else { " (unmanaged)" };
    let group = format!("consumer group {:?}{unmanaged}", wait.consumer_group);
    let at_least = at_least(wait.undelivered_is_at_least);
    let at_most = if wait.pending_is_at_most { "at most " } else { "" };
    match wait.reason {
        BlockReason::GroupMissing => format!("{group} is missing and will be recreated"),
        BlockReason::WrongType => format!("the {} the wrong type", keys.verb("key has", "keys have")),
        BlockReason::Undelivered | BlockReason::Pending | BlockReason::PendingUndecided => format!(
            "{group} has {at_least}{} undelivered and {at_most}{} pending messages ({})",
            wait.undelivered,
            wait.pending,
            wait.reason.as_str()
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn merges_similar_shards() {
        let row = |shard: u32, pending: u64| -> DrainRow {
            let wait = json!({"consumerGroup": "g", "coordinated": true, "reason": "PENDING", "undelivered": 0,
                "undeliveredIsAtLeast": false, "pending": pending, "pendingIsAtMost": false, "pendingDeleted": 0});
            let row = json!({"shardIndex": shard, "streamKey": format!("sc:{shard}"), "empty": false, "exists": true,
                "owner": "stuck", "since": "2026-12-01T12:00:00.000Z", "waitsFor": [wait]});
            serde_json::from_value(row).unwrap()
        };
        let rows: Vec<DrainRow> = (10..200).filter(|shard| *shard != 21).map(|shard| row(shard, 2)).collect();
        let render = |rows: &[DrainRow]| {
            let mut drains = DrainSummary::default();
            for row in rows {
                drains.add(row, &row.waits_for[0], format!(", {},", describe_reader(row)));
            }
            drains.lines(rows[0].since.unwrap().plus(5_000))
        };
        assert_eq!(
            render(&rows),
            ["  shards 10-20, 22-199 (sc:10 and others), read by \"stuck\", are draining since \
                 2026-12-01T12:00:00.000Z (5s ago): consumer group \"g\" has 0 undelivered and 378 \
                 pending messages (PENDING)"]
        );
        let [first, .., mut last] = [row(2, 1), row(3, 1), row(10, 1)];
        last.owner = Some("other".to_owned());
        let render = render(&[first, last]);
        assert!(
            render[0].starts_with("  shard 2 (sc:2), read by \"stuck\", is draining since"),
            "{render:?}"
        );
        assert!(
            render[1].starts_with("  shard 10 (sc:10), read by \"other\", is draining since"),
            "{render:?}"
        );
    }
}
