//! Spares retention its visit to an idle stream that has no message outside its window.
//!
//! A visit takes two commands for each shard. The lag samples already show the oldest message.

use std::collections::HashMap;
use std::time::Duration;

use rsc_group_core::ShardSet;
use rsc_store::StreamSettings;

use crate::stream::samples::IdleShards;

/// An older sample is ignored, so that it delays trimming by this many index refresh intervals at most.
const MAX_SAMPLE_AGE_INTERVALS: u32 = 3;

/// Returns the samples of a stream if it is idle.
type IdleSamples = Box<dyn Fn(&str) -> Option<IdleShards> + Send + Sync>;

/// The shards that a visit has trimmed. They include removed ones, which the samples leave out.
#[derive(Clone)]
pub(crate) struct VisitedShards {
    /// The newest layout at that time. The stream gains no shard without a newer one.
    pub(crate) epoch: u64,
    pub(crate) shards: ShardSet,
}

pub(crate) struct IdleStreams {
    samples: IdleSamples,
    max_sample_age: Duration,
    /// By stream prefix.
    last_visits: HashMap<String, VisitedShards>,
}

impl IdleStreams {
    pub(crate) fn new(samples: IdleSamples, index_refresh_interval: Duration) -> Self {
        let max_sample_age = index_refresh_interval.saturating_mul(MAX_SAMPLE_AGE_INTERVALS);
        IdleStreams { samples, max_sample_age, last_visits: HashMap::new() }
    }

    pub(crate) fn record_visit(&mut self, prefix: &str, visited: VisitedShards) {
        self.last_visits.insert(prefix.to_owned(), visited);
    }

    /// Forgets the streams for which `has_retention` returns false.
    pub(crate) fn retain(&mut self, has_retention: impl Fn(&str) -> bool) {
        self.last_visits.retain(|prefix, _| has_retention(prefix));
    }

    /// Returns whether recent samples cover all shards of a stream, and show no message outside its window.
    pub(crate) fn has_nothing_to_trim(&self, prefix: &str, settings: &StreamSettings) -> bool {
        let (Some(visited), Some(window_ms)) = (self.last_visits.get(prefix), settings.retention_window_ms)
        else {
            return false;
        };
        (self.samples)(prefix).is_some_and(|idle| {
            idle.sample_age <= self.max_sample_age
                && idle.epoch == visited.epoch
                && visited.shards.minus(&idle.shards).is_empty()
                && idle.oldest_age.is_none_or(|age| age < Duration::from_millis(window_ms))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_only_a_stream_whose_samples_show_all_of_it_inside_the_window() {
        let is_skipped = |change: fn(&mut IdleShards)| {
            let samples = move |_: &str| {
                let mut idle = IdleShards {
                    epoch: 7,
                    shards: ShardSet::from(0..4),
                    oldest_age: Some(Duration::from_secs(59)),
                    sample_age: Duration::from_secs(20),
                };
                change(&mut idle);
                Some(idle)
            };
            let mut streams = IdleStreams::new(Box::new(samples), Duration::from_secs(10));
            streams.record_visit("a", VisitedShards { epoch: 7, shards: ShardSet::from(0..4) });
            let settings = StreamSettings { retention_window_ms: Some(60_000), ..StreamSettings::default() };
            streams.has_nothing_to_trim("a", &settings)
        };
        assert!(is_skipped(|_| {}));
        assert!(is_skipped(|idle| idle.oldest_age = None));
        assert!(!is_skipped(|idle| idle.oldest_age = Some(Duration::from_mins(1))));
        assert!(!is_skipped(|idle| idle.sample_age = Duration::from_secs(31)));
        assert!(!is_skipped(|idle| idle.shards = ShardSet::from(0..2)));
        assert!(!is_skipped(|idle| idle.epoch = 9));
    }
}
