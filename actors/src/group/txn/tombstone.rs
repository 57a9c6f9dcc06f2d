//! Reconstructs the tombstone of a group whose metadata is missing or corrupt.

use std::time::Duration;

use rsc_group_core::{StoreVersion, Tombstone};
use rsc_protocol::heartbeat::MAX_COUNTER;
use rsc_protocol::{Epoch, GroupKey, LiveRevision, MetadataVersion, StoreRevision, Timestamp};

use crate::group::state::ActorState;
use crate::runtime::time::millis;

/// The highest values that the group's counters may have reached.
#[derive(Default)]
pub(super) struct CounterBounds {
    group_epoch: Epoch,
    metadata_version: MetadataVersion,
    store_revision: StoreRevision,
    live_revision: LiveRevision,
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct HistoryCounters {
    group_epoch: Epoch,
    metadata_version: MetadataVersion,
    /// Later versions may exist that have no history entry.
    #[serde(default)]
    more_versions_follow: bool,
    #[serde(default)]
    at: Timestamp,
}

impl CounterBounds {
    /// Derives the bounds from JSON history entries, newest first.
    ///
    /// Gaps are bounded by assuming at most one change per millisecond. Without any history, the
    /// bound is therefore the Unix time in milliseconds (protocol: "Group lifecycle").
    pub(super) fn from_history<'a>(entries: impl Iterator<Item = &'a str>, now: Timestamp) -> Self {
        // Larger values cannot be genuine, and would leave a recreated group too little headroom.
        let entries: Vec<HistoryCounters> = entries
            .filter_map(|json| serde_json::from_str::<HistoryCounters>(json).ok())
            .filter(|entry| entry.group_epoch.0.max(entry.metadata_version.0) <= MAX_COUNTER / 2)
            .collect();
        let newest = entries.first().filter(|newest| newest.more_versions_follow);
        let unlogged = newest.map_or(0, |newest| u64::try_from(now.since(newest.at)).unwrap_or(0));
        let fallback = u64::try_from(now.as_millis()).unwrap_or(0);
        Self {
            group_epoch: entries.iter().map(|entry| entry.group_epoch).max().unwrap_or(Epoch(fallback)),
            metadata_version: entries
                .iter()
                .map(|entry| entry.metadata_version + unlogged)
                .max()
                .unwrap_or(MetadataVersion(fallback)),
            ..Self::default()
        }
    }

    pub(super) fn include_state(&mut self, state: &ActorState) {
        if let Some(seen) = state.cache.last_seen() {
            raise(&mut self.group_epoch.0, seen.group.group_epoch.0);
            raise(&mut self.metadata_version.0, seen.group.metadata_version.0);
            self.include_version(&seen.store_version);
        }
        if let Some(version) = state.lost_version {
            raise(&mut self.metadata_version.0, version.0);
        }
    }

    pub(super) fn include_version(&mut self, version: &StoreVersion) {
        raise(&mut self.store_revision.0, version.revision.0);
        raise(&mut self.live_revision.0, version.live_revision.0);
    }

    pub(super) fn into_tombstone(self, group: &GroupKey, now: Timestamp, lease: Duration) -> Tombstone {
        Tombstone {
            stream_prefix: group.stream_prefix().to_owned(),
            consumer_group: group.consumer_group().to_owned(),
            group_epoch: self.group_epoch,
            metadata_version: self.metadata_version,
            store_revision: self.store_revision,
            live_revision: self.live_revision,
            deleted_at: now,
            // The members are unknown, so assume that one has just renewed its lease.
            reading_until: now.plus(millis(lease)),
        }
    }
}

/// Raises `bound` to `value`, unless a group created above `value` would fail to load.
fn raise(bound: &mut u64, value: u64) {
    if value < MAX_COUNTER {
        *bound = value.max(*bound);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_come_from_history_or_current_time() {
        let now = Timestamp::from_millis(1_800_000_000_000);
        let bounds = |entries: &[&str]| {
            let bounds = CounterBounds::from_history(entries.iter().copied(), now);
            (bounds.group_epoch.0, bounds.metadata_version.0)
        };
        let older = r#"{"groupEpoch":5,"metadataVersion":8}"#;
        let newer = r#"{"groupEpoch":6,"metadataVersion":9,"x":1}"#;
        let gap =
            r#"{"groupEpoch":6,"metadataVersion":9,"at":"2027-01-15T07:59:58Z","moreVersionsFollow":true}"#;
        assert_eq!(bounds(&[newer, older]), (6, 9));
        assert_eq!(bounds(&[gap, older]), (6, 2_009), "one version per millisecond");
        assert_eq!(bounds(&[newer, gap]), (6, 9), "a newer entry closes the gap");
        assert_eq!(bounds(&["not JSON", older, "[]"]), (5, 8), "malformed entries are ignored");
        let fallback = (1_800_000_000_000, 1_800_000_000_000);
        assert_eq!(bounds(&[]), fallback);
        assert_eq!(bounds(&[r#"{"groupEpoch":9007199254740992,"metadataVersion":1}"#]), fallback);
    }

    #[test]
    fn ignores_out_of_range_revisions() {
        let group = GroupKey::new("orders", "billing").unwrap();
        let revisions = |revision, live_revision| {
            let mut bounds = CounterBounds {
                group_epoch: Epoch(1),
                metadata_version: MetadataVersion(2),
                ..Default::default()
            };
            bounds.include_version(&StoreVersion {
                revision: StoreRevision(revision),
                live_revision: LiveRevision(live_revision),
                write_id: String::new(),
            });
            let tombstone = bounds.into_tombstone(&group, Timestamp::default(), Duration::from_secs(15));
            assert_eq!((tombstone.group_epoch, tombstone.metadata_version), (Epoch(1), MetadataVersion(2)));
            (tombstone.store_revision.0, tombstone.live_revision.0)
        };
        assert_eq!(revisions(7, 9), (7, 9));
        assert_eq!(revisions(MAX_COUNTER, 9), (0, 9), "the next revision would not load");
        assert_eq!(revisions(7, u64::MAX), (7, 0));
        assert_eq!(revisions(MAX_COUNTER - 1, 9), (MAX_COUNTER - 1, 9));
    }
}
