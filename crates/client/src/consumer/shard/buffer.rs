//! Decides which of a shard's messages may be processed next (protocol: "Message order").
//!
//! Messages wait in one queue per key, and only the front of a queue is handed out. Messages without
//! a key share a queue that never exists beside another one, which keeps them in shard order.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use foldhash::quality::RandomState;

use rsc_protocol::monitoring::EntryId;

use crate::consumer::entries::Entry;

/// The hash of a partition key, or `None` for messages that are processed in shard order.
///
/// A collision only makes two keys wait for each other.
pub(crate) type QueueId = Option<u64>;

/// A buffered message and its delivery history.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    pub(crate) entry: Arc<Entry>,
    /// The number of attempts that have ended.
    pub(crate) attempts: u64,
    pub(crate) stored_count: StoredCount,
    pub(crate) failure: Option<Arc<Failure>>,
    /// Whether the message must be delivered in a batch of its own.
    pub(crate) is_isolated: bool,
}

/// How the delivery count in Redis relates to [`Slot::attempts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoredCount {
    /// It covers only the attempts that have ended.
    Exact,
    /// It already includes the next attempt.
    Ahead,
    /// It may include an attempt that does not count.
    Unknown,
}

/// The last error of a message.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) error: Arc<str>,
    pub(crate) is_permanent: bool,
    /// The time of the message's first failure in this session.
    pub(crate) since: Duration,
}

/// The next step for a message that was handed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    /// Acknowledge it.
    Ack,
    /// Remove it from the buffer but leave it pending, so that its key continues.
    LeavePending,
    /// Hand it out again after this delay. Its key waits.
    Retry(Duration),
}

#[derive(Debug, Default)]
struct KeyQueue {
    slots: VecDeque<Slot>,
    /// One element for each message handed out from the front of `slots`; `None` until settled.
    taken: VecDeque<Option<Disposition>>,
    /// When the messages were handed out. Cleared once they have been reported as slow.
    taken_at: Option<Duration>,
}

/// The result of [`Buffer::settle`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Settled {
    /// The messages that left the buffer, in order.
    pub(crate) finished: Vec<(EntryId, Disposition)>,
    /// If set, the queue is blocked until [`Buffer::retry`] is called after this delay.
    pub(crate) retry_after: Option<Duration>,
}

/// The messages of one shard that have been read but not finished.
#[derive(Debug, Default)]
pub(crate) struct Buffer {
    queues: HashMap<QueueId, KeyQueue>,
    /// The queues whose first message can be handed out, oldest message first.
    ready: BinaryHeap<Reverse<(EntryId, QueueId)>>,
    /// Messages that cannot enter a queue until the current queues are empty.
    waiting: VecDeque<(QueueId, Slot)>,
    bytes: usize,
    hasher: RandomState,
}

impl Buffer {
    /// Appends a message that is ordered by `key`, or by its position in the shard if there is none.
    pub(crate) fn push(&mut self, key: Option<&[u8]>, slot: Slot) {
        self.bytes += slot.entry.size;
        self.waiting.push_back((key.map(|key| self.hasher.hash_one(key)), slot));
        self.admit();
    }

    fn admit(&mut self) {
        while let Some((queue_id, _)) = self.waiting.front() {
            if !self.queues.is_empty() && queue_id.is_none() != self.queues.contains_key(&None) {
                return;
            }
            let Some((queue_id, slot)) = self.waiting.pop_front() else { return };
            let queue = self.queues.entry(queue_id).or_default();
            if queue.slots.is_empty() {
                self.ready.push(Reverse((slot.entry.position, queue_id)));
            }
            queue.slots.push_back(slot);
        }
    }

    /// Returns the message that [`Self::take`] would hand out first.
    pub(crate) fn peek(&self) -> Option<&Slot> {
        let Reverse((_, queue_id)) = self.ready.peek()?;
        self.queues.get(queue_id)?.slots.front()
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Passes up to `max` consecutive messages of the oldest ready queue to `hand_out`.
    pub(crate) fn take(&mut self, max: usize, now: Duration, mut hand_out: impl FnMut(QueueId, Slot)) {
        let Some(Reverse((_, queue_id))) = self.ready.pop() else { return };
        let Some(queue) = self.queues.get_mut(&queue_id) else { return };
        queue.taken_at = Some(now);
        for slot in queue.slots.iter_mut().take(max) {
            if slot.is_isolated && !queue.taken.is_empty() {
                break;
            }
            hand_out(queue_id, slot.clone());
            queue.taken.push_back(None);
            if slot.is_isolated {
                break;
            }
        }
    }

    /// Records the result for a message from [`Self::take`]. `slot` replaces its history.
    ///
    /// A message leaves the buffer only after all earlier ones of its queue. If one of those is
    /// retried, the message is handed out again after it, whatever its own result was.
    pub(crate) fn settle(&mut self, queue_id: QueueId, slot: Slot, disposition: Disposition) -> Settled {
        let mut settled = Settled::default();
        let Some(queue) = self.queues.get_mut(&queue_id) else { return settled };
        let mut taken = queue.slots.iter_mut().zip(&mut queue.taken);
        if let Some((stored, result)) = taken.find(|(stored, _)| stored.entry.position == slot.entry.position)
        {
            (*stored, *result) = (slot, Some(disposition));
        }
        while let Some(&Some(result @ (Disposition::Ack | Disposition::LeavePending))) = queue.taken.front()
            && let Some(slot) = queue.slots.pop_front()
        {
            queue.taken.pop_front();
            self.bytes -= slot.entry.size;
            settled.finished.push((slot.entry.position, result));
        }
        if queue.taken.contains(&None) {
            return settled;
        }
        queue.taken_at = None;
        let first_result = queue.taken.drain(..).next().flatten();
        match (first_result, queue.slots.front()) {
            (Some(Disposition::Retry(delay)), _) if !delay.is_zero() => settled.retry_after = Some(delay),
            (_, Some(next)) => self.ready.push(Reverse((next.entry.position, queue_id))),
            (_, None) => {
                self.queues.remove(&queue_id);
                self.admit();
            }
        }
        settled
    }

    /// Ends the delay that [`Self::settle`] requested.
    pub(crate) fn retry(&mut self, queue_id: QueueId) {
        if let Some(next) = self.queues.get(&queue_id).and_then(|queue| queue.slots.front()) {
            self.ready.push(Reverse((next.entry.position, queue_id)));
        }
    }

    /// Returns whether every key is busy, so that only further reading can find work.
    pub(crate) fn is_blocked_by_keys(&self) -> bool {
        self.ready.is_empty() && self.waiting.is_empty() && !self.queues.contains_key(&None)
    }

    /// Returns the memory that the messages use, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the messages that were handed out by `deadline` and are still unsettled, each once.
    pub(crate) fn take_slow(&mut self, deadline: Duration) -> Vec<EntryId> {
        let slow = |queue: &mut KeyQueue| {
            queue.taken_at.take_if(|taken_at| *taken_at <= deadline)?;
            Some(queue.slots.front()?.entry.position)
        };
        self.queues.values_mut().filter_map(slow).collect()
    }

    /// Returns the oldest message that has failed and blocks its queue.
    pub(crate) fn oldest_failure(&self) -> Option<&Slot> {
        let fronts = self.queues.values().filter_map(|queue| queue.slots.front());
        fronts.filter(|slot| slot.failure.is_some()).min_by_key(|slot| slot.entry.position)
    }

    /// Returns all messages, in no particular order.
    pub(crate) fn into_slots(self) -> impl Iterator<Item = Slot> {
        let waiting = self.waiting.into_iter().map(|(_, slot)| slot);
        self.queues.into_values().flat_map(|queue| queue.slots).chain(waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_secs(1);

    /// Buffers one message per character, numbered from 0. `-` has no key.
    fn buffer(keys: &str) -> Buffer {
        let mut buffer = Buffer::default();
        for (number, key) in keys.bytes().enumerate() {
            let slot = Slot {
                entry: Arc::new(Entry::new(EntryId { milliseconds: number as u64, sequence: 0 }, Vec::new())),
                attempts: 0,
                stored_count: StoredCount::Exact,
                failure: None,
                is_isolated: false,
            };
            buffer.push((key != b'-').then_some(&[key][..]), slot);
        }
        buffer
    }

    /// Takes everything that is ready, at most `per_key` messages of each key.
    fn take(buffer: &mut Buffer, per_key: usize, expected: &[u64]) -> Vec<(QueueId, Slot)> {
        let mut taken = Vec::new();
        while buffer.has_ready() {
            buffer.take(per_key, Duration::ZERO, |queue, slot| taken.push((queue, slot)));
        }
        let ids: Vec<&str> = taken.iter().map(|(_, slot)| slot.entry.id.trim_end_matches("-0")).collect();
        assert_eq!(ids, expected.iter().map(u64::to_string).collect::<Vec<_>>());
        taken
    }

    fn settle(buffer: &mut Buffer, (queue, slot): &(QueueId, Slot), disposition: Disposition) -> Settled {
        buffer.settle(*queue, slot.clone(), disposition)
    }

    #[test]
    fn retry_blocks_only_its_key() {
        let mut buffer = buffer("abab");
        let first = take(&mut buffer, 1, &[0, 1]);
        assert_eq!(settle(&mut buffer, &first[0], Disposition::Retry(DELAY)).retry_after, Some(DELAY));
        settle(&mut buffer, &first[1], Disposition::Ack);
        take(&mut buffer, 1, &[3]);
        assert!(buffer.is_blocked_by_keys());
        buffer.retry(first[0].0);
        take(&mut buffer, 1, &[0]);
        settle(&mut buffer, &first[0], Disposition::Ack);
        take(&mut buffer, 1, &[2]);
    }

    #[test]
    fn message_without_key_runs_alone_in_shard_order() {
        let mut buffer = buffer("ab--cd");
        for expected in [&[0, 1][..], &[2], &[3], &[4, 5]] {
            for message in take(&mut buffer, 1, expected) {
                take(&mut buffer, 1, &[]);
                settle(&mut buffer, &message, Disposition::Ack);
            }
        }
        assert_eq!(buffer.bytes(), 0);
    }

    #[test]
    fn repeats_messages_acknowledged_after_a_failed_one_of_their_key() {
        let mut buffer = buffer("aaaa");
        let run = take(&mut buffer, 3, &[0, 1, 2]);
        assert_eq!(settle(&mut buffer, &run[2], Disposition::Ack), Settled::default());
        assert_eq!(settle(&mut buffer, &run[1], Disposition::Retry(Duration::ZERO)), Settled::default());
        take(&mut buffer, 3, &[]);
        let settled = settle(&mut buffer, &run[0], Disposition::Ack);
        assert_eq!(settled.finished, [(EntryId::MIN, Disposition::Ack)]);
        take(&mut buffer, 3, &[1, 2, 3]);
    }
}
