//! Watches many idle streams at little cost (protocol: "Lag and message flow", ADR 0034).
//!
//! Their counters are read in turn, and a stream is sampled only if they changed. One instance does
//! this for all, and lists the streams that are not idle in Redis. A peer can miss a listing, so it
//! also checks each stream itself, but far less often.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_actors::runtime::time::millis;
use rsc_core::ShardSet;
use rsc_protocol::GroupKey;
use rsc_store::ShardCounters;
use serde::{Deserialize, Serialize};

use super::sampler::{Sample, Sampler, Streams};
use super::shard::ShardState;
use crate::LagSettings;

/// Up to this many idle shards are sampled like any other.
const FEW_SHARDS: usize = 256;
/// With more active streams than this, each instance watches the idle ones itself.
const MAX_SHARED_STREAMS: usize = 2_000;
/// The list expires after this many sample intervals, so that another instance takes over.
const SHARED_INTERVALS: u32 = 3;
/// A peer of the watching instance checks each idle stream within this many stall timeouts.
const PEER_CHECK_TIMEOUTS: u32 = 10;

/// The work of one round, by stream prefix.
pub(super) struct Plan {
    /// The streams to sample.
    pub(super) active: Vec<String>,
    /// The streams to sample only if their counters changed.
    pub(super) idle: Vec<String>,
    /// Whether this instance watches the idle streams for all.
    pub(super) is_watching: bool,
}

/// The value that the watching instance stores.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ActiveStreams {
    instance_id: String,
    streams: BTreeSet<String>,
}

/// An idle stream. Sorts by the time of its last check.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct IdleStream<'s> {
    verified_at: Instant,
    shard_count: usize,
    prefix: &'s String,
}

/// The pace at which an instance checks the idle streams.
struct Schedule {
    /// The time between rounds.
    interval: Duration,
    /// Each stream is checked within this time.
    period: Duration,
    /// No stream is checked again sooner than this.
    min_gap: Duration,
}

impl Schedule {
    /// Checks each stream before its sample is stale.
    fn of_watcher(settings: &LagSettings) -> Self {
        let interval = settings.sample_interval;
        let period = (settings.stall_timeout * 2 / 3).max(interval);
        Schedule { interval, period, min_gap: Duration::ZERO }
    }

    /// Adds little to the watcher's load, even if one stream is larger than a round's share.
    fn of_peer(settings: &LagSettings) -> Self {
        let interval = settings.sample_interval;
        let period = settings.stall_timeout.max(interval) * PEER_CHECK_TIMEOUTS;
        Schedule { interval, period, min_gap: period / 2 }
    }

    /// Removes and returns the streams to check in this round: an equal share, which keeps the load
    /// even, and all that are overdue.
    fn take_due(&self, idle: &mut Vec<IdleStream<'_>>, now: Instant) -> Vec<String> {
        let shard_count: usize = idle.iter().map(|stream| stream.shard_count).sum();
        let share = (shard_count as f64 * self.interval.div_duration_f64(self.period)).ceil() as usize;
        let mut due_streams = 0;
        let mut due_shards = 0;
        idle.sort_unstable();
        for stream in idle.iter() {
            let age = now.saturating_duration_since(stream.verified_at);
            let is_overdue = age >= self.period + self.interval / 2;
            if age < self.min_gap || (due_shards >= share && !is_overdue) {
                break;
            }
            due_streams += 1;
            due_shards += stream.shard_count;
        }
        idle.drain(..due_streams).map(|stream| stream.prefix.clone()).collect()
    }
}

/// The reason to believe that an idle stream has not changed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// This instance has read its counters.
    Counters,
    /// The watching instance does not list it as active.
    Unlisted,
}

impl Sampler {
    /// Decides which streams this round reads, and renews the samples that another instance vouches for.
    pub(super) async fn plan(&self, streams: &Streams) -> Plan {
        let (active, mut idle) = self.split(streams);
        let mut plan = Plan { active, idle: Vec::new(), is_watching: false };
        let shard_count: usize = idle.iter().map(|stream| stream.shard_count).sum();
        if shard_count <= FEW_SHARDS {
            plan.active.extend(idle.iter().map(|stream| stream.prefix.clone()));
            return plan;
        }
        let Some(listed) = self.active_streams_of_peer().await else {
            plan.is_watching = true;
            plan.idle = Schedule::of_watcher(&self.settings).take_due(&mut idle, Instant::now());
            return plan;
        };
        let (changed, mut unlisted): (Vec<_>, Vec<_>) =
            idle.into_iter().partition(|stream| listed.contains(stream.prefix));
        plan.active.extend(changed.iter().map(|stream| stream.prefix.clone()));
        let now = Instant::now();
        plan.idle = Schedule::of_peer(&self.settings).take_due(&mut unlisted, now);
        for stream in unlisted {
            self.renew(streams.get(stream.prefix).into_iter().flatten(), now, Evidence::Unlisted);
        }
        plan
    }

    /// Returns the active and the idle streams.
    fn split<'s>(&self, streams: &'s Streams) -> (Vec<String>, Vec<IdleStream<'s>>) {
        let mut active = Vec::new();
        let mut idle = Vec::new();
        for (prefix, keys) in streams {
            let samples = self.idle_samples(keys).unwrap_or_default();
            match samples.iter().min_by_key(|sample| sample.verified_at) {
                Some(oldest) => idle.push(IdleStream {
                    verified_at: oldest.verified_at,
                    shard_count: oldest.shards.len().max(1),
                    prefix,
                }),
                None => active.push(prefix.clone()),
            }
        }
        (active, idle)
    }

    /// Returns the latest samples of a stream's groups, if all of them are idle.
    fn idle_samples(&self, keys: &[GroupKey]) -> Option<Vec<Arc<Sample>>> {
        let idle_sample = |key| {
            let entry = self.groups.get(key).filter(|entry| entry.error.is_none())?;
            entry.sample.clone().filter(|sample| is_idle(sample, self.settings.stall_timeout))
        };
        keys.iter().map(idle_sample).collect()
    }

    /// Renews the samples of an idle stream and returns true, if its counters show no change.
    pub(super) async fn confirm_idle(&self, prefix: &str, keys: &[GroupKey]) -> bool {
        let at = Instant::now();
        let is_unchanged = self.is_unchanged(prefix, keys).await == Some(true);
        if is_unchanged {
            self.renew(keys, at, Evidence::Counters);
        }
        is_unchanged
    }

    /// Compares a stream's counters with its samples. `None` means that it cannot tell.
    async fn is_unchanged(&self, prefix: &str, keys: &[GroupKey]) -> Option<bool> {
        let store = &self.storage.store;
        let messages = store.message_store()?;
        let samples = self.idle_samples(keys)?;
        let shards: ShardSet = samples.iter().flat_map(|sample| sample.group.known.iter()).collect();
        let counters = messages.shard_counters(prefix, &shards).await.ok()?;
        self.spend((shards.len() / 2 + keys.len()) as u64).await;
        for (key, sample) in keys.iter().zip(&samples) {
            let matches = |(index, state): &(u32, ShardState)| {
                is_at_rest(state, counters.get(index), key.consumer_group())
            };
            if !sample.shards.iter().all(matches)
                || store.read_version(key).await.ok()??.revision != sample.group.revision
            {
                return Some(false);
            }
            if may_have_other_dead_letters(sample)
                && messages.dead_letter_count(key).await.ok()? != sample.dead_letters
            {
                return Some(false);
            }
        }
        Some(true)
    }

    /// Records that the samples of `keys` still hold at `at`.
    fn renew<'k>(&self, keys: impl IntoIterator<Item = &'k GroupKey>, at: Instant, evidence: Evidence) {
        for key in keys {
            // Skips a sample whose `Arc` is shared; the next round renews it.
            if let Some(mut entry) = self.groups.get_mut(key)
                && let Some(sample) = entry.sample.as_mut().and_then(Arc::get_mut)
            {
                renew_sample(sample, at, evidence);
                entry.extend_history(self.stale_after());
            }
        }
    }

    /// Returns the streams that are not idle, if another instance is watching the others.
    async fn active_streams_of_peer(&self) -> Option<BTreeSet<String>> {
        let stored = self.storage.store.message_store()?.active_streams().await.ok()??;
        let listed: ActiveStreams = serde_json::from_str(&stored).ok()?;
        (listed.instance_id != self.storage.settings.instance_id).then_some(listed.streams)
    }

    /// Tells the other instances which streams they have to sample.
    pub(super) async fn share_active_streams(&self, streams: &Streams) {
        let Some(messages) = self.storage.store.message_store() else { return };
        let (active, _) = self.split(streams);
        if active.len() > MAX_SHARED_STREAMS {
            return;
        }
        let instance_id = self.storage.settings.instance_id.clone();
        let listed = ActiveStreams { instance_id, streams: active.into_iter().collect() };
        let Ok(text) = serde_json::to_string(&listed) else { return };
        let ttl = self.settings.sample_interval * SHARED_INTERVALS;
        if let Err(error) = messages.set_active_streams(&text, ttl).await {
            tracing::debug!(%error, "failed to share the list of active streams");
        }
    }
}

fn renew_sample(sample: &mut Sample, at: Instant, evidence: Evidence) {
    sample.redis_time = sample.redis_time.map(|time| time.plus(millis(at - sample.at)));
    sample.at = at;
    sample.waiting_since = at;
    if evidence == Evidence::Counters {
        sample.verified_at = at;
    }
}

/// Returns whether an idle group's dead letters have to be counted again.
fn may_have_other_dead_letters(sample: &Sample) -> bool {
    // An idle group adds no dead letters, so only a nonzero count can change.
    sample.dead_letters != Some(0) || sample.dead_letters_are_outdated
}

/// Returns whether a group has nothing to do, and has not changed for `quiet_period`.
fn is_idle(sample: &Sample, quiet_period: Duration) -> bool {
    sample.shards.iter().all(|(_, state)| state.head.is_none())
        && sample.problems.is_empty()
        && !sample.group.is_in_transition()
        && sample.rates.are_zero()
        && sample.changed_at.is_none_or(|at| at.elapsed() > quiet_period)
}

/// Returns whether the counters prove that the group `name` still has no backlog and has read nothing.
fn is_at_rest(state: &ShardState, counters: Option<&ShardCounters>, name: &str) -> bool {
    let (Some(backlog), Some(shard)) = (state.backlog, counters) else {
        return state.backlog.is_none() && counters.is_none();
    };
    // Trimming can keep the length the same while messages arrive.
    let is_read = |unread| unread == Some(0) || shard.length == 0;
    let group = shard.groups.get(name);
    shard.length == backlog.length
        && group
            .is_some_and(|group| group.cursor == state.cursor && group.pending == 0 && is_read(group.unread))
}

#[cfg(test)]
mod tests {
    use rsc_protocol::Timestamp;
    use rsc_protocol::monitoring::EntryId;
    use rsc_store::{GroupSample, ShardSample, StreamSample};

    use super::*;
    use crate::lag::ordering::Wait;
    use crate::lag::sampler::{Readings, SampledGroup};

    /// Returns the number of checks in ten minutes, and the longest time that a stream went unchecked.
    fn simulate(schedule: &Schedule, stream_count: usize) -> (usize, Duration) {
        let started = Instant::now();
        let prefixes: Vec<String> = (0..stream_count).map(|number| number.to_string()).collect();
        let mut idle: Vec<_> = prefixes
            .iter()
            .map(|prefix| IdleStream { verified_at: started, shard_count: 300, prefix })
            .collect();
        let mut checks = 0;
        let mut longest = Duration::ZERO;
        for round in 1..=120_u32 {
            let now = started + schedule.interval * round;
            longest = idle.iter().map(|stream| now - stream.verified_at).fold(longest, Duration::max);
            let due = schedule.take_due(&mut idle, now);
            checks += due.len();
            for prefix in prefixes.iter().filter(|prefix| due.contains(prefix)) {
                idle.push(IdleStream { verified_at: now, shard_count: 300, prefix });
            }
        }
        (checks, longest)
    }

    #[test]
    fn a_peer_checks_every_stream_at_a_fraction_of_the_cost() {
        let settings = LagSettings::default();
        for stream_count in [1, 4, 200] {
            let (watcher_checks, watcher_gap) = simulate(&Schedule::of_watcher(&settings), stream_count);
            let (peer_checks, peer_gap) = simulate(&Schedule::of_peer(&settings), stream_count);
            assert!(watcher_gap <= Duration::from_secs(25), "{stream_count}: {watcher_gap:?}");
            assert!(peer_gap <= Duration::from_secs(305), "{stream_count}: {peer_gap:?}");
            assert!(peer_checks * 7 <= watcher_checks, "{stream_count}: {peer_checks} of {watcher_checks}");
        }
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
        sample.find_problems(previous, &key, &std::collections::BTreeMap::new(), &settings);
        sample
    }

    #[test]
    fn a_stall_counts_from_the_last_own_check() {
        let started = Instant::now();
        for (evidence, is_stalled) in [(Evidence::Unlisted, true), (Evidence::Counters, false)] {
            let mut idle = sample(None, started, 0, None);
            renew_sample(&mut idle, started + Duration::from_secs(55), evidence);
            let next = sample(Some(&idle), started + Duration::from_secs(60), 1, None);
            assert_ne!(next.problems.is_empty(), is_stalled, "{:?}", next.problems);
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
