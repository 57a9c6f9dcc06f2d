//! Detects stalled drains of removed shards by comparing consecutive drain checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use moka::sync::Cache;
use parking_lot::Mutex;
use rsc_actors::runtime::time::millis;
use rsc_core::Group;
use rsc_protocol::Timestamp;
use rsc_store::{DrainBlocker, DrainStatus};

const MAX_STREAMS: u64 = 1_000;
const IDLE_TTL: Duration = Duration::from_secs(3_600);

/// Drain progress by stream prefix.
pub(crate) struct StallTracker(Cache<String, Arc<Mutex<StreamProgress>>>);

/// A consumer group and the member that owns the shard, if known.
type Reader = (String, Option<String>);

#[derive(Default)]
struct StreamProgress {
    /// The ID of the migration being tracked.
    migration: Option<String>,
    /// Keyed by shard and consumer group.
    backlogs: BTreeMap<(u32, String), Backlog>,
    /// Tracked per reader rather than per shard, because a reader may drain its shards one at a
    /// time.
    last_progress: BTreeMap<Reader, LastProgress>,
}

/// One consumer group's unfinished messages in one shard.
#[derive(PartialEq)]
struct Backlog {
    reader: Reader,
    oldest_id: Option<String>,
    undelivered: u64,
    pending: u64,
}

struct LastProgress {
    at: Instant,
    /// `at` in store time, computed on first use.
    since: Option<Timestamp>,
}

impl Default for StallTracker {
    fn default() -> Self {
        StallTracker(Cache::builder().max_capacity(MAX_STREAMS).time_to_idle(IDLE_TTL).build())
    }
}

impl StallTracker {
    /// Updates a stream's progress from new drain checks.
    pub(super) fn track(&self, prefix: &str, groups: &[Group], statuses: &BTreeMap<u32, DrainStatus>) {
        let has_backlog = statuses.values().any(|check| matches!(check, DrainStatus::NotEmpty { .. }));
        let migration = groups.iter().find_map(|group| group.active_resharding_id.as_deref());
        // Listing the owners is expensive for a large group, and only a backlog needs them.
        let mut owners = BTreeMap::new();
        if has_backlog {
            owners.extend(groups.iter().map(|group| (group.key.consumer_group(), group.owners())));
        }
        let progress = self.0.get_with(prefix.to_owned(), Arc::default);
        progress.lock().for_migration(migration).track(&owners, statuses, Instant::now());
    }

    /// Returns when the shard's reader last made progress on any removed shard, if that was at
    /// least `threshold` ago. `now` and the result are in store time.
    pub(super) fn stalled_since(
        &self,
        prefix: &str,
        shard: u32,
        group: &str,
        threshold: Duration,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let progress = self.0.get(prefix)?;
        let mut progress = progress.lock();
        progress.stalled_since(shard, group, threshold, Instant::now(), now)
    }
}

impl StreamProgress {
    /// Resets the progress if `migration` differs from the tracked one.
    fn for_migration(&mut self, migration: Option<&str>) -> &mut Self {
        if self.migration.as_deref() != migration {
            *self = StreamProgress { migration: migration.map(str::to_owned), ..StreamProgress::default() };
        }
        self
    }

    fn track(
        &mut self,
        owners: &BTreeMap<&str, BTreeMap<u32, &str>>,
        statuses: &BTreeMap<u32, DrainStatus>,
        at: Instant,
    ) {
        let mut backlogs = BTreeMap::new();
        for (shard, check) in statuses {
            let DrainStatus::NotEmpty { blockers } = check else { continue };
            for DrainBlocker { consumer_group: group, oldest_id, undelivered, pending, .. } in blockers {
                let owner = owners.get(group.as_str()).and_then(|owners| owners.get(shard));
                let reader = (group.clone(), owner.map(|id| (*id).to_owned()));
                let row = Backlog {
                    reader,
                    oldest_id: oldest_id.clone(),
                    undelivered: *undelivered,
                    pending: *pending,
                };
                backlogs.insert((*shard, group.clone()), row);
            }
        }
        for (key, row) in &backlogs {
            if self.backlogs.get(key) != Some(row) {
                self.last_progress.insert(row.reader.clone(), LastProgress { at, since: None });
            }
        }
        let was_checked = |(shard, _): &(u32, String)| statuses.contains_key(shard);
        for (key, row) in &self.backlogs {
            let is_finished = was_checked(key) && !backlogs.contains_key(key);
            if is_finished {
                self.last_progress.insert(row.reader.clone(), LastProgress { at, since: None });
            }
        }
        self.backlogs.retain(|key, _| !was_checked(key));
        self.backlogs.append(&mut backlogs);
        let readers: BTreeSet<&Reader> = self.backlogs.values().map(|row| &row.reader).collect();
        self.last_progress.retain(|reader, _| readers.contains(reader));
    }

    fn stalled_since(
        &mut self,
        shard: u32,
        group: &str,
        threshold: Duration,
        at: Instant,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let reader = &self.backlogs.get(&(shard, group.to_owned()))?.reader;
        let last_progress = self.last_progress.get_mut(reader)?;
        let ago = at.saturating_duration_since(last_progress.at);
        // Cache the conversion so that repeated queries return the same timestamp.
        (ago >= threshold).then(|| *last_progress.since.get_or_insert_with(|| now.plus(-millis(ago))))
    }
}

#[cfg(test)]
mod tests {
    use rsc_store::BlockReason;

    use super::*;

    const THRESHOLD: Duration = Duration::from_secs(45);

    /// Tracks pending counts for two shards owned by `slow` and one owned by `other`.
    fn observe(progress: &mut StreamProgress, pending: [u64; 3], at: Instant) {
        let owners = BTreeMap::from([("g", BTreeMap::from([(2, "slow"), (3, "slow"), (4, "other")]))]);
        let statuses = (2..).zip(pending).map(|(shard, pending)| {
            let blocker = DrainBlocker {
                consumer_group: "g".to_owned(),
                reason: BlockReason::Pending,
                undelivered: 0,
                undelivered_is_lower_bound: false,
                pending,
                pending_is_upper_bound: false,
                dangling: 0,
                oldest_id: None,
            };
            let empty = DrainStatus::Empty { key_exists: true, dangling: 0 };
            (shard, if pending == 0 { empty } else { DrainStatus::NotEmpty { blockers: vec![blocker] } })
        });
        progress.track(&owners, &statuses.collect(), at);
    }

    #[test]
    fn progress_in_one_shard_covers_all_shards_of_reader() {
        let started = Instant::now();
        let now = Timestamp::default().plus(1_000_000);
        let at = |seconds| started + Duration::from_secs(seconds);
        let since = |progress: &mut StreamProgress, seconds: u32| {
            [2, 3, 4].map(|shard| {
                let store_time = now.plus(1_000 * i64::from(seconds));
                progress
                    .stalled_since(shard, "g", THRESHOLD, at(u64::from(seconds)), store_time)
                    .map(|since| since.since(now) / 1_000)
            })
        };
        let mut progress = StreamProgress::default();
        observe(&mut progress, [4, 2, 1], at(0));
        observe(&mut progress, [4, 1, 1], at(40));
        assert_eq!(since(&mut progress, 44), [None; 3]);
        assert_eq!(since(&mut progress, 50), [None, None, Some(0)], "readers are tracked separately");
        // Finishing a shard counts as progress.
        observe(&mut progress, [4, 0, 1], at(80));
        assert_eq!(since(&mut progress, 124), [None, None, Some(0)]);
        observe(&mut progress, [4, 0, 1], at(130));
        assert_eq!(since(&mut progress, 130), [Some(80), None, Some(0)], "measured from the last progress");
        observe(&mut progress, [3, 0, 1], at(131));
        assert_eq!(since(&mut progress, 131), [None, None, Some(0)]);
        observe(progress.for_migration(Some("after a rollback")), [3, 0, 1], at(200));
        observe(progress.for_migration(Some("after a rollback")), [3, 0, 1], at(210));
        assert_eq!(since(&mut progress, 250), [Some(200), None, Some(200)]);
    }
}
