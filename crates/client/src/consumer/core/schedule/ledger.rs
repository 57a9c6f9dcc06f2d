//! Counts the memory of one shard. Every message that enters or leaves memory passes through here.

use rsc_protocol::monitoring::EntryId;

use super::slot::{Parked, Pool, Slot};
use crate::consumer::core::retry::Attempts;

/// A queue with parked messages needs about as much memory as this many of them.
const QUEUE_WEIGHT: usize = 10;

/// The messages of one [`Pool`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The bytes that the shard may use.
    pub(super) share: usize,
    /// The most messages in one key's window.
    pub(super) max_window: usize,
    pub(super) read_ahead: Usage,
    pub(super) windows: Usage,
    long_calls: Usage,
    pub(super) parked: usize,
    /// The number of queues that have parked messages.
    pub(super) parked_queues: usize,
    /// Whether a key's first message is waiting for window memory to become free.
    pub(super) is_fetch_waiting: bool,
    /// The attempts of parked messages for which Redis is still out of date.
    pub(super) miscounted: Vec<(EntryId, Attempts)>,
}

impl Ledger {
    pub(super) fn new(share: usize, max_window: usize) -> Self {
        Ledger { share, max_window, ..Ledger::default() }
    }

    /// Returns the memory that the loaded messages use, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.read_ahead.bytes + self.windows.bytes + self.long_calls.bytes
    }

    /// Returns what the shard counts towards the consumer's limit on parked messages.
    pub(super) fn parked_weight(&self) -> usize {
        self.parked + self.parked_queues * QUEUE_WEIGHT
    }

    /// Returns the bytes for the windows of the keys that are not fresh. The rest is for reading ahead.
    pub(super) fn window_share(&self) -> usize {
        self.share / 2
    }

    /// Returns how many messages of `size` bytes a window may have, so that every key's window fits.
    pub(super) fn window_limit(&self, size: usize) -> usize {
        let bytes_per_key = self.window_share() / self.parked_queues.max(1);
        (bytes_per_key / size.max(1)).clamp(1, self.max_window)
    }

    pub(super) fn add(&mut self, slot: &Slot) {
        let usage = self.usage(slot.pool);
        usage.messages += 1;
        usage.bytes += slot.entry.size;
    }

    pub(super) fn remove(&mut self, slot: &Slot) {
        let usage = self.usage(slot.pool);
        usage.messages -= 1;
        usage.bytes -= slot.entry.size;
    }

    pub(super) fn move_to(&mut self, pool: Pool, slot: &mut Slot) {
        self.remove(slot);
        slot.pool = pool;
        self.add(slot);
    }

    /// Moves a message to [`Pool::Window`] if it fits, and returns whether it is there now.
    pub(super) fn try_move_to_window(&mut self, slot: &mut Slot) -> bool {
        if !self.is_fetch_waiting && self.windows.bytes + slot.entry.size <= self.window_share() {
            self.move_to(Pool::Window, slot);
        }
        slot.pool == Pool::Window
    }

    /// Drops the payload of a message that was [added](Self::add).
    pub(super) fn park(&mut self, slot: &Slot) -> Parked {
        self.remove(slot);
        self.parked += 1;
        self.miscounted.extend(slot.miscount());
        Parked::new(slot)
    }

    /// Combines a parked message with the result of fetching it.
    pub(super) fn unpark(&mut self, parked: Parked, fetched: Slot) -> Slot {
        let slot = parked.restore(fetched);
        self.parked -= 1;
        self.add(&slot);
        slot
    }

    fn usage(&mut self, pool: Pool) -> &mut Usage {
        match pool {
            Pool::ReadAhead => &mut self.read_ahead,
            Pool::Window => &mut self.windows,
            Pool::LongCall => &mut self.long_calls,
        }
    }
}
