//! What removed shards wait for, in lines; of many of which the same is to be said, one.

use std::collections::BTreeMap;
use std::fmt;

use rsc_core::ShardSet;
use rsc_protocol::Timestamp;
use rsc_protocol::resharding::{DrainRow, DrainWait};

/// Shards of one stream with their keys.
#[derive(Default)]
pub(crate) struct ShardKeys<'r>(BTreeMap<u32, &'r str>);

impl<'r> ShardKeys<'r> {
    pub(crate) fn insert(&mut self, shard: &'r DrainRow) {
        self.0.insert(shard.shard_index, &shard.stream_key);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `one` for one shard, else `many`.
    pub(crate) fn verb(&self, one: &'static str, many: &'static str) -> &'static str {
        if self.0.len() == 1 { one } else { many }
    }

    /// `shard 2 (orders:2)`, `shards 2-9 (orders:2 to orders:9)`.
    pub(crate) fn named(&self) -> String {
        let shards: ShardSet = self.0.keys().copied().collect();
        let first = self.0.values().next().copied().unwrap_or_default();
        let last = self.0.values().next_back().filter(|_| self.0.len() > 1);
        let last = last.map(|last| format!(" to {last}")).unwrap_or_default();
        format!("{} ({first}{last})", shards.describe())
    }
}

/// `orders:2`, `shards 2-9 (orders:2 to orders:9)`.
impl fmt::Display for ShardKeys<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.values().next() {
            Some(key) if self.0.len() == 1 => formatter.write_str(key),
            _ => formatter.write_str(&self.named()),
        }
    }
}

/// Lines about what consumer groups have left in shards, in the order in which they were first told of.
#[derive(Default)]
pub(crate) struct DrainSummary<'r> {
    lines: Vec<(ShardKeys<'r>, DrainWait)>,
    /// Where the line is that says the same.
    positions: BTreeMap<LineKey<'r>, usize>,
}

/// What has to be the same for one line: who reads, since when it drains, who has something left, why, and since when nothing has moved.
type LineKey<'r> = (String, Option<Timestamp>, &'r str, &'r str, Option<Timestamp>);

impl<'r> DrainSummary<'r> {
    /// `reader`: a part of the sentence.
    pub(crate) fn add(&mut self, shard: &'r DrainRow, wait: &'r DrainWait, reader: String) {
        let key = (reader, shard.since, wait.consumer_group.as_str(), wait.reason.as_str(), wait.still_since);
        let next = self.lines.len();
        let at = *self.positions.entry(key).or_insert(next);
        match self.lines.get_mut(at) {
            Some((keys, sum)) => {
                keys.insert(shard);
                sum.undelivered = sum.undelivered.saturating_add(wait.undelivered);
                sum.undelivered_is_at_least |= wait.undelivered_is_at_least;
                sum.pending = sum.pending.saturating_add(wait.pending);
                sum.pending_is_at_most |= wait.pending_is_at_most;
            }
            None => {
                let mut keys = ShardKeys::default();
                keys.insert(shard);
                self.lines.push((keys, wait.clone()));
            }
        }
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        let mut positions: Vec<(&LineKey<'_>, usize)> =
            self.positions.iter().map(|(key, at)| (key, *at)).collect();
        positions.sort_by_key(|(_, at)| *at);
        let lines = positions.into_iter().zip(&self.lines);
        lines.map(|(((reader, since, ..), _), (keys, wait))| line(keys, wait, reader, *since)).collect()
    }
}

fn line(keys: &ShardKeys<'_>, wait: &DrainWait, reader: &str, since: Option<Timestamp>) -> String {
    // Before, producers may still write into it.
    let drains = match since {
        Some(since) => format!("{} since {since}", keys.verb("drains", "drain")),
        None => format!("{} to be drained", keys.verb("is", "are")),
    };
    let stalled =
        wait.still_since.map(|since| format!("; nothing has moved since {since}")).unwrap_or_default();
    format!("  {}{reader} {drains}: {}{stalled}", keys.named(), describe_backlog(wait, keys))
}

/// Who holds a shard, and who is next.
pub(crate) fn describe_reader(shard: &DrainRow) -> String {
    match (&shard.owner, &shard.next_owner) {
        (Some(owner), None) => format!("read by {owner:?}"),
        (Some(owner), Some(next)) => {
            format!("held by {owner:?}, which has to give it back to be read by {next:?}")
        }
        (None, Some(next)) => format!("read by nobody yet, {next:?} is next"),
        (None, None) => "read by nobody".to_owned(),
    }
}

fn describe_backlog(wait: &DrainWait, keys: &ShardKeys<'_>) -> String {
    let unmanaged = if wait.coordinated { "" } else { ", which no coordinator knows," };
    let group = format!("consumer group {:?}{unmanaged}", wait.consumer_group);
    let at_least = if wait.undelivered_is_at_least { "at least " } else { "" };
    let at_most = if wait.pending_is_at_most { "at most " } else { "" };
    match wait.reason.as_str() {
        "GROUP_MISSING" => format!("{group} is not there yet: it is created again"),
        "WRONG_TYPE" => format!("the {} no stream", keys.verb("key holds", "keys hold")),
        reason => format!(
            "{group} has {at_least}{} undelivered and {at_most}{} pending records ({reason})",
            wait.undelivered, wait.pending
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_is_so_for_many_shards_is_said_once() {
        let row = |shard: u32, pending: u64| -> DrainRow {
            let wait = json!({"consumerGroup": "g", "coordinated": true, "reason": "PENDING", "undelivered": 0,
                "undeliveredIsAtLeast": false, "pending": pending, "pendingIsAtMost": false, "pendingWithoutRecord": 0});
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
            drains.lines()
        };
        assert_eq!(
            render(&rows),
            [
                "  shards 10-20, 22-199 (sc:10 to sc:199), read by \"stuck\", drain since 2026-12-01T12:00:00.000Z: consumer group \"g\" has \
                 0 undelivered and 378 pending records (PENDING)"
            ]
        );
        let [first, .., mut last] = [row(2, 1), row(3, 1), row(10, 1)];
        last.owner = Some("other".to_owned());
        let render = render(&[first, last]);
        assert!(render[0].starts_with("  shard 2 (sc:2), read by \"stuck\", drains since"), "{render:?}");
        assert!(render[1].starts_with("  shard 10 (sc:10), read by \"other\", drains since"), "{render:?}");
    }
}
