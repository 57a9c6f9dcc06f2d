//! Since when the readers of removed shards get no further: what every look at these finds anyway, remembered from one to the next.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use moka::sync::Cache;
use rsc_core::Group;
use rsc_protocol::Timestamp;
use rsc_store::{ShardProof, Waiting};

/// Streams that are remembered.
const STREAMS: u64 = 1_000;
/// After so long without a look nothing is known any more.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3_600);

/// What was seen in removed shards, by stream.
pub(crate) struct Standstills(Cache<String, Arc<Mutex<Seen>>>);

/// A consumer group, and who holds a shard for it, as far as that is known.
type Reader = (String, Option<String>);

/// What was seen in the removed shards of one stream.
#[derive(Default)]
struct Seen {
    /// The migration that removes them.
    migration: Option<String>,
    /// What is left, by shard and consumer group.
    left: BTreeMap<(u32, String), Left>,
    /// When something last moved in any of a reader's shards: it works on them one after the other.
    moved: BTreeMap<Reader, Moved>,
}

/// What one consumer group had left in one shard.
#[derive(PartialEq)]
struct Left {
    reader: Reader,
    oldest_id: Option<String>,
    undelivered: u64,
    pending: u64,
}

struct Moved {
    at: Instant,
    /// The same by the store's clock, once somebody has asked.
    since: Option<Timestamp>,
}

impl Default for Standstills {
    fn default() -> Self {
        Standstills(Cache::builder().max_capacity(STREAMS).time_to_idle(FORGOTTEN_AFTER).build())
    }
}

impl Standstills {
    /// Remembers what was found in shards of a stream.
    pub(super) fn note(&self, prefix: &str, groups: &[Group], found: &BTreeMap<u32, ShardProof>) {
        let is_any_left = found.values().any(|proof| matches!(proof, ShardProof::NotEmpty { .. }));
        let migration = groups.iter().find_map(|group| group.active_resharding_id.as_deref());
        let groups = groups.iter().filter(|_| is_any_left);
        let holders = groups.map(|group| (group.key.consumer_group(), group.holders())).collect();
        let seen = self.0.get_with(prefix.to_owned(), Arc::default);
        seen.lock().unwrap_or_else(PoisonError::into_inner).during(migration).note(
            &holders,
            found,
            Instant::now(),
        );
    }

    /// Since when the reader of a shard has got no further in any removed shard, if that is as long as `least`. `now`: the store's time.
    pub(super) fn since(
        &self,
        prefix: &str,
        shard: u32,
        group: &str,
        least: Duration,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let seen = self.0.get(prefix)?;
        let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.since(shard, group, least, (Instant::now(), now))
    }
}

impl Seen {
    /// Between two migrations nobody has looked: what the former one saw says nothing.
    fn during(&mut self, migration: Option<&str>) -> &mut Self {
        if self.migration.as_deref() != migration {
            *self = Seen { migration: migration.map(str::to_owned), ..Seen::default() };
        }
        self
    }

    fn note(
        &mut self,
        holders: &BTreeMap<&str, BTreeMap<u32, &str>>,
        found: &BTreeMap<u32, ShardProof>,
        at: Instant,
    ) {
        let mut left = BTreeMap::new();
        for (shard, proof) in found {
            let ShardProof::NotEmpty { waits } = proof else { continue };
            for Waiting { consumer_group: group, oldest_id, undelivered, pending, .. } in waits {
                let holder = holders.get(group.as_str()).and_then(|holders| holders.get(shard));
                let reader = (group.clone(), holder.map(|id| (*id).to_owned()));
                let row = Left {
                    reader,
                    oldest_id: oldest_id.clone(),
                    undelivered: *undelivered,
                    pending: *pending,
                };
                left.insert((*shard, group.clone()), row);
            }
        }
        for (place, row) in &left {
            if self.left.get(place) != Some(row) {
                self.moved.insert(row.reader.clone(), Moved { at, since: None });
            }
        }
        let is_looked_at = |(shard, _): &(u32, String)| found.contains_key(shard);
        for (_, row) in
            self.left.iter().filter(|(place, _)| is_looked_at(place) && !left.contains_key(*place))
        {
            // It has read the last of it.
            self.moved.insert(row.reader.clone(), Moved { at, since: None });
        }
        self.left.retain(|place, _| !is_looked_at(place));
        self.left.append(&mut left);
        let readers: BTreeSet<&Reader> = self.left.values().map(|row| &row.reader).collect();
        self.moved.retain(|reader, _| readers.contains(reader));
    }

    fn since(
        &mut self,
        shard: u32,
        group: &str,
        least: Duration,
        (at, now): (Instant, Timestamp),
    ) -> Option<Timestamp> {
        let reader = &self.left.get(&(shard, group.to_owned()))?.reader;
        let moved = self.moved.get_mut(reader)?;
        let ago = at.saturating_duration_since(moved.at);
        let ago_ms = i64::try_from(ago.as_millis()).unwrap_or(i64::MAX);
        // The same whenever it is asked.
        (ago >= least).then(|| *moved.since.get_or_insert_with(|| now.plus(-ago_ms)))
    }
}

#[cfg(test)]
mod tests {
    use rsc_store::WaitReason;

    use super::*;

    const LEAST: Duration = Duration::from_secs(45);

    /// Two shards of `slow`, one of `other`, with so many pending records each.
    fn look(seen: &mut Seen, pending: [u64; 3], at: Instant) {
        let holders = BTreeMap::from([("g", BTreeMap::from([(2, "slow"), (3, "slow"), (4, "other")]))]);
        let found = (2..).zip(pending).map(|(shard, pending)| {
            let wait = Waiting {
                consumer_group: "g".to_owned(),
                reason: WaitReason::Pending,
                undelivered: 0,
                undelivered_is_at_least: false,
                pending,
                pending_is_at_most: false,
                ghosts: 0,
                oldest_id: None,
            };
            let empty = ShardProof::Empty { key_exists: true, ghosts: 0 };
            (shard, if pending == 0 { empty } else { ShardProof::NotEmpty { waits: vec![wait] } })
        });
        seen.note(&holders, &found.collect(), at);
    }

    #[test]
    fn whoever_moves_in_one_shard_stands_still_in_none() {
        let (begun, now) = (Instant::now(), Timestamp::default().plus(1_000_000));
        let at = |seconds| begun + Duration::from_secs(seconds);
        let since = |seen: &mut Seen, seconds: u32| {
            [2, 3, 4].map(|shard| {
                let asked = (at(u64::from(seconds)), now.plus(1_000 * i64::from(seconds)));
                seen.since(shard, "g", LEAST, asked).map(|since| since.since(now) / 1_000)
            })
        };
        let mut seen = Seen::default();
        look(&mut seen, [4, 2, 1], at(0));
        look(&mut seen, [4, 1, 1], at(40));
        assert_eq!(since(&mut seen, 44), [None; 3]);
        assert_eq!(since(&mut seen, 50), [None, None, Some(0)], "each reader for itself");
        // The last record of a shard counts, too.
        look(&mut seen, [4, 0, 1], at(80));
        assert_eq!(since(&mut seen, 124), [None, None, Some(0)]);
        look(&mut seen, [4, 0, 1], at(130));
        assert_eq!(since(&mut seen, 130), [Some(80), None, Some(0)], "since the last that moved anywhere");
        look(&mut seen, [3, 0, 1], at(131));
        assert_eq!(since(&mut seen, 131), [None, None, Some(0)]);
        look(seen.during(Some("after a rollback")), [3, 0, 1], at(200));
        look(seen.during(Some("after a rollback")), [3, 0, 1], at(210));
        assert_eq!(since(&mut seen, 250), [Some(200), None, Some(200)]);
    }
}
