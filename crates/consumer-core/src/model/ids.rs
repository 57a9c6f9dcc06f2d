//! The identifiers by which the parts of the core and its driver refer to each other.

use rsc_protocol::hash::key_hash;

use rsc_protocol::monitoring::EntryId;

/// Identifies a consumer within its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConsumerId(pub(crate) u64);

/// Identifies a shard in the scheduler, which reuses the IDs of removed shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ShardId(pub(crate) usize);

/// Identifies a session within its consumer. Later sessions have higher IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId {
    pub(crate) number: u64,
    /// The session's messages in the scheduler, which reuses this ID.
    pub(crate) shard: ShardId,
}

/// Identifies a call within its consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub(crate) u64);

/// Identifies one message of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The call that has the message.
    pub call: CallId,
    pub(crate) index: usize,
}

/// Identifies a request within its consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    /// The session that has sent the request.
    pub session: SessionId,
    pub(crate) number: u64,
}

/// A part of a session that sends requests. Each has at most one in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    Reader,
    Fetcher,
    Acknowledger,
    Reporter,
    Skipper,
    WaitChecker,
    Drain,
    Handoff,
    /// Stores the attempts of a call before it starts.
    Call(CallId),
    /// Notes a requested stop in the pending entries.
    StopNotice,
    /// Stores the result of this message before it returns to its queue.
    Completion(EntryId),
}

/// The hash of a tenant's name. A collision only makes two tenants share their turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TenantId(u32);

impl TenantId {
    pub(crate) fn of(name: &[u8]) -> Self {
        TenantId(key_hash(name))
    }

    pub(crate) fn name_hash(self) -> u32 {
        self.0
    }
}
