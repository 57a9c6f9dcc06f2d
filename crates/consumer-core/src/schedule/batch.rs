//! Decides which messages may be handed out together.

use std::time::Duration;

use super::slot::{Isolation, Slot, StoredCount};
use crate::model::ids::TenantId;
use crate::model::settings::BatchLimits;

/// A call that takes this long is worth keeping quick keys away from.
pub(super) const SLOW_CALL: Duration = Duration::from_millis(100);

/// A batch that is being filled from one lane.
#[derive(Debug)]
pub(super) struct Batch {
    /// `messages` falls when a message joins that needs a smaller batch.
    pub(super) limits: BatchLimits,
    pub(super) len: usize,
    /// The most memory that its messages may use, unless it has only one.
    pub(super) max_bytes: usize,
    bytes: usize,
    /// The sum of its keys' last calls.
    pub(super) expected_time: Duration,
    /// The longest of those.
    longest_key_time: Duration,
    /// Whether one of its messages was in a batch that was not handled.
    pub(super) has_retries: bool,
    /// Whether its only message is a [prime suspect](Slot::is_prime_suspect).
    pub(super) has_prime_suspect: bool,
    /// Present if all of its messages belong to one tenant.
    pub(super) tenant: Option<TenantId>,
    /// The size that every batch of retries may have, however small their own limits are.
    retry_size: usize,
    /// Whether its messages have [`StoredCount::Started`].
    is_started: bool,
}

impl Batch {
    pub(super) fn new(limits: BatchLimits, retry_size: usize) -> Self {
        Batch {
            limits,
            len: 0,
            max_bytes: usize::MAX,
            bytes: 0,
            expected_time: Duration::ZERO,
            longest_key_time: Duration::ZERO,
            has_retries: false,
            has_prime_suspect: false,
            tenant: None,
            retry_size,
            is_started: false,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.len >= self.limits.messages
    }

    /// Lets no further message join.
    pub(super) fn close(&mut self) {
        self.limits.messages = self.len;
    }

    /// Returns whether a key whose last call took `last_call` may join.
    ///
    /// A quick retry must not share its call with one that times out, or it would time out too.
    pub(super) fn admits_key(&self, last_call: Duration) -> bool {
        let shorter = last_call.min(self.longest_key_time);
        let longer = last_call.max(self.longest_key_time);
        !self.has_retries || longer < SLOW_CALL || longer <= shorter * 2 || mutant!(MixRetries)
    }

    /// Counts a key whose messages have been added.
    pub(super) fn count_key(&mut self, last_call: Duration) {
        self.expected_time += last_call;
        self.longest_key_time = self.longest_key_time.max(last_call);
    }

    /// Adds a message, or returns `false` if it has to wait for another batch.
    pub(super) fn try_add(&mut self, slot: &Slot, now: Duration) -> bool {
        let max_size = match slot.isolation {
            // The next message of its key must wait until the dead letter is stored.
            _ if slot.is_final() => 1,
            _ if slot.is_prime_suspect() || !slot.attempts.takes_turns_for(now).is_zero() => 1,
            Isolation::None => usize::MAX,
            Isolation::BatchOf(size) => size.max(self.retry_size),
        };
        let max_size = max_size.min(self.limits.messages);
        // A receiver that never waits for Redis gets a started message only if it comes without others.
        let is_started = slot.stored_count == StoredCount::Started;
        let fits_others = is_started == self.is_started && self.bytes + slot.entry.size <= self.max_bytes;
        if self.len >= max_size || (self.len > 0 && !fits_others) {
            return false;
        }
        self.has_prime_suspect = slot.is_prime_suspect();
        self.tenant = slot.tenant.filter(|tenant| self.len == 0 || self.tenant == Some(*tenant));
        self.len += 1;
        self.bytes += slot.entry.size;
        self.limits.messages = max_size;
        self.is_started = is_started;
        self.has_retries |= slot.isolation != Isolation::None;
        true
    }
}
