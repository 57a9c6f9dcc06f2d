//! Compares consecutive readings of a group's shards. Performs no I/O.
//!
//! `shard` tracks the progress in one shard. `ordering` adds the wait for key order, `drains` that of a
//! scale-in, `reports` and `retained` what the handlers are doing, and `rates` the throughput. `stalls`,
//! `failures` and `harm` find the shards and keys that make no progress.

pub(crate) mod drains;
pub(crate) mod failures;
pub(crate) mod harm;
pub(crate) mod ordering;
pub(crate) mod rates;
pub(crate) mod reports;
pub(crate) mod retained;
pub(crate) mod shard;
pub(crate) mod stalls;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::LagSettings;
use rsc_actors::runtime::time::millis;
use rsc_actors::storage::retained::RetainedShards;
use rsc_group_core::{Group, KeyOrder, Settings, ShardSet};
use rsc_protocol::lag::{Backlog, Rate};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::ShardReport;
use rsc_protocol::problems::Problem;
use rsc_protocol::{GroupKey, StoreRevision, Timestamp};
use rsc_store::ShardSample;
use tokio::time::Instant;

use self::drains::{StalledDrain, Unmanaged};
use self::failures::Failures;
use self::harm::GroupHarm;
use self::ordering::Wait;
use self::rates::{Interval, Rates};
use self::reports::Activity;
use self::retained::RetainedJobs;
use self::shard::{ShardState, Throughput};

/// Trimming is reported for this many stall timeouts, because nothing else shows it later.
const TRIMMED_REPORT_TIMEOUTS: u32 = 10;

/// The values read from Redis for one group's sample.
pub(crate) struct Readings<'r> {
    pub(crate) at: Instant,
    pub(crate) shards: &'r BTreeMap<u32, ShardSample>,
    /// The names of the stream's groups.
    pub(crate) coordinated: &'r [String],
    pub(crate) wait: Wait,
    pub(crate) dead_letters: Option<u64>,
}

pub(crate) struct Sample {
    pub(crate) group: Arc<SampledGroup>,
    /// When the shards or their counters were last read.
    pub(crate) at: Instant,
    pub(crate) redis_time: Option<Timestamp>,
    /// In index order.
    pub(crate) shards: Vec<(u32, ShardState)>,
    pub(crate) total: Backlog,
    pub(crate) oldest_unpaused_age_ms: u64,
    /// The part of the lag that waits behind failing, declined or held keys.
    pub(crate) blocked_messages: u64,
    pub(crate) retained: RetainedJobs,
    /// The reported activity of each shard that was examined.
    pub(crate) activity: BTreeMap<u32, Activity>,
    pub(crate) harm: GroupHarm,
    pub(crate) failures: Option<Failures>,
    /// When a sample last showed an outage of Redis, the end of an error, or other owners.
    pub(crate) disrupted_at: Option<Instant>,
    /// When a sample first showed the running seek.
    pub(crate) seeking_since: Instant,
    pub(crate) wait: Wait,
    /// When a sample first showed shards that block the group, or else `at`.
    pub(crate) waiting_since: Instant,
    /// The last count that could be read.
    pub(crate) dead_letters: Option<u64>,
    /// Whether this sample failed to read `dead_letters`.
    pub(crate) dead_letters_are_outdated: bool,
    pub(crate) rates: Rates,
    /// When a sample last differed from the one before it.
    pub(crate) changed_at: Option<Instant>,
    pub(crate) unmanaged: Unmanaged,
    pub(crate) drains: Vec<StalledDrain>,
    /// The errors that the samples show.
    pub(crate) problems: Vec<Problem>,
    /// Their other problems.
    pub(crate) notices: Vec<Problem>,
}

/// The part of a group's metadata that the sampler needs. Reloaded when the revision changes.
pub(crate) struct SampledGroup {
    pub(crate) revision: StoreRevision,
    pub(crate) created_at: Timestamp,
    pub(crate) read_set: ShardSet,
    /// `read_set`, and the removed shards that a stale producer could still write to.
    pub(crate) known: ShardSet,
    /// Shards that a pause or a seek keeps unassigned.
    pub(crate) paused: ShardSet,
    /// The ID and the shards of the running seek.
    pub(crate) seek: Option<(String, ShardSet)>,
    /// The longest rebalance timeout of the group and its live members.
    pub(crate) rebalance_timeout: Duration,
    /// The longest rebalance timeout that the coordinator allows.
    pub(crate) longest_job: Duration,
    pub(crate) has_members: bool,
    owners: BTreeMap<u32, Box<str>>,
    /// The `instanceId` of each live member that has one.
    instances: BTreeMap<Box<str>, Box<str>>,
    /// The shards that their owners have to release.
    pub(crate) revoked: ShardSet,
    /// The shards that the running migration removes.
    pub(crate) removed: ShardSet,
    /// When the running migration began, in Redis time.
    pub(crate) resizing_since: Option<Timestamp>,
    /// The shards that each stored migration has drained, and when it last changed.
    retired: Vec<(ShardSet, Timestamp)>,
    pub(crate) ordering: KeyOrder,
}

impl SampledGroup {
    pub(crate) fn of(group: &Group, defaults: &Settings) -> Self {
        let member_timeouts = group.live_members().map(|(_, member)| member.rebalance_timeout_ms);
        let longest_timeout_ms =
            member_timeouts.fold(group.settings(defaults).rebalance_timeout_ms, u64::max);
        let instances = group
            .live_members()
            .filter_map(|(id, _)| Some((id.as_str().into(), group.instance_id_of(id)?.into())));
        let mut revoked = ShardSet::new();
        for (id, member) in group.live_members() {
            revoked.extend(member.ownership().minus(&group.target(id)).iter());
        }
        SampledGroup {
            revision: group.store_revision,
            created_at: group.created_at,
            read_set: group.read_set().to_set(),
            known: group.known_shards(),
            paused: group.paused_shards(),
            seek: group.controls.seek.as_ref().map(|seek| (seek.seek_id.clone(), seek.shards())),
            rebalance_timeout: Duration::from_millis(longest_timeout_ms),
            longest_job: Duration::from_millis(defaults.max_rebalance_timeout_ms),
            has_members: group.live_members().next().is_some(),
            owners: group.owners().into_iter().map(|(shard, id)| (shard, id.into())).collect(),
            instances: instances.collect(),
            revoked,
            removed: group.active_migration().map(|migration| migration.removed()).unwrap_or_default(),
            resizing_since: group.active_migration().map(|migration| migration.created_at),
            retired: group
                .migrations
                .values()
                .map(|migration| (migration.retired.clone(), migration.updated_at))
                .collect(),
            ordering: group.ordering.clone(),
        }
    }

    /// Returns whether the group had finished a message when a scale-in removed its shard.
    pub(crate) fn has_drained(&self, shard: u32, id: EntryId) -> bool {
        self.retired
            .iter()
            .any(|(shards, at)| shards.contains(shard) && id.milliseconds < at.as_millis().unsigned_abs())
    }

    /// Returns whether a seek, a scale-in or a wait for key order is in progress.
    pub(crate) fn is_in_transition(&self) -> bool {
        self.seek.is_some() || !self.removed.is_empty() || self.ordering.is_waiting()
    }

    pub(crate) fn owner(&self, shard: u32) -> Option<&str> {
        self.owners.get(&shard).map(AsRef::as_ref)
    }

    /// Returns whether the shard's current owner wrote `report`.
    pub(crate) fn is_from_owner(&self, shard: u32, report: &ShardReport) -> bool {
        self.owner(shard)
            .is_some_and(|owner| report.is_from(owner, self.instances.get(owner).map(AsRef::as_ref)))
    }
}

impl Sample {
    /// Builds the sample that follows `previous`. [`Self::add_reports`] completes it.
    pub(crate) fn next(
        previous: Option<&Sample>,
        key: &GroupKey,
        group: Arc<SampledGroup>,
        readings: Readings<'_>,
        settings: &LagSettings,
    ) -> Sample {
        let unmanaged = drains::track_unmanaged(previous, &group, &readings);
        let Readings { at, shards: samples, wait, dead_letters, .. } = readings;
        let earlier = previous.map_or(&[][..], |previous| &previous.shards);
        let report_period = settings.stall_timeout * TRIMMED_REPORT_TIMEOUTS;
        let exempt = shards_exempt_from_stall(&group, &wait, previous);
        let mut shards = Vec::with_capacity(group.known.len());
        for (index, sample) in samples.iter().filter(|(index, _)| group.known.contains(**index)) {
            let position = earlier.binary_search_by_key(index, |(index, _)| *index).ok();
            let before = position.map(|position| &earlier[position].1);
            let mut state = ShardState::next(before, sample, key.consumer_group(), group.created_at, at);
            if let (Some(previous), Some(before)) = (previous, before)
                && previous.group.revision == group.revision
            {
                state.backdate(before, at - previous.at);
            }
            // An instance that has just started must not give a group without consumers another timeout.
            if previous.is_none() && !group.has_members {
                state.backdate_by(settings.stall_timeout);
            }
            state.trimmed.take_if(|trimmed| at - trimmed.at > report_period);
            if let Some(head) = &mut state.head {
                // The stall timeout starts when the pause or the wait ends. A seek has its own timeout.
                if exempt.contains(*index) {
                    head.restart_timeout(at);
                }
                // A new owner gets the full timeout. Only one does, so that a crash loop still stalls.
                let owner = group.owner(*index);
                let is_new =
                    owner.is_some() && previous.is_some_and(|previous| previous.group.owner(*index) != owner);
                if is_new && !head.has_changed_owner {
                    head.has_changed_owner = true;
                    head.restart_timeout(at);
                }
            }
            shards.push((*index, state));
        }
        let unreadable = Backlog {
            lag_is_at_least: true,
            entries_added: Some(0),
            memory_bytes: Some(0),
            ..Backlog::default()
        };
        let assigned = shards.iter().filter(|(index, _)| group.read_set.contains(*index));
        let mut seeking_since = at;
        let mut waiting_since = at;
        let mut disrupted_at = None;
        if let Some(previous) = previous {
            let has_same_owners = previous.group.owners == group.owners;
            disrupted_at = if has_same_owners { previous.disrupted_at } else { Some(at) };
            if previous.group.seek == group.seek {
                seeking_since = previous.seeking_since;
            }
            if !previous.wait.blocking.is_empty() && !wait.blocking.is_empty() {
                waiting_since = previous.waiting_since;
            }
        }
        let total = Backlog::sum(assigned.map(|(_, state)| state.backlog.unwrap_or(unreadable)));
        let redis_time = samples.values().find_map(|sample| match sample {
            ShardSample::Stream(stream) => Some(stream.now),
            ShardSample::Absent | ShardSample::OtherType(_) => None,
        });
        let mut sample = Sample {
            group,
            at,
            redis_time,
            shards,
            total,
            oldest_unpaused_age_ms: 0,
            blocked_messages: 0,
            retained: RetainedJobs::default(),
            activity: BTreeMap::new(),
            harm: GroupHarm::default(),
            failures: None,
            disrupted_at,
            seeking_since,
            wait,
            waiting_since,
            // Dropping the count after a failed read would resolve its alert.
            dead_letters: dead_letters.or(previous.and_then(|previous| previous.dead_letters)),
            dead_letters_are_outdated: dead_letters.is_none(),
            rates: Rates::default(),
            changed_at: None,
            unmanaged,
            drains: Vec::new(),
            problems: Vec::new(),
            notices: Vec::new(),
        };
        if let Some(previous) = previous {
            sample.rates = previous.rates.followed_by(sample.interval_since(previous));
            sample.changed_at = if sample.differs_from(previous) { Some(at) } else { previous.changed_at };
        }
        sample
    }

    /// Restarts the stall timeouts after Redis could not be read, which has stopped the consumers too.
    ///
    /// An error that began before the outage remains. Each message is forgiven only once, so that
    /// frequent failures cannot hide a stall.
    pub(crate) fn forgive_outage(&mut self, previous: &Sample) {
        self.disrupted_at = Some(self.at);
        for (index, state) in &mut self.shards {
            let had_error = previous.problems.iter().any(|problem| problem.shards.contains(*index));
            if !had_error && let Some(head) = state.head.as_mut().filter(|head| !head.has_seen_outage) {
                head.has_seen_outage = true;
                head.restart_timeout(self.at);
            }
        }
    }

    /// Exempts what waits for a retained job from the stall timeout.
    pub(crate) fn add_retained(&mut self, previous: Option<&Sample>, records: &RetainedShards) {
        self.retained = RetainedJobs::next(previous, self, records);
        retained::restart_timeouts(self);
    }

    /// Adds what the `reports` of the shards' owners say, and the failures and stalled drains that follow.
    pub(crate) fn add_reports(
        &mut self,
        previous: Option<&Sample>,
        key: &GroupKey,
        reports: &BTreeMap<u32, ShardReport>,
        settings: &LagSettings,
    ) {
        reports::apply(self, previous, reports, settings.stall_timeout);
        let group = &self.group;
        let unpaused = self
            .shards
            .iter()
            .filter(|(index, _)| group.read_set.contains(*index) && !group.paused.contains(*index));
        let longest_wait = unpaused.map(|(index, state)| reports::longest_wait(self, *index, state)).max();
        self.oldest_unpaused_age_ms = millis(longest_wait.unwrap_or_default()).unsigned_abs();
        let blocked = self.activity.values().map(|activity| activity.blocked_messages);
        self.blocked_messages = blocked.fold(0, u64::saturating_add).min(self.total.lag);
        self.harm = GroupHarm::of(self);
        self.failures = Failures::find(self, previous, reports, settings);
        self.drains = drains::find(key, self, previous, settings.stall_timeout);
    }

    /// Returns whether more messages have lately failed than succeeded, so that failures explain a backlog.
    ///
    /// A failing key counts once, because by default it is retried at least once within the rates' window.
    pub(crate) fn mostly_fails(&self) -> bool {
        let Some(finished) = self.rates.finished() else { return false };
        let failing_keys = self.activity.values().filter_map(|activity| Some(activity.failing?.keys));
        failing_keys.fold(finished.dead_lettered, u64::saturating_add) > finished.handled
    }

    /// Returns whether the latest samples have seen the number of dead letters rise.
    pub(crate) fn has_new_dead_letters(&self) -> bool {
        self.rates.dead_letter().is_some_and(|Rate(rate)| rate > 0.0)
    }

    pub(crate) fn shard(&self, shard: u32) -> Option<&ShardState> {
        let position = self.shards.binary_search_by_key(&shard, |(index, _)| *index).ok()?;
        Some(&self.shards[position].1)
    }

    /// Returns whether messages of other keys wait for as long as a message of the shard does.
    pub(crate) fn holds_up_other_keys(&self, shard: u32) -> bool {
        let backlog = self.shard(shard).and_then(|state| state.backlog);
        let blocks_own_shard = backlog.is_some_and(|backlog| backlog.lag > 1)
            && self.activity.get(&shard).is_some_and(|activity| activity.is_shard_blocked);
        let blocks_other_shards = self.wait.blocking.contains(shard)
            && !self.wait.delayed.is_empty()
            && self.group.ordering.group_wait_cause().is_some();
        blocks_own_shard || blocks_other_shards
    }

    fn interval_since(&self, previous: &Sample) -> Interval {
        let readable = self.shards.iter().filter(|(_, state)| state.fault.is_none());
        let shards: Option<Vec<_>> = readable.map(|(_, state)| state.throughput).collect();
        let sum = |count: fn(&Throughput) -> Option<u64>| {
            shards.as_ref()?.iter().try_fold(0_u64, |sum, shard| Some(sum.saturating_add(count(shard)?)))
        };
        Interval {
            length: self.at - previous.at,
            published: sum(|shard| Some(shard.published)),
            acknowledged: sum(|shard| shard.acknowledged),
            dead_lettered: self
                .dead_letters
                .zip(previous.dead_letters)
                .map(|(now, before)| now.saturating_sub(before)),
        }
    }

    fn differs_from(&self, previous: &Sample) -> bool {
        let facts = |sample: &Sample| (sample.group.revision, sample.total.length, sample.dead_letters);
        let cursor = |(_, state): &(u32, ShardState)| state.cursor;
        facts(self) != facts(previous)
            || self.shards.iter().map(cursor).ne(previous.shards.iter().map(cursor))
    }
}

/// Returns the shards that are not expected to make progress.
fn shards_exempt_from_stall(group: &SampledGroup, wait: &Wait, previous: Option<&Sample>) -> ShardSet {
    // A paused shard is expected to make progress only if unpaused shards or a scale-in wait for it.
    let is_awaited = group.seek.is_none() && !wait.delayed.minus(&group.paused).is_empty();
    let mut exempt = if is_awaited { group.paused.minus(&wait.blocking) } else { group.paused.clone() };
    if group.seek.is_none() {
        exempt = exempt.minus(&group.removed);
    }
    exempt.extend(wait.delayed.iter().filter(|shard| group.owner(*shard).is_some()));
    if let Some(previous) = previous {
        // The timeout of such a shard kept running during its pause, so restart it on a resume.
        let resumed = previous.group.paused.minus(&group.paused);
        exempt.extend(resumed.iter());
    }
    exempt
}
