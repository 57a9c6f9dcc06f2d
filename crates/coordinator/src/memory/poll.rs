//! Polls the memory of the Redis nodes.
//!
//! [`Pressure`] trims a node that is short of memory at once. The check is a separate job, because its many
//! reads must not delay trimming.

use std::sync::Arc;
use std::time::Duration;

use rsc_actors::runtime::Job;
use rsc_actors::runtime::backoff::quiet_delay;
use rsc_store::{MemoryUsage, NodeMemory};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::Reading;
use super::thresholds::{TRIM_TARGET_PERCENT, is_short};
use crate::data::DataOperations;
use crate::data::retention::pressure::{Pressure, TrimOutcome, TrimRule};

/// At 1% of `maxmemory` a second, a node is full 30 s after default retention starts to shrink.
const MIN_DELAY: Duration = Duration::from_secs(1);
/// After a poll that found nothing to trim, the next one waits this many times as long as it took.
const IDLE_DELAY_FACTOR: u32 = 10;
const MAX_IDLE_DELAY: Duration = Duration::from_secs(10);
/// The longest delay while the memory use stays the same.
const MAX_QUIET_DELAY: Duration = Duration::from_secs(5);
/// Even then, a burst that would fill an empty node in this time is noticed before the node is full.
const BURST_FILL_TIME: Duration = Duration::from_secs(10);

/// Costs one `INFO` per node, and further reads only while a node is short of memory.
pub(crate) struct MemoryPoll {
    pub(super) data: Arc<DataOperations>,
    /// Empty before the first poll, and after one that failed.
    pub(super) reading: watch::Sender<Reading>,
    /// When the latest finished pass began. That pass has freed the memory that it could.
    pub(super) trimmed_as_of: watch::Sender<Option<Instant>>,
    /// Ends the wait for the next pass.
    pub(super) trim_wanted: Arc<Notify>,
    pressure: Pressure,
    last_trim: TrimOutcome,
    /// The reading with which later ones are compared, so that slow growth adds up to a change.
    baseline: Reading,
    /// When a reading last differed from the baseline, and replaced it.
    changed_at: Instant,
}

impl MemoryPoll {
    pub(crate) fn new(data: Arc<DataOperations>) -> Self {
        let reading = watch::Sender::new(Reading::new());
        MemoryPoll {
            data,
            reading,
            trimmed_as_of: watch::Sender::new(None),
            trim_wanted: Arc::default(),
            pressure: Pressure::default(),
            last_trim: TrimOutcome::NothingToTrim,
            baseline: Reading::new(),
            changed_at: Instant::now(),
        }
    }
}

impl Job for MemoryPoll {
    const NAME: &'static str = "memory_poll";
    const RUNS_AT_START: bool = true;

    async fn run_once(&mut self) {
        let Ok(messages) = self.data.storage.messages() else { return };
        let started_at = Instant::now();
        // The health check reports that Redis is unavailable. Without nodes, the report is cleared.
        let nodes = messages.memory_by_node().await;
        let nodes = nodes
            .inspect_err(|error| tracing::debug!(%error, "failed to check the memory of Redis"))
            .unwrap_or_default();
        self.data.headroom.forget_nodes_with_room(&nodes);
        self.reading.send_replace(nodes.clone());
        let rule = TrimRule { is_short, target_percent: TRIM_TARGET_PERCENT };
        self.last_trim = self.pressure.trim(&self.data, &nodes, rule).await;
        self.trimmed_as_of.send_replace(Some(started_at));
        if !is_about_equal(&self.baseline, &nodes) {
            self.baseline = nodes;
            self.changed_at = Instant::now();
        }
    }

    async fn wait(&self, last_pass: Duration) {
        let delay = match self.last_trim {
            // A real backlog keeps a node short of memory, and each poll then inspects all its shards.
            TrimOutcome::NothingToTrim => (last_pass * IDLE_DELAY_FACTOR).clamp(MIN_DELAY, MAX_IDLE_DELAY),
            // The search of one backlog can make a pass long. The other streams have grown meanwhile.
            TrimOutcome::Trimmed | TrimOutcome::Failed => MIN_DELAY,
        };
        let longest = self.reading.borrow().values().map(longest_delay).min().unwrap_or(MIN_DELAY);
        let while_unchanged = quiet_delay(self.changed_at.elapsed(), MIN_DELAY, longest);
        let _ = tokio::time::timeout(delay.max(while_unchanged), self.trim_wanted.notified()).await;
    }
}

/// Returns how long a node whose memory use does not change may go without a poll.
fn longest_delay(memory: &NodeMemory) -> Duration {
    match memory.usage {
        MemoryUsage::Unlimited { .. } => MAX_QUIET_DELAY,
        MemoryUsage::Limited { used_bytes, max_bytes } if !is_short(memory) => {
            let free_share = max_bytes.saturating_sub(used_bytes) as f64 / max_bytes as f64;
            BURST_FILL_TIME.mul_f64(free_share).min(MAX_QUIET_DELAY)
        }
        // A node that hides its figures may be about to fill up.
        MemoryUsage::Limited { .. } | MemoryUsage::Hidden => MIN_DELAY,
    }
}

/// Returns whether the nodes and their limits are the same, and none has grown or shrunk by 1% of its limit.
fn is_about_equal(before: &Reading, now: &Reading) -> bool {
    let is_close = |(before, now): (&NodeMemory, &NodeMemory)| match (before.usage, now.usage) {
        (
            MemoryUsage::Limited { used_bytes: used_before, max_bytes: max_before },
            MemoryUsage::Limited { used_bytes, max_bytes },
        ) => max_before == max_bytes && used_before.abs_diff(used_bytes) < max_bytes / 100,
        (MemoryUsage::Unlimited { .. }, MemoryUsage::Unlimited { .. }) => true,
        (before, now) => before == now,
    };
    before.keys().eq(now.keys()) && before.values().zip(now.values()).all(is_close)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fuller_node_is_checked_more_often() {
        let delay_ms = |used_bytes| {
            let usage = MemoryUsage::Limited { used_bytes, max_bytes: 100 };
            let memory = NodeMemory {
                usage,
                is_full: false,
                rejected_commands: 0,
                evicts_keys: false,
                evicting_policy: None,
                persistence_gap: None,
            };
            longest_delay(&memory).as_millis()
        };
        assert_eq!([0, 50, 60, 71].map(delay_ms), [5_000, 5_000, 4_000, 1_000]);
    }
}
