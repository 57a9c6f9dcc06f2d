//! What an actor remembers between turns. Never the truth: every turn asks Redis whether it still holds.

use std::time::Instant;

use rsc_core::{
    AnomalyTracker, Changes, Group, Loaded, Settings, StoreVersion, Tombstone, Validator, Write, WriteKind,
};
use rsc_protocol::heartbeat::MAX_COUNTER;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::MutexTokens;

use crate::service_watch::ExpiryGrace;
use crate::settings::CoordinatorSettings;
use crate::waits::LongPolls;

/// An actor's memory. A turn owns it while it runs.
#[derive(Debug)]
pub(crate) struct ActorState {
    /// The stored state, as last confirmed.
    pub(crate) known: Option<Loaded>,
    /// No member of `known` is due before; `None`: not looked yet.
    pub(crate) quiet_until: Option<Timestamp>,
    /// `known`'s group once more, for the next decision to change: copying it costs more than deciding on some heartbeats.
    spare: Option<(StoreVersion, Group)>,
    /// What was known before it had to be forgotten: the best guess at what a missing key had reached.
    last_known: Option<Loaded>,
    /// The group has been loaded before: it exists.
    pub(crate) exists: bool,
    /// Whether members may be judged.
    pub(crate) watch: ExpiryGrace,
    /// Draws the tokens of the group's mutex, and knows those again that were left in it.
    pub(crate) tokens: MutexTokens,
    /// A message under one of them got no answer: it may hold the mutex although nobody works under it.
    pub(crate) may_hold_mutex: bool,
    /// Redis was found to have lost writes, which no decision has recorded yet: the version that had been
    /// reached.
    pub(crate) lost_writes: Option<u64>,
    /// Redis time and the monotonic clock at the same moment, as last seen.
    pub(crate) clock: Option<(Timestamp, Instant)>,
    /// Replicas may not have what is stored: somebody else has written it, or they have not said so in time.
    pub(crate) maybe_unreplicated: bool,
    /// They have not said so in time when they were last waited for.
    pub(crate) replicas_are_short: bool,
    /// How far Redis time was behind the record in the last turn, in milliseconds, if that is worth telling.
    pub(crate) redis_is_behind: Option<i64>,
    /// Until then no turn is tried at once: the last one was declined.
    pub(crate) not_at_once_until: Option<Instant>,
    /// `known` is what a decision has left, and not only what was loaded.
    is_decided: bool,
    /// Knows whether `known` was found valid.
    pub(crate) validator: Validator,
    /// Heartbeats whose answers are held back.
    pub(crate) waits: LongPolls,
    /// Who may be worth a warning.
    pub(crate) suspicions: AnomalyTracker,
    /// The record may have fields that tell of its last writes.
    pub(crate) has_recent_fields: bool,
    /// When a turn last found that somebody else had written.
    pub(crate) others_wrote_at: Option<Instant>,
}

impl ActorState {
    pub(crate) fn new(watch: ExpiryGrace, tokens: MutexTokens) -> Self {
        ActorState {
            known: None,
            quiet_until: None,
            spare: None,
            last_known: None,
            exists: false,
            watch,
            tokens,
            may_hold_mutex: false,
            lost_writes: None,
            clock: None,
            maybe_unreplicated: true,
            replicas_are_short: false,
            redis_is_behind: None,
            not_at_once_until: None,
            is_decided: false,
            validator: Validator::default(),
            waits: LongPolls::default(),
            suspicions: AnomalyTracker::default(),
            has_recent_fields: false,
            others_wrote_at: None,
        }
    }

    /// What comes now has not been decided on.
    fn not_quiet(&mut self) {
        (self.quiet_until, self.is_decided, self.validator) = (None, false, Validator::default());
    }

    /// What was remembered may not be what is stored.
    pub(crate) fn forget(&mut self) {
        self.not_quiet();
        if let Some(known) = self.known.take() {
            self.last_known = Some(known);
        }
    }

    /// The same for a state that a turn has taken out of the memory.
    pub(crate) fn mistrust(&mut self, known: Loaded) {
        self.not_quiet();
        self.last_known = Some(known);
    }

    /// A copy of `known`'s group.
    pub(crate) fn copy(&mut self, known: &Loaded) -> Group {
        match self.spare.take() {
            Some((version, group)) if version == known.store_version => group,
            _ => known.group.clone(),
        }
    }

    /// Remembers what a decision has made of `known`, and was recorded by `write`; `None`: nothing has changed.
    pub(crate) fn remember(
        &mut self,
        mut known: Loaded,
        group: Group,
        version: StoreVersion,
        write: Option<&Write>,
        settings: &Settings,
    ) {
        let former = known.apply_commit(group, version, write);
        let live = write.iter().flat_map(|write| &write.leases).map(|(id, _)| id);
        self.spare = spare_of(former, &known, live);
        if let Some(write) = write.filter(|write| write.kind != WriteKind::LeaseOnly) {
            self.quiet_until = self
                .quiet_until
                .and_then(|until| known.group.idle_until_after(until, write.changed_members()?, settings));
        }
        self.is_decided = true;
        self.known = Some(known);
    }

    /// Takes in what others have written since; `false`: all of it has to be loaded.
    pub(crate) fn take_in(&mut self, changes: &Changes, settings: &Settings) -> bool {
        let Some(known) = &mut self.known else { return false };
        let spare = self.spare.take().filter(|(version, _)| *version == known.store_version);
        let revision = known.store_version.revision;
        let Some(ids) = known.apply_changes(changes, settings) else { return false };
        if known.store_version.revision != revision {
            (self.quiet_until, self.is_decided, self.validator) = (None, false, Validator::default());
        }
        self.maybe_unreplicated = true;
        self.spare = spare.and_then(|(_, former)| spare_of(former, known, ids.iter()));
        true
    }

    /// The group does not exist; what may come under its name is another one.
    pub(crate) fn forget_group(&mut self) {
        self.known = None;
        self.not_quiet();
        self.spare = None;
        self.last_known = None;
        self.lost_writes = None;
        self.watch.on_group_absent();
        self.exists = false;
        self.suspicions = AnomalyTracker::default();
    }

    /// Whether another instance has written within the last lease.
    pub(crate) fn others_work(&self, lease: std::time::Duration) -> bool {
        self.others_wrote_at.is_some_and(|at| at.elapsed() < lease)
    }

    /// A small group tells of its last writes only while another instance works on it: renewed leases shall not make that one load all of it.
    pub(crate) fn keep_recent_fields(&mut self, write: &mut Write, settings: &CoordinatorSettings) {
        if self.others_work(settings.lease()) && settings.timing.partial_writes.from_members > 0 {
            write.in_changelog |= write.only_renews_leases();
            self.has_recent_fields = true;
        } else if !write.in_changelog
            && write.revision().is_some()
            && std::mem::take(&mut self.has_recent_fields)
        {
            write.obsolete_fields.extend(rsc_core::changelog_fields());
        }
    }

    /// The remembered stamp.
    pub(crate) fn version(&self) -> Option<&StoreVersion> {
        self.known.as_ref().map(|known| &known.store_version)
    }

    /// The last state that this actor has seen, stored or not.
    pub(crate) fn last_seen(&self) -> Option<&Loaded> {
        self.known.as_ref().or(self.last_known.as_ref())
    }

    /// The highest version that this actor has seen.
    pub(crate) fn last_seen_version(&self) -> u64 {
        let seen = self.known.iter().chain(&self.last_known);
        seen.map(|loaded| loaded.group.metadata_version).max().unwrap_or(0)
    }

    /// When time alone will have work to do. It may be later by then, if leases are renewed until then: looking through thousands of members
    /// after each turn costs more than a look in vain.
    pub(crate) fn next_deadline(&mut self, settings: &Settings) -> Option<Timestamp> {
        let now = self.redis_now();
        if let Some(quiet_until) = self.quiet_until.filter(|until| now.is_some_and(|now| now < *until)) {
            return Some(quiet_until);
        }
        let group = &self.known.as_ref()?.group;
        self.quiet_until = group.idle_until(settings).filter(|_| self.is_decided);
        self.quiet_until.or_else(|| group.next_deadline(settings))
    }

    /// Redis time now, as far as is known.
    pub(crate) fn redis_now(&self) -> Option<Timestamp> {
        let (now, at) = self.clock?;
        Some(now.plus(i64::try_from(at.elapsed().as_millis()).unwrap_or(i64::MAX)))
    }

    /// The monotonic instant at which Redis time will be `deadline`, as far as is known.
    pub(crate) fn instant_of(&self, deadline: Timestamp) -> Option<Instant> {
        let (now, at) = self.clock?;
        let ahead = u64::try_from(deadline.since(now)).unwrap_or(0);
        // Redis time is cut to milliseconds on both sides: a tick must not come a moment too early.
        at.checked_add(std::time::Duration::from_millis(ahead.saturating_add(2)))
    }

    /// What a deleted group whose record cannot be read had reached at most: as far as this actor has seen, and others have told. Numbers
    /// in such a record that no group can have count for nothing: one created above them could not be read.
    pub(crate) fn tombstone(
        &self,
        group: &GroupKey,
        found: Option<&StoreVersion>,
        reported: &Reached,
        now: Timestamp,
        lease: std::time::Duration,
    ) -> Tombstone {
        let seen = self.last_seen();
        let number = |of: fn(&Group) -> u64| seen.map_or(0, |seen| of(&seen.group));
        let plausible = |number: u64| if number < MAX_COUNTER { number } else { 0 };
        let reached = |of: fn(&StoreVersion) -> u64| {
            plausible(seen.map_or(0, |seen| of(&seen.store_version))).max(plausible(found.map_or(0, of)))
        };
        Tombstone {
            stream_prefix: group.stream_prefix().to_owned(),
            consumer_group: group.consumer_group().to_owned(),
            group_epoch: plausible(number(|group| group.group_epoch)).max(reported.group_epoch),
            metadata_version: plausible(
                number(|group| group.metadata_version).max(self.lost_writes.unwrap_or(0)),
            )
            .max(reported.metadata_version),
            store_revision: reached(|version| version.revision),
            live_revision: reached(|version| version.live_revision),
            deleted_at: now,
            // Who was a member of what cannot be read may be reading until its lease ends.
            reading_until: now.plus(i64::try_from(lease.as_millis()).unwrap_or(i64::MAX)),
        }
    }
}

/// `known`'s group once more, made of `former`, which differs by what was written and by nothing else.
fn spare_of<'w>(
    former: Group,
    known: &'w Loaded,
    live: impl Iterator<Item = &'w String>,
) -> Option<(StoreVersion, Group)> {
    let spare = rsc_core::catch_up(former, known, live)?;
    debug_assert_eq!(spare, known.group, "a write has changed more than it says");
    Some((known.store_version.clone(), spare))
}

/// The numbers that a group had reached whose record is gone.
pub(crate) struct Reached {
    pub(crate) group_epoch: u64,
    pub(crate) metadata_version: u64,
}

impl Reached {
    /// As the group's history tells, newest entry first. Where it tells nothing, the milliseconds since 1970: no group has moved on more
    /// often than once in each of them, so its members remember lower numbers, whoever served them (protocol 3).
    pub(crate) fn by_history<'t>(entries: impl Iterator<Item = &'t str>, now: Timestamp) -> Self {
        #[derive(serde::Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Entry {
            group_epoch: u64,
            metadata_version: u64,
            /// Versions that nobody is told of may have followed.
            #[serde(default)]
            more_versions_follow: bool,
            #[serde(default)]
            at: Timestamp,
        }
        // Half of the range is left to whoever goes on from there; what lies above was written by somebody else.
        let is_sound = |entry: &Entry| entry.group_epoch.max(entry.metadata_version) <= MAX_COUNTER / 2;
        let reported = entries.filter_map(|text| serde_json::from_str::<Entry>(text).ok()).filter(is_sound);
        let mut reported = reported.peekable();
        let followed = reported.peek().filter(|newest| newest.more_versions_follow);
        let followed = followed.map_or(0, |newest| u64::try_from(now.since(newest.at)).unwrap_or(0));
        let max = reported.reduce(|one, other| Entry {
            group_epoch: one.group_epoch.max(other.group_epoch),
            metadata_version: one.metadata_version.max(other.metadata_version),
            ..one
        });
        let now = u64::try_from(now.as_millis()).unwrap_or(0);
        Reached {
            group_epoch: max.as_ref().map_or(now, |max| max.group_epoch),
            metadata_version: max.as_ref().map_or(now, |max| max.metadata_version + followed),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn what_a_group_had_reached_is_told_by_its_history_or_bounded_by_the_time() {
        let now = Timestamp::from_millis(1_800_000_000_000);
        let reached = |entries: &[&str]| {
            let reached = Reached::by_history(entries.iter().copied(), now);
            (reached.group_epoch, reached.metadata_version)
        };
        let (older, newer) =
            (r#"{"groupEpoch":5,"metadataVersion":8}"#, r#"{"groupEpoch":6,"metadataVersion":9,"x":1}"#);
        assert_eq!(reached(&[newer, older]), (6, 9));
        let silent =
            r#"{"groupEpoch":6,"metadataVersion":9,"at":"2027-01-15T07:59:58Z","moreVersionsFollow":true}"#;
        assert_eq!(reached(&[silent, older]), (6, 2_009), "one a millisecond at most");
        assert_eq!(reached(&[newer, silent]), (6, 9), "what followed has been told");
        assert_eq!(reached(&["no JSON", older, "[]"]), (5, 8), "what others wrote tells nothing");
        let bound = (1_800_000_000_000, 1_800_000_000_000);
        assert_eq!(reached(&[]), bound);
        assert_eq!(reached(&[r#"{"groupEpoch":9007199254740992,"metadataVersion":1}"#]), bound);
    }

    #[test]
    fn numbers_that_no_group_can_have_are_not_handed_down() {
        let memory =
            ActorState::new(ExpiryGrace::new(Duration::from_secs(15), Instant::now()), MutexTokens::new("a"));
        let group = GroupKey::new("orders", "billing").unwrap();
        let tombstone = |revision, live_revision| {
            let found = StoreVersion { revision, live_revision, write_id: String::new() };
            let lease = std::time::Duration::from_secs(15);
            let reported = Reached { group_epoch: 1, metadata_version: 2 };
            let left = memory.tombstone(&group, Some(&found), &reported, Timestamp::default(), lease);
            assert_eq!((left.group_epoch, left.metadata_version), (1, 2));
            (left.store_revision, left.live_revision)
        };
        assert_eq!(tombstone(7, 9), (7, 9));
        assert_eq!(tombstone(MAX_COUNTER, 9), (0, 9), "one more could not be read");
        assert_eq!(tombstone(7, u64::MAX), (7, 0));
        assert_eq!(tombstone(MAX_COUNTER - 1, 9), (MAX_COUNTER - 1, 9));
    }
}
