//! Watches many idle streams at little cost (protocol: "Lag and message flow", ADR 0034).
//!
//! Their counters are read in turn, and a stream is sampled only if they changed. One instance does
//! this for all, and lists the streams that are not idle in Redis.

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

/// Up to this many idle shards are sampled like any other.
const FEW_SHARDS: usize = 256;
/// With more active streams than this, each instance watches the idle ones itself.
const MAX_SHARED_STREAMS: usize = 2_000;
/// The list expires after this many sample intervals, so that another instance takes over.
const SHARED_INTERVALS: u32 = 3;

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
    checked_at: Instant,
    shard_count: usize,
    prefix: &'s String,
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
        if let Some(listed) = self.active_streams_of_peer().await {
            for IdleStream { prefix, .. } in idle {
                match listed.contains(prefix) {
                    true => plan.active.push(prefix.clone()),
                    false => self.renew(streams.get(prefix).into_iter().flatten(), Instant::now()),
                }
            }
            return plan;
        }
        plan.is_watching = true;
        // Equal shares keep the load even, and each stream is checked before its sample is stale.
        let interval = self.settings.sample_interval;
        let period = (self.settings.stall_timeout * 2 / 3).max(interval);
        let share = (shard_count as f64 * interval.div_duration_f64(period)).ceil() as usize;
        let mut taken = 0;
        idle.sort_unstable();
        for stream in idle {
            if taken >= share && stream.checked_at.elapsed() < period + interval / 2 {
                break;
            }
            taken += stream.shard_count;
            plan.idle.push(stream.prefix.clone());
        }
        plan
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
        let samples = self.idle_samples(keys)?;
        let shards: ShardSet = samples.iter().flat_map(|sample| sample.group.known.iter()).collect();
        let counters = store.shard_counters(prefix, &shards).await.ok()?;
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
            // An idle group adds no dead letters, so only a nonzero count can change.
            if sample.dead_letters > Some(0)
                && store.dead_letter_count(key).await.ok()? != sample.dead_letters
            {
                return Some(false);
            }
        }
        Some(true)
    }

    /// Records that the samples of `keys` still hold at `at`.
    fn renew<'k>(&self, keys: impl IntoIterator<Item = &'k GroupKey>, at: Instant) {
        for key in keys {
            // Skips a sample whose `Arc` is shared; the next round renews it.
            if let Some(mut entry) = self.groups.get_mut(key)
                && let Some(sample) = entry.sample.as_mut().and_then(Arc::get_mut)
            {
                sample.redis_time = sample.redis_time.map(|time| time.plus(millis(at - sample.at)));
                sample.at = at;
                sample.waiting_since = at;
            }
        }
    }

    /// Returns the streams that are not idle, if another instance is watching the others.
    async fn active_streams_of_peer(&self) -> Option<BTreeSet<String>> {
        let stored = self.storage.store.active_streams().await.ok()??;
        let listed: ActiveStreams = serde_json::from_str(&stored).ok()?;
        (listed.instance_id != self.storage.settings.instance_id).then_some(listed.streams)
    }

    /// Tells the other instances which streams they have to sample.
    pub(super) async fn share_active_streams(&self, streams: &Streams) {
        let (active, _) = self.split(streams);
        if active.len() > MAX_SHARED_STREAMS {
            return;
        }
        let instance_id = self.storage.settings.instance_id.clone();
        let listed = ActiveStreams { instance_id, streams: active.into_iter().collect() };
        let Ok(text) = serde_json::to_string(&listed) else { return };
        let ttl = self.settings.sample_interval * SHARED_INTERVALS;
        if let Err(error) = self.storage.store.set_active_streams(&text, ttl).await {
            tracing::debug!(%error, "failed to share the list of active streams");
        }
    }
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
