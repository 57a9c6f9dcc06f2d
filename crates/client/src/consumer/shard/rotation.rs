//! Decides which shard of a lane fills the next batch (ADR 0051). It does no I/O and reads no clock.

use std::time::Duration;

use super::fair_queue::FairQueue;
use super::turns::Batch;

/// How long one shard is served before the next. Switching after every message would spread fast
/// handlers over all shards and shrink each acknowledgement to a single message.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// A shard's last handler call in one lane.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LastCall {
    pub(super) length: Duration,
    /// Whether its key has been [heavy](super::handler_usage) during its current backlog.
    pub(super) has_been_heavy: bool,
}

/// The work that a shard has left in a lane, after it has offered its messages to a batch.
#[derive(Clone, Copy, Debug)]
pub(super) enum Remaining {
    Nothing,
    Messages { last_call: LastCall },
}

/// The shards that have a message ready in one lane.
pub(super) struct Rotation<S> {
    pub(super) shards: FairQueue<S>,
    /// When the first shard's time slice ends, if it has started.
    slice_end: Option<Duration>,
}

impl<S> Default for Rotation<S> {
    fn default() -> Self {
        Rotation { shards: FairQueue::default(), slice_end: None }
    }
}

impl<S> Rotation<S> {
    /// Adds a shard. Others pass it only after the call of a heavy key: one slow message must not delay
    /// its shard, which the coordinator would report as stalled.
    pub(super) fn push(&mut self, shard: S, last_call: LastCall) {
        if last_call.has_been_heavy {
            self.shards.push(shard, last_call.length);
        } else {
            self.shards.push_barrier(shard, last_call.length);
        }
    }

    /// Calls `offer` for one shard after another, until `batch` accepts no more or no shard is left.
    pub(super) fn fill(
        &mut self,
        batch: &mut Batch,
        now: Duration,
        mut offer: impl FnMut(&S, &mut Batch) -> Remaining,
    ) {
        while let Some(shard) = self.shards.front() {
            let len_before = batch.len();
            let Remaining::Messages { last_call } = offer(shard, batch) else {
                self.shards.pop_front();
                self.slice_end = None;
                continue;
            };
            // The shard still has work, so the batch is complete.
            if batch.len() > len_before {
                self.record_turn(last_call, now);
            } else if batch.waits_to_run_alone() {
                self.shards.start_turn();
            }
            return;
        }
    }

    /// Queues the first shard again if it has used up its time slice.
    fn record_turn(&mut self, last_call: LastCall, now: Duration) {
        let slice_end = *self.slice_end.get_or_insert(now + TIME_SLICE);
        // A slow call ends the slice, or a quick call after it would hide its cost.
        if now < slice_end && last_call.length < TIME_SLICE {
            self.shards.start_turn();
        } else if let Some(shard) = self.shards.pop_front() {
            self.push(shard, last_call);
            self.slice_end = Some(now + TIME_SLICE);
        }
    }
}
