//! The two forms of an unfinished message, in memory and parked, and a ledger that counts both.

use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::envelope;
use rsc_protocol::hash::key_hash;
use rsc_protocol::monitoring::EntryId;

use crate::consumer::entries::Entry;
use crate::state::{Admission, Watermarks};

/// The length in bytes to which the error of a parked message is cut. An error may quote the payload.
const MAX_PARKED_ERROR: usize = 1_024;

/// A message in memory and its delivery history.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    pub(crate) entry: Arc<Entry>,
    /// The epoch that the watermark must reach before the message starts.
    pub(super) epoch: u64,
    /// The number of attempts that have ended.
    pub(crate) attempts: u64,
    pub(crate) stored_count: StoredCount,
    pub(crate) failure: Option<Arc<Failure>>,
    /// Whether the message must be delivered in a batch of its own.
    pub(crate) is_isolated: bool,
    pub(super) pool: Pool,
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

/// A message whose last attempt failed.
#[derive(Clone, Debug)]
pub(crate) struct FailedMessage {
    pub(crate) id: EntryId,
    pub(crate) attempts: u64,
    pub(crate) failure: Arc<Failure>,
}

/// The part of a shard's memory that a message counts towards.
///
/// Reading and fetching may each always hold one message, so neither can starve the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pool {
    /// The message has been in memory since it was read.
    Read,
    /// The message was parked, and has been fetched again.
    Fetched,
    /// The message's handler does not return, so nothing waits for its bytes to become free.
    Stuck,
}

/// A message that is pending in Redis but not in memory.
#[derive(Debug)]
pub(super) struct Parked {
    pub(super) id: EntryId,
    pub(super) epoch: u64,
    key_hash: Option<u32>,
    size: u32,
    /// `None` for most messages, which have never been handed out.
    history: Option<Box<History>>,
}

#[derive(Debug)]
struct History {
    attempts: u64,
    failure: Option<Arc<Failure>>,
    is_isolated: bool,
}

/// The messages of one [`Pool`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

/// The totals of one shard. Every message that enters or leaves memory passes through here.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) read: Usage,
    pub(super) fetched: Usage,
    stuck: Usage,
    pub(super) parked: usize,
    /// The attempts of parked messages whose delivery count in Redis is still too high.
    pub(super) miscounted: Vec<(EntryId, u64)>,
}

impl Slot {
    /// Wraps a message that was just read or claimed.
    pub(super) fn new(entry: Entry, attempts: u64, stored_count: StoredCount) -> Self {
        Slot {
            entry: Arc::new(entry),
            epoch: 0,
            attempts,
            stored_count,
            failure: None,
            is_isolated: false,
            pool: Pool::Read,
        }
    }

    pub(super) fn admission(&self, watermarks: &Watermarks) -> Admission {
        if watermarks.passes_all_keys(self.epoch) {
            return Admission::Start;
        }
        watermarks.admit(self.entry.reserved(envelope::KEY), self.epoch)
    }

    /// Returns the ID and the attempts, if the delivery count in Redis may be too high.
    pub(super) fn miscount(&self) -> Option<(EntryId, u64)> {
        (self.stored_count != StoredCount::Exact).then_some((self.entry.position, self.attempts))
    }

    pub(super) fn failed(&self) -> Option<FailedMessage> {
        let failure = self.failure.clone()?;
        Some(FailedMessage { id: self.entry.position, attempts: self.attempts, failure })
    }
}

impl Parked {
    pub(super) fn admission(&self, watermarks: &Watermarks) -> Admission {
        watermarks.admit_hash(self.key_hash, self.epoch)
    }

    /// Returns the memory that the message needs once it is fetched, in bytes.
    pub(super) fn size(&self) -> usize {
        self.size as usize
    }

    pub(super) fn attempts(&self) -> u64 {
        self.history.as_ref().map_or(0, |history| history.attempts)
    }

    pub(super) fn failed(&self) -> Option<FailedMessage> {
        let failure = self.history.as_ref()?.failure.clone()?;
        Some(FailedMessage { id: self.id, attempts: self.attempts(), failure })
    }
}

impl Ledger {
    /// Returns the memory that the messages use, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.read.bytes + self.fetched.bytes + self.stuck.bytes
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

    /// Drops the payload of a message that was [added](Self::add).
    pub(super) fn park(&mut self, slot: &Slot) -> Parked {
        self.remove(slot);
        self.parked += 1;
        self.miscounted.extend(slot.miscount());
        let has_history = slot.attempts > 0 || slot.is_isolated;
        let history = has_history.then(|| History {
            attempts: slot.attempts,
            failure: slot.failure.as_ref().map(shorten),
            is_isolated: slot.is_isolated,
        });
        Parked {
            id: slot.entry.position,
            epoch: slot.epoch,
            key_hash: slot.entry.reserved(envelope::KEY).map(key_hash),
            size: u32::try_from(slot.entry.size).unwrap_or(u32::MAX),
            history: history.map(Box::new),
        }
    }

    /// Combines a parked message with the result of fetching it.
    pub(super) fn unpark(&mut self, parked: Parked, mut fetched: Slot) -> Slot {
        fetched.epoch = parked.epoch;
        fetched.pool = Pool::Fetched;
        if let Some(history) = parked.history {
            fetched.failure = history.failure;
            fetched.is_isolated = history.is_isolated;
        }
        self.parked -= 1;
        self.add(&fetched);
        fetched
    }

    fn usage(&mut self, pool: Pool) -> &mut Usage {
        match pool {
            Pool::Read => &mut self.read,
            Pool::Fetched => &mut self.fetched,
            Pool::Stuck => &mut self.stuck,
        }
    }
}

fn shorten(failure: &Arc<Failure>) -> Arc<Failure> {
    if failure.error.len() <= MAX_PARKED_ERROR {
        return Arc::clone(failure);
    }
    let end = (0..=MAX_PARKED_ERROR).rfind(|end| failure.error.is_char_boundary(*end)).unwrap_or(0);
    Arc::new(Failure { error: failure.error[..end].into(), ..**failure })
}
