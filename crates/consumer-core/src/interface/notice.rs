//! The facts that the core has its driver log and count.

use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::monitoring::EntryId;

use super::error::RequestError;
use crate::model::entry::Entry;

/// Something that has happened in a shard.
#[derive(Debug)]
pub enum Notice {
    ShardAssigned,
    ShardDrained,
    ShardLost,
    DrainTimedOut,

    MessagesRead(usize),
    /// Messages that other consumers, or this one, had left pending.
    MessagesClaimed {
        foreign: usize,
        own: usize,
    },
    /// Pending messages that no longer exist. `is_first` says that they are the session's first.
    MessagesDeleted {
        first_id: EntryId,
        messages: usize,
        is_first: bool,
    },
    /// Another read than the session's last one has taken older messages.
    LateRead,
    /// Redis has lost reads or acknowledgements, so the session starts over.
    LostWrites,
    /// The consumer has its first message without a key, although it could run keys in parallel.
    KeylessMessage,
    /// The shard is not read because this many messages are parked.
    ParkedLimit(usize),
    Skipped(EntryId),
    /// A key's backlog is being skipped, from this message on. A request that cancels has no such notice.
    SkippingBacklog(Arc<Entry>),
    /// The session has stopped skipping a key's backlog, because the request or the session has ended.
    SkippedBacklog {
        key: Vec<u8>,
        dead_lettered: usize,
        discarded: usize,
        /// Whether all of the requests were to cancel, which applications do routinely.
        is_routine: bool,
    },
    /// A request has cancelled the call that begins with this message.
    CallCancelled(Arc<Entry>),
    /// Handled messages whose acknowledgement did not reach Redis in time.
    Unacknowledged {
        messages: usize,
        reason: &'static str,
    },
    RequestFailed(Box<FailedRequest>),

    /// An attempt has ended after this time.
    AttemptEnded(HandlerOutcome, Duration),
    /// A message stays pending although it has not failed.
    PutBack {
        entry: Arc<Entry>,
        reason: Arc<str>,
    },
    /// The message was declined again, at least 30 s after its first call. Further declines have no notice.
    KeepsDeclining(Arc<Entry>),
    Failed(Box<FailedAttempt>),
    DeadLettered(Arc<Entry>),
    /// The message's call has been running for `stalled_after`.
    SlowCall {
        entry: Arc<Entry>,
        are_all_handlers_taken: bool,
    },
    /// Keys wait, because all of these handlers stay in their calls. It concerns every shard.
    HandlersTaken(usize),
    /// The message's handler has ignored its cancellation, and is replaced.
    OverdueCall(Arc<Entry>),

    /// The shard was released with this many retained keys.
    KeysRetained(usize),
    /// `succeeded` of the key's messages were handled, but cannot be acknowledged.
    RetainedKeyLost {
        id: EntryId,
        reason: &'static str,
        succeeded: usize,
    },
    /// A former owner has stopped renewing this many records.
    RecordsExpired(usize),
}

/// The result of an attempt, as metrics count it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandlerOutcome {
    Done,
    Failed,
    Panicked,
    Undecodable,
    TimedOut,
    Cancelled,
}

/// A request that has failed.
#[derive(Debug)]
pub struct FailedRequest {
    pub work: Work,
    pub error: RequestError,
    /// Whether the same work has just failed in the same way.
    pub is_repeat: bool,
    /// Whether the lease had ended, which is then the reason for a request that was not sent.
    pub has_lease_expired: bool,
}

/// The purpose of a request that has failed.
#[derive(Debug)]
pub enum Work {
    Read,
    Fetch,
    Acknowledge,
    StoreAttempts,
    DeadLetter(Arc<Entry>),
    Report,
    StoreRecords,
    UpdateRecords,
}

/// A failure of the application. For a batch, `entry` is its first message.
#[derive(Debug)]
pub struct FailedAttempt {
    pub entry: Arc<Entry>,
    pub error: Arc<str>,
    pub consequence: Consequence,
}

/// The step that follows a failure.
#[derive(Debug)]
pub enum Consequence {
    Retry {
        deliveries: u64,
        delay: Duration,
        earlier_error: Option<Arc<str>>,
    },
    DeadLetter {
        deliveries: u64,
    },
    /// The batch, which had this many messages, is retried in halves.
    SplitBatch(usize),
}
