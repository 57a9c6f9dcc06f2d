//! Watches idle streams at little cost (ADR 0011).
//!
//! Only their counters are read, less often the longer they stay the same, and a stream is sampled
//! only if they have changed. A request for the samples has the counters read first.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use rsc_actors::runtime::backoff::quiet_delay;
use rsc_actors::runtime::time::millis;
use rsc_group_core::ShardSet;
use rsc_protocol::GroupKey;
use rsc_store::{CounterOptions, ShardCounters};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::sampler::{Sampler, Streams};
use crate::LagSettings;
use crate::monitoring::sample::Sample;
use crate::monitoring::sample::rates::Interval;
use crate::monitoring::sample::shard::ShardState;
use crate::stream::samples::{IdleShards, MAX_CONCURRENT_READS, unix_millis};

/// An idle stream is checked once in this many rounds at least.
const MAX_ROUNDS_PER_CHECK: u32 = 4;
/// A request about several streams does not wait for the counters of more shards than this.
const MAX_REFRESHED_SHARDS: usize = 1_024;

/// The work of one round, by stream prefix.
pub(super) struct Plan {
    /// The streams to sample.
    pub(super) active: Vec<String>,
    /// The streams to sample only if their counters changed.
    pub(super) idle: Vec<String>,
}

/// The reason why an idle stream is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    Round,
    Request,
}

/// An idle stream. Sorts by the time of its next check.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct IdleStream<'s> {
    due_at: Instant,
    shard_count: usize,
    prefix: &'s String,
}

/// Returns the longest time between two checks of a stream, which ends before its sample is stale.
fn longest_delay(settings: &LagSettings) -> Duration {
    let interval = settings.sample_interval;
    (settings.stall_timeout * 2 / 3).min(interval * MAX_ROUNDS_PER_CHECK).max(interval)
}

/// Returns when an idle group has to be checked again.
fn next_check(sample: &Sample, settings: &LagSettings) -> Instant {
    // The rates are averages over a number of checks, and must reach zero in time.
    if !sample.rates.are_zero() {
        return sample.at + settings.sample_interval;
    }
    let quiet = sample.changed_at.map_or(Duration::MAX, |changed_at| sample.at - changed_at);
    sample.at + quiet_delay(quiet, settings.sample_interval, longest_delay(settings))
}

/// Removes and returns the streams to check in this round: all that are due, and further ones up to an
/// equal share, which keeps the load of many streams even.
fn take_due(idle: &mut Vec<IdleStream<'_>>, settings: &LagSettings, now: Instant) -> Vec<String> {
    let interval = settings.sample_interval;
    let shard_count: usize = idle.iter().map(|stream| stream.shard_count).sum();
    let share = (shard_count as f64 * interval.div_duration_f64(longest_delay(settings))) as usize;
    let mut due_streams = 0;
    let mut due_shards = 0;
    idle.sort_unstable();
    for stream in idle.iter() {
        let is_due = stream.due_at <= now + interval / 2;
        due_shards += stream.shard_count;
        if due_shards > share && !is_due {
            break;
        }
        due_streams += 1;
    }
    idle.drain(..due_streams).map(|stream| stream.prefix.clone()).collect()
}

impl Sampler {
    /// Decides which streams this round reads.
    pub(super) fn plan(&self, streams: &Streams) -> Plan {
        let mut active = Vec::new();
        let mut idle = Vec::new();
        for (prefix, keys) in streams {
            let samples = self.idle_samples(keys).unwrap_or_default();
            let due_at = samples.iter().map(|sample| next_check(sample, &self.settings)).min();
            match due_at {
                Some(due_at) if !self.has_newer_metadata(keys, &samples) => {
                    idle.push(IdleStream { due_at, shard_count: samples[0].shards.len().max(1), prefix });
                }
                _ => active.push(prefix.clone()),
            }
        }
        Plan { active, idle: take_due(&mut idle, &self.settings, Instant::now()) }
    }

    /// Returns the latest samples of a stream's groups, if all of them are idle.
    fn idle_samples(&self, keys: &[GroupKey]) -> Option<Vec<Arc<Sample>>> {
        let idle_sample = |key| {
            let entry = self.groups.get(key).filter(|entry| entry.error.is_none())?;
            entry.sample.clone().filter(|sample| is_idle(sample))
        };
        keys.iter().map(idle_sample).collect()
    }

    /// Returns whether the actor of one of the groups has seen a change that its sample lacks.
    fn has_newer_metadata(&self, keys: &[GroupKey], samples: &[Arc<Sample>]) -> bool {
        keys.iter().zip(samples).any(|(key, sample)| {
            let cached = self.catalog.registry.stats(key).and_then(|actor| actor.revision());
            cached > Some(sample.group.revision)
        })
    }

    /// Returns those groups of a stream that a round has found.
    fn groups_of(&self, prefix: &str) -> Vec<GroupKey> {
        let mut keys = self.catalog.registry.groups_of(prefix);
        keys.retain(|key| self.groups.contains_key(key));
        keys
    }

    /// Describes the shards of a stream, if it is idle and its samples show its oldest message.
    pub(crate) fn idle_shards(&self, prefix: &str) -> Option<IdleShards> {
        let samples = self.idle_samples(&self.groups_of(prefix))?;
        let mut shards = ShardSet::new();
        let mut oldest_age = None;
        for sample in &samples {
            let now_ms = unix_millis(sample.redis_time?);
            for (index, state) in &sample.shards {
                shards.insert(*index);
                if state.backlog.is_some_and(|backlog| backlog.length > 0) {
                    let sampled_age =
                        Duration::from_millis(now_ms.saturating_sub(state.first_id?.milliseconds));
                    oldest_age = oldest_age.max(Some(sampled_age + sample.at.elapsed()));
                }
            }
        }
        Some(IdleShards {
            epoch: samples.iter().map(|sample| sample.group.ordering.layout.epoch).max()?,
            shards,
            oldest_age,
            sample_age: samples.iter().map(|sample| sample.at.elapsed()).max()?,
        })
    }

    fn is_older_than_interval(&self, sample: &Sample) -> bool {
        sample.at.elapsed() > self.settings.sample_interval
    }

    /// Returns whether a stream is idle, and has older samples than it would have otherwise.
    pub(crate) fn is_outdated(&self, prefix: &str) -> bool {
        let samples = self.idle_samples(&self.groups_of(prefix)).unwrap_or_default();
        samples.iter().any(|sample| self.is_older_than_interval(sample))
    }

    /// Returns the [outdated](Self::is_outdated) streams that `includes` accepts, or none if they are too many.
    pub(crate) fn outdated_streams(&self, includes: impl Fn(&str) -> bool) -> Vec<String> {
        let mut prefixes = BTreeSet::new();
        let mut shard_count = 0;
        for entry in self.groups.iter().filter(|entry| includes(entry.key().stream_prefix())) {
            // Each round retries a failed stream, and a request would only wait for that.
            let Some(sample) = entry.sample.as_deref().filter(|_| entry.error.is_none()) else { continue };
            if self.is_older_than_interval(sample) && is_idle(sample) {
                prefixes.insert(entry.key().stream_prefix().to_owned());
                shard_count += sample.shards.len();
            }
            if shard_count > MAX_REFRESHED_SHARDS && prefixes.len() > 1 {
                return Vec::new();
            }
        }
        Vec::from_iter(prefixes)
    }

    /// Checks those of the streams that are [outdated](Self::is_outdated), and samples those that have changed.
    pub(crate) async fn refresh(&self, prefixes: Vec<String>) {
        let refresh_one = |prefix: String| async move {
            let _turn = self.take_turn(&prefix).await;
            let keys = self.groups_of(&prefix);
            if self.is_outdated(&prefix) && !self.confirm_idle(&prefix, &keys, Occasion::Request).await {
                self.sample_or_record_failure(&prefix, &keys).await;
            }
        };
        stream::iter(prefixes).for_each_concurrent(MAX_CONCURRENT_READS, refresh_one).await;
    }

    /// Waits until no other task updates the samples of a stream.
    pub(super) async fn take_turn(&self, prefix: &str) -> OwnedMutexGuard<()> {
        let turn = Arc::clone(&self.turns.entry(prefix.to_owned()).or_default());
        turn.lock_owned().await
    }

    /// Renews the samples of an idle stream and returns true, if its counters show no change.
    pub(super) async fn confirm_idle(&self, prefix: &str, keys: &[GroupKey], occasion: Occasion) -> bool {
        let at = Instant::now();
        let is_unchanged = self.is_unchanged(prefix, keys, occasion).await == Some(true);
        if is_unchanged {
            self.renew(keys, at);
        }
        is_unchanged
    }

    /// Compares a stream's counters with its samples. `None` means that it cannot tell.
    async fn is_unchanged(&self, prefix: &str, keys: &[GroupKey], occasion: Occasion) -> Option<bool> {
        let store = &self.storage.store;
        let messages = store.message_store()?;
        let samples = self.idle_samples(keys)?;
        let shards: ShardSet = samples.iter().flat_map(|sample| sample.group.known.iter()).collect();
        // A sample lacks the last ID if reading it would copy a large message.
        let mut states = samples.iter().flat_map(|sample| &sample.shards);
        let with_last_id =
            states.all(|(_, state)| state.backlog.is_none() || state.last_generated_id.is_some());
        let shard_cost = if with_last_id { shards.len() } else { shards.len() / 2 };
        self.spend((shard_cost + keys.len()) as u64).await;
        let counters =
            messages.shard_counters(prefix, &shards, CounterOptions { with_last_id }).await.ok()?;
        for (key, sample) in keys.iter().zip(&samples) {
            let matches = |(index, state): &(u32, ShardState)| {
                is_at_rest(state, counters.get(index), key.consumer_group())
            };
            if !sample.shards.iter().all(matches)
                || store.read_version(key).await.ok()??.revision != sample.group.revision
            {
                return Some(false);
            }
            if (occasion == Occasion::Request || may_have_other_dead_letters(sample))
                && messages.dead_letter_count(key).await.ok()? != sample.dead_letters
            {
                return Some(false);
            }
        }
        Some(true)
    }

    /// Records that the samples of `keys` still hold at `at`.
    fn renew(&self, keys: &[GroupKey], at: Instant) {
        for key in keys {
            // Skips a sample whose `Arc` is shared; the next round renews it.
            if let Some(mut entry) = self.groups.get_mut(key)
                && let Some(sample) = entry.sample.as_mut().and_then(Arc::get_mut)
            {
                renew_sample(sample, at);
                entry.extend_history(self.stale_after());
            }
        }
    }
}

fn renew_sample(sample: &mut Sample, at: Instant) {
    let length = at - sample.at;
    let nothing = Interval { length, published: Some(0), acknowledged: Some(0), dead_lettered: Some(0) };
    sample.rates = sample.rates.followed_by(nothing);
    sample.redis_time = sample.redis_time.map(|time| time.plus(millis(length)));
    sample.at = at;
    sample.waiting_since = at;
}

/// Returns whether an idle group's dead letters have to be counted again.
fn may_have_other_dead_letters(sample: &Sample) -> bool {
    // An idle group adds no dead letters, so only a nonzero count can change.
    sample.dead_letters != Some(0) || sample.dead_letters_are_outdated
}

/// Returns whether a group has nothing to do or to report, and its last sample showed no change.
fn is_idle(sample: &Sample) -> bool {
    sample.shards.iter().all(|(_, state)| state.head.is_none())
        && sample.problems.is_empty()
        && sample.notices.is_empty()
        // The report of an outage follows its dead letters, and changes no counter.
        && !sample.has_new_dead_letters()
        && sample.harm.percent == 0
        && !sample.group.is_in_transition()
        && sample.changed_at != Some(sample.at)
}

/// Returns whether the counters prove that the group `name` still has no backlog and has read nothing.
fn is_at_rest(state: &ShardState, counters: Option<&ShardCounters>, name: &str) -> bool {
    let (Some(backlog), Some(shard)) = (state.backlog, counters) else {
        return state.backlog.is_none() && counters.is_none();
    };
    // Trimming can keep the length the same while messages arrive.
    let is_read = |unread| match shard.last_generated_id {
        Some(last_id) => state.last_generated_id == Some(last_id),
        None => unread == Some(0) || shard.length == 0,
    };
    let group = shard.groups.get(name);
    shard.length == backlog.length
        && group
            .is_some_and(|group| group.cursor == state.cursor && group.pending == 0 && is_read(group.unread))
}

#[cfg(test)]
mod tests {
    use rsc_protocol::Timestamp;
    use rsc_protocol::monitoring::EntryId;
    use rsc_protocol::problems::ProblemKind;
    use rsc_store::{GroupSample, ShardSample, StreamSample};

    use super::*;
    use crate::monitoring::problems;
    use crate::monitoring::sample::ordering::Wait;
    use crate::monitoring::sample::{Readings, SampledGroup};

    #[test]
    fn checks_every_stream_before_its_sample_is_stale_and_not_much_more_often() {
        let settings = LagSettings::default();
        let delay = longest_delay(&settings);
        for stream_count in [1, 4, 200] {
            let started = Instant::now();
            let prefixes: Vec<String> = (0..stream_count).map(|number| number.to_string()).collect();
            let checked = |prefix, at: Instant| IdleStream { due_at: at + delay, shard_count: 300, prefix };
            let mut idle: Vec<_> = prefixes.iter().map(|prefix| checked(prefix, started)).collect();
            let mut checks = 0;
            for round in 1..=120_u32 {
                let now = started + settings.sample_interval * round;
                assert!(idle.iter().all(|stream| stream.due_at >= now), "{stream_count}");
                let due = take_due(&mut idle, &settings, now);
                checks += due.len();
                idle.extend(
                    prefixes.iter().filter(|prefix| due.contains(prefix)).map(|prefix| checked(prefix, now)),
                );
            }
            assert_eq!(checks, stream_count * 30);
        }
    }

    #[test]
    fn checks_less_often_the_longer_nothing_has_changed() {
        let changed_at = Instant::now();
        let mut idle = Sample { changed_at: Some(changed_at), ..sample(None, changed_at, 0, None) };
        let delays = [5, 20, 3_600].map(|quiet| {
            renew_sample(&mut idle, changed_at + Duration::from_secs(quiet));
            (next_check(&idle, &LagSettings::default()) - idle.at).as_secs()
        });
        assert_eq!(delays, [5, 10, 20]);
    }

    /// Samples one shard whose `unread` messages were published 45 s ago.
    fn sample(previous: Option<&Sample>, at: Instant, unread: u64, dead_letters: Option<u64>) -> Sample {
        let next_id = (unread > 0).then_some(EntryId { milliseconds: 55_000, sequence: 0 });
        let stream = StreamSample {
            now: Timestamp::from_millis(100_000),
            length: unread,
            memory_bytes: None,
            has_large_messages: false,
            first_id: next_id,
            last_generated_id: next_id,
            entries_added: Some(unread),
            max_deleted_id: None,
            counter_scope: rsc_store::CounterScope::Persistent,
            counted_seconds: None,
            groups: [("g".to_owned(), GroupSample { unread, next_id, ..GroupSample::default() })].into(),
            cost: 1,
        };
        let shards = std::collections::BTreeMap::from([(0, ShardSample::Stream(stream))]);
        let readings =
            Readings { at, shards: &shards, coordinated: &[], wait: Wait::default(), dead_letters };
        let key = GroupKey::new("orders", "g").unwrap();
        let group = Arc::new(SampledGroup::owned_by("m", 1));
        let settings = LagSettings::default();
        let mut sample = Sample::next(previous, &key, group, readings, &settings);
        problems::add_to_sample(&mut sample, previous, &key, &std::collections::BTreeMap::new(), &settings);
        sample
    }

    #[test]
    fn a_stall_counts_from_the_last_check() {
        let started = Instant::now();
        for (checked_after, is_stalled) in [(10, true), (55, false)] {
            let mut idle = sample(None, started, 0, None);
            renew_sample(&mut idle, started + Duration::from_secs(checked_after));
            let next = sample(Some(&idle), started + Duration::from_mins(1), 1, None);
            let has_stall = next.notices.iter().any(|problem| problem.kind == ProblemKind::Stalled);
            assert_eq!(has_stall, is_stalled, "{:?}", next.notices);
        }
    }

    #[test]
    fn a_failed_dead_letter_count_keeps_the_last_one_and_is_repeated() {
        let now = Instant::now();
        assert!(may_have_other_dead_letters(&sample(None, now, 0, None)));
        for count in [0, 7] {
            let counted = sample(None, now, 0, Some(count));
            assert_eq!(may_have_other_dead_letters(&counted), count > 0);
            let failed = sample(Some(&counted), now, 0, None);
            assert_eq!(failed.dead_letters, Some(count));
            assert!(may_have_other_dead_letters(&failed));
        }
    }
}
