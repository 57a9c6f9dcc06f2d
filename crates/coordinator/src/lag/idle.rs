//! Watches many idle streams at little cost (protocol: "Lag and message flow", ADR 0011).
//!
//! Their counters are read in turn, and a stream is sampled only if they changed.

use std::sync::Arc;
use std::time::Duration;

use rsc_actors::runtime::time::millis;
use rsc_core::ShardSet;
use rsc_protocol::GroupKey;
use rsc_store::ShardCounters;
use tokio::time::Instant;

use super::sampler::{Sample, Sampler, Streams};
use super::shard::ShardState;
use crate::LagSettings;

/// Up to this many idle shards are sampled like any other.
const FEW_SHARDS: usize = 256;

/// The work of one round, by stream prefix.
pub(super) struct Plan {
    /// The streams to sample.
    pub(super) active: Vec<String>,
    /// The streams to sample only if their counters changed.
    pub(super) idle: Vec<String>,
}

/// An idle stream. Sorts by the time of its last check.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct IdleStream<'s> {
    checked_at: Instant,
    shard_count: usize,
    prefix: &'s String,
}

/// Removes and returns the streams to check in this round: an equal share, which keeps the load even,
/// and all that are overdue.
fn take_due(idle: &mut Vec<IdleStream<'_>>, settings: &LagSettings, now: Instant) -> Vec<String> {
    let interval = settings.sample_interval;
    // Each stream is checked within this time, which is before its sample is stale.
    let period = (settings.stall_timeout * 2 / 3).max(interval);
    let shard_count: usize = idle.iter().map(|stream| stream.shard_count).sum();
    let share = (shard_count as f64 * interval.div_duration_f64(period)).ceil() as usize;
    let mut due_streams = 0;
    let mut due_shards = 0;
    idle.sort_unstable();
    for stream in idle.iter() {
        let age = now.saturating_duration_since(stream.checked_at);
        let is_overdue = age >= period + interval / 2;
        if due_shards >= share && !is_overdue {
            break;
        }
        due_streams += 1;
        due_shards += stream.shard_count;
    }
    idle.drain(..due_streams).map(|stream| stream.prefix.clone()).collect()
}

impl Sampler {
    /// Decides which streams this round reads.
    pub(super) fn plan(&self, streams: &Streams) -> Plan {
        let (mut active, mut idle) = self.split(streams);
        let shard_count: usize = idle.iter().map(|stream| stream.shard_count).sum();
        if shard_count <= FEW_SHARDS {
            active.extend(idle.iter().map(|stream| stream.prefix.clone()));
            return Plan { active, idle: Vec::new() };
        }
        Plan { active, idle: take_due(&mut idle, &self.settings, Instant::now()) }
    }

    /// Returns the active and the idle streams.
    fn split<'s>(&self, streams: &'s Streams) -> (Vec<String>, Vec<IdleStream<'s>>) {
        let mut active = Vec::new();
        let mut idle = Vec::new();
        for (prefix, keys) in streams {
            let samples = self.idle_samples(keys).unwrap_or_default();
            match samples.iter().min_by_key(|sample| sample.at) {
                Some(oldest) => idle.push(IdleStream {
                    checked_at: oldest.at,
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
            self.renew(keys, at);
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
    sample.redis_time = sample.redis_time.map(|time| time.plus(millis(at - sample.at)));
    sample.at = at;
    sample.waiting_since = at;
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
    use rsc_protocol::problems::ProblemKind;
    use rsc_store::{GroupSample, ShardSample, StreamSample};

    use super::*;
    use crate::lag::ordering::Wait;
    use crate::lag::sampler::{Readings, SampledGroup};

    #[test]
    fn checks_every_stream_before_its_sample_is_stale() {
        let settings = LagSettings::default();
        for stream_count in [1, 4, 200] {
            let started = Instant::now();
            let prefixes: Vec<String> = (0..stream_count).map(|number| number.to_string()).collect();
            let mut idle: Vec<_> = prefixes
                .iter()
                .map(|prefix| IdleStream { checked_at: started, shard_count: 300, prefix })
                .collect();
            for round in 1..=120_u32 {
                let now = started + settings.sample_interval * round;
                let longest_gap = idle.iter().map(|stream| now - stream.checked_at).max().unwrap();
                assert!(longest_gap <= Duration::from_secs(25), "{stream_count}: {longest_gap:?}");
                let due = take_due(&mut idle, &settings, now);
                for prefix in prefixes.iter().filter(|prefix| due.contains(prefix)) {
                    idle.push(IdleStream { checked_at: now, shard_count: 300, prefix });
                }
            }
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
    fn a_stall_counts_from_the_last_check() {
        let started = Instant::now();
        for (checked_after, is_stalled) in [(10, true), (55, false)] {
            let mut idle = sample(None, started, 0, None);
            renew_sample(&mut idle, started + Duration::from_secs(checked_after));
            let next = sample(Some(&idle), started + Duration::from_secs(60), 1, None);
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
