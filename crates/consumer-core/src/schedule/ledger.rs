//! Counts the memory of one shard. Every message that enters or leaves memory passes through here.

use rsc_protocol::monitoring::EntryId;

use super::slot::{Parked, PerPool, Pool, Slot};
use crate::model::retry::Attempts;
use crate::model::settings::Settings;

/// A key with parked messages counts as at least this many of them, because its queue and its rows in the
/// reports need much more memory than an ID.
const QUEUE_WEIGHT: usize = 5;

/// The messages of one [`Pool`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) messages: usize,
    pub(super) bytes: usize,
    /// The number of windows that divide the pool. A key that is blocked or held has none.
    pub(super) windows: usize,
    /// Whether a key's first message is waiting for the pool's memory to become free, or needs all of it.
    pub(super) is_fetch_waiting: bool,
}

/// One queue's part of the ledger's counts of queues.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueCounts {
    pub(super) has_parked: bool,
    /// Whether it has parked messages only because they did not fit into the shard's share.
    pub(super) lacks_memory: bool,
    /// The pool of its window, if it has parked messages and is neither blocked nor held.
    pub(super) window_pool: Option<Pool>,
}

/// The further messages that a key's window may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Room {
    pub(super) messages: usize,
    bytes: usize,
    /// Whether the next message is the first one, which may have any size.
    is_unused: bool,
}

impl Room {
    pub(super) fn for_messages(messages: usize) -> Self {
        Room { messages, bytes: usize::MAX, is_unused: true }
    }

    /// Returns the room for one whole batch, if batches are per key.
    pub(super) fn for_key_batch(settings: &Settings) -> Option<Self> {
        Some(Room { bytes: settings.max_batch_bytes(), ..Room::for_messages(settings.key_batch_size?) })
    }

    /// Returns the room that is left beside this many messages, which have `bytes` in all.
    pub(super) fn without(self, messages: usize, bytes: usize) -> Self {
        Room {
            messages: self.messages.saturating_sub(messages),
            bytes: self.bytes.saturating_sub(bytes),
            is_unused: self.is_unused && messages == 0,
        }
    }

    /// Takes the room for a message of `size` bytes if there is enough, and returns whether it did.
    pub(super) fn take(&mut self, size: usize) -> bool {
        let fits = self.messages > 0 && (self.is_unused || size <= self.bytes);
        if fits {
            *self = self.without(1, size);
        }
        fits
    }
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The bytes that the shard may use.
    pub(super) share: usize,
    /// The most messages in one key's window.
    pub(super) max_window: usize,
    /// Present if batches are per key. A key's window is then its next batch, whatever `max_window` is.
    pub(super) key_batch: Option<Room>,
    pub(super) pools: PerPool<Usage>,
    pub(super) parked: usize,
    /// The number of queues that have parked messages.
    pub(super) parked_queues: usize,
    /// The number of queues that [lack memory](QueueCounts::lacks_memory).
    pub(super) queues_lacking_memory: usize,
    /// The attempts of parked messages for which Redis is still out of date.
    pub(super) miscounted: Vec<(EntryId, Attempts)>,
}

impl Ledger {
    pub(super) fn new(share: usize, max_window: usize) -> Self {
        Ledger { share, max_window, ..Ledger::default() }
    }

    /// Returns the memory that the loaded messages use, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let pools = [Pool::ReadAhead, Pool::Backlog, Pool::Retry, Pool::Tenant, Pool::LongCall];
        pools.into_iter().map(|pool| self.pools[pool].bytes).sum()
    }

    /// Returns the bytes that count against the shard's share and the consumer's budget.
    ///
    /// A retry that is larger than its pool can wait long for its turn. The excess does not count, because
    /// it would stop the other keys for that time.
    pub(super) fn charged_bytes(&self) -> usize {
        self.bytes() - self.pools[Pool::Retry].bytes.saturating_sub(self.share_of(Pool::Retry))
    }

    /// Returns what the shard counts towards the consumer's limit on parked messages.
    pub(super) fn parked_weight(&self) -> usize {
        self.parked.max(self.parked_queues * QUEUE_WEIGHT)
    }

    /// Returns the bytes for all windows. The rest is for reading ahead.
    pub(super) fn window_share(&self) -> usize {
        self.share / 2
    }

    /// Returns the bytes for the windows of one pool. Retries get half, which they lend while there are none.
    ///
    /// While the other pools need that memory, the tenants' pool takes half of the reader's instead.
    pub(super) fn share_of(&self, pool: Pool) -> usize {
        let is_used = |pool: Pool| self.pools[pool].windows > 0 || self.pools[pool].messages > 0;
        let gets_half =
            pool == Pool::Retry || is_used(Pool::Retry) || (pool == Pool::Tenant && is_used(Pool::Backlog));
        if gets_half { self.window_share() / 2 } else { self.window_share() }
    }

    /// Returns how many messages of `size` bytes a window may have, so that all windows of `pool` fit.
    pub(super) fn window_limit(&self, pool: Pool, size: usize) -> usize {
        let bytes_per_key = self.share_of(pool) / self.pools[pool].windows.max(1);
        (bytes_per_key / size.max(1)).clamp(1, self.max_window)
    }

    /// Returns the room for one whole batch in `pool`, if batches are per key.
    pub(super) fn key_batch_in(&self, pool: Pool) -> Option<Room> {
        // A larger batch could be fetched only after nearly all other keys had left the pool.
        self.key_batch.map(|room| Room { bytes: room.bytes.min(self.share_of(pool) / 2), ..room })
    }

    /// Returns the number of messages in all windows.
    pub(super) fn window_messages(&self) -> usize {
        Pool::FETCHED.into_iter().map(|pool| self.pools[pool].messages).sum()
    }

    pub(super) fn add_queue(&mut self, counts: QueueCounts) {
        self.parked_queues += usize::from(counts.has_parked);
        self.queues_lacking_memory += usize::from(counts.lacks_memory);
        if let Some(pool) = counts.window_pool {
            self.pools[pool].windows += 1;
        }
    }

    pub(super) fn remove_queue(&mut self, counts: QueueCounts) {
        self.parked_queues -= usize::from(counts.has_parked);
        self.queues_lacking_memory -= usize::from(counts.lacks_memory);
        if let Some(pool) = counts.window_pool {
            self.pools[pool].windows -= 1;
        }
    }

    pub(super) fn add(&mut self, slot: &Slot) {
        let usage = &mut self.pools[slot.pool];
        usage.messages += 1;
        usage.bytes += slot.entry.size;
    }

    pub(super) fn remove(&mut self, slot: &Slot) {
        let usage = &mut self.pools[slot.pool];
        usage.messages -= 1;
        usage.bytes -= slot.entry.size;
    }

    pub(super) fn move_to(&mut self, pool: Pool, slot: &mut Slot) {
        self.remove(slot);
        slot.pool = pool;
        self.add(slot);
    }

    /// Moves a message to a window in `pool` if it fits, and returns whether it is there now.
    pub(super) fn try_move_to(&mut self, pool: Pool, slot: &mut Slot) -> bool {
        let usage = &self.pools[pool];
        if !usage.is_fetch_waiting && usage.bytes + slot.entry.size <= self.share_of(pool) {
            self.move_to(pool, slot);
        }
        slot.pool == pool
    }

    /// Drops the payload of a message that was [added](Self::add).
    pub(super) fn park(&mut self, slot: &Slot) -> Parked {
        self.remove(slot);
        self.parked += 1;
        self.miscounted.extend(slot.miscount());
        Parked::new(slot)
    }

    /// Combines a parked message with the result of fetching it.
    pub(super) fn unpark(&mut self, parked: Parked, fetched: Slot, pool: Pool) -> Slot {
        let slot = parked.restore(fetched, pool);
        self.parked -= 1;
        self.add(&slot);
        slot
    }
}
