//! Queries and changes of a group's [`Controls`] (protocol: "Group controls").

use rsc_protocol::controls::{Controls, Pause, Seek};
use rsc_protocol::retained::RetainedKeys;
use rsc_protocol::{ShardSet, Timestamp};

use super::group::Group;
use crate::config::Settings;

/// How long a cursor move stays valid after its sender has confirmed the seek, in milliseconds.
///
/// Not configurable, because the instance that ends a seek waits for the moves of all others.
pub const CURSOR_MOVE_WINDOW_MS: u64 = 2_000;

/// A change of a group's controls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlChange {
    /// Sets the group's own timing, in milliseconds.
    Timing {
        /// The member lease.
        lease_ms: Option<u64>,
        /// The rebalance timeout.
        rebalance_timeout_ms: Option<u64>,
        /// Whether an omitted value is removed rather than kept.
        reset: bool,
    },
    /// Adds a pause, which replaces an earlier one of the same scope.
    Pause(Pause),
    /// Ends the pauses of these shards, or all pauses.
    Resume(Option<ShardSet>),
    /// Starts a seek.
    StartSeek(Seek),
    /// Stops moving cursors. The seek then finishes normally.
    CancelSeek,
    /// All cursors of the seek with this ID have been moved.
    CursorsMoved(String),
    /// Ends this seek, because no move that started before its `moved_at` can still succeed.
    FinishSeek(Seek),
}

impl Group {
    /// Returns the settings of this group, given the coordinator's `defaults`.
    #[must_use]
    pub fn settings(&self, defaults: &Settings) -> Settings {
        defaults.with_controls(&self.controls)
    }

    /// Returns the shards of the read set that a pause or a seek keeps unassigned.
    #[must_use]
    pub fn paused_shards(&self) -> ShardSet {
        if self.controls.pauses.is_empty() && self.controls.seek.is_none() {
            return ShardSet::new();
        }
        self.read_set().iter().filter(|shard| self.controls.is_paused(*shard)).collect()
    }

    /// Returns the shards that are divided among the members.
    pub(crate) fn assignable_shards(&self) -> ShardSet {
        self.read_set().to_set().minus(&self.paused_shards())
    }

    /// Returns the shards of the running seek.
    #[must_use]
    pub fn seeking_shards(&self) -> ShardSet {
        self.controls.seek.as_ref().map(Seek::shards).unwrap_or_default()
    }

    /// Returns the running seek if it still has cursors to move.
    #[must_use]
    pub fn unmoved_seek(&self) -> Option<&Seek> {
        self.controls.seek.as_ref().filter(|seek| seek.moved_at.is_none())
    }

    /// Returns the running seek, unless a client may still read one of its shards.
    #[must_use]
    pub fn ready_seek(&self) -> Option<&Seek> {
        let has_moved = |seek: &Seek| seek.moved_at.is_some() && !self.is_correcting();
        self.controls.seek.as_ref().filter(|seek| has_moved(seek) || self.are_released(&seek.shards()))
    }

    /// Returns whether it is certain that no client is reading any of `shards`.
    ///
    /// A former owner may still run the handlers of retained keys, which the metadata does not show.
    #[must_use]
    pub fn are_released(&self, shards: &ShardSet) -> bool {
        !self.is_correcting() && self.grants_from.is_none() && self.shards_in_use(shards).is_empty()
    }

    /// Returns whether it is certain that no handler runs for any of `shards` (protocol: "Free shards").
    ///
    /// An owner stores its records before it releases a shard, so `records` must be read after this group.
    #[must_use]
    pub fn are_free<'a>(
        &self,
        shards: &ShardSet,
        mut records: impl Iterator<Item = &'a RetainedKeys>,
    ) -> bool {
        self.are_released(shards) && (records.all(RetainedKeys::is_empty) || mutant!(SeekIgnoresRecords))
    }
}

/// Removes from the pauses of individual shards those that fail `keep`.
pub(crate) fn retain_paused_shards(controls: &mut Controls, keep: impl Fn(u32) -> bool) {
    for shards in controls.pauses.iter_mut().filter_map(|pause| pause.shards.as_mut()) {
        *shards = shards.iter().filter(|shard| keep(*shard)).collect();
    }
    controls.pauses.retain(|pause| pause.shards.as_ref().is_none_or(|shards| !shards.is_empty()));
}

/// Returns the end times of the pauses that have one.
pub(crate) fn pause_ends(controls: &Controls) -> impl Iterator<Item = Timestamp> + '_ {
    controls.pauses.iter().filter_map(|pause| pause.until)
}
