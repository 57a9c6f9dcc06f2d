//! The core's requests to Redis, and their replies.
//!
//! Each request concerns one session's shard. The runtime turns it into commands, and the simulation
//! applies it to its model of Redis.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::key_list::KeyPage;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::retained::{EndedKeys, ExpiredRecord, Record, RetainedKeys};

use super::error::RequestError;
use crate::model::entry::{Entry, PendingEntry};
use crate::model::lease::Lease;
use crate::model::stored_attempts::StoredAttempts;

/// A read must be sent this long before the lease ends. A later delivery could be missed by the
/// next owner's initial scan of pending messages.
pub(crate) const READ_MARGIN: Duration = Duration::from_millis(250);

/// The result of a request.
pub type Answer = Result<Reply, RequestError>;

/// The pages of a shard's key list that have keys, by their numbers.
pub type KeyPages = BTreeMap<u8, KeyPage>;

/// A request to Redis. Each variant names its [`Reply`].
#[derive(Clone, Debug)]
pub enum Request {
    /// Fails unless the consumer may run every command that it needs. `Done`.
    CheckPermissions,
    /// Runs `owner.lua`. The step names the reply, unless that is `OtherOwner`.
    AsOwner(OwnerCheck, OwnerStep),

    /// Reads new messages, then the first pending ID after `known_up_to`, then the fence's owner. `Read`.
    Read { count: usize, limit: Option<SizeLimit>, known_up_to: EntryId },
    /// Reads the group's last delivered ID. `Cursor`.
    ReadCursor,
    /// Waits for a message after `after`, without taking it. `WaitEnded`.
    ///
    /// The wait has no time limit, but lasts only for `poll` if the shard cannot be watched.
    AwaitMessage { after: EntryId, poll: Duration },
    /// Lists up to `count` pending messages in the range `(after, last]` that have been idle for
    /// `min_idle`. `Pending`.
    ListPending { after: EntryId, last: EntryId, min_idle: Duration, count: usize },
    /// Counts the group's pending messages. `PendingCount`.
    CountPending,
    /// Lists those of the messages that are pending. There may be none to look up. `Pending`.
    LookUpPending(Vec<EntryId>),
    /// Claims those of the messages that are pending and exist, in any order. `Entries`.
    Claim(Vec<(EntryId, StoredAttempts)>),
    /// Like [`Request::Claim`], without loading the messages. `Done`.
    StoreAttempts(Vec<(EntryId, StoredAttempts)>),
    /// Runs `read_keys.lua` for these messages, which must be in ID order. `Keys`.
    ReadKeys { ids: Vec<EntryId>, key_field: Option<String> },
    /// Lists those of the messages that the shard does not have. `Ids`.
    FindDeleted(Vec<EntryId>),
    /// Acknowledges deleted messages, which needs no fence. `Done`.
    AcknowledgeDeleted(Vec<EntryId>),
    /// Reads the epoch of the shard's fence. `Epoch`.
    ReadEpoch,
    /// Drops the `ended` requests and the skips whose messages are not pending, and reads the others.
    /// `Requests`.
    ReadRequests { ended: Vec<KeyRequest> },
    /// `KeyList`.
    ReadKeyList,

    /// Fails if too few replicas are there to confirm the dead letter of this message. `Done`.
    CheckReplicas(EntryId),
    /// Measures the memory of the server that has the dead letters. `UsedMemory`.
    ReadDeadLetterMemory,
    /// Adds all of `letters` or none. With `is_forced`, it does so although Redis is at `maxmemory`. `Done`.
    ///
    /// With `may_wait`, it first runs `check_dead_letter.lua`, and can fail as
    /// [`RequestError::is_shard_full`].
    AddDeadLetters { letters: Vec<DeadLetter>, is_forced: bool, may_wait: bool },
    /// Runs `update_record.lua`. `RecordExisted`.
    UpdateRecord(RecordUpdate),
}

/// The condition under which `owner.lua` takes its step (protocol: "Fenced acknowledgements").
#[derive(Clone, Debug)]
pub struct OwnerCheck {
    /// The session's ID in the fence.
    pub name: String,
    /// The step runs if the fence has `name` and at least this count.
    pub confirmed_count: u64,
    /// It also runs if the owner's field has exactly this value. An empty one stands for no field.
    pub expected: Vec<u8>,
    /// The count to store, unless the fence has a higher one under `name`.
    pub new_count: u64,
}

/// The step that `owner.lua` takes as the shard's owner.
#[derive(Clone, Debug)]
pub enum OwnerStep {
    /// Reads the records of retained keys. After this, no former owner can add any. `Records`.
    TakeOver,
    /// `Done`.
    Acknowledge(Vec<EntryId>),
    /// Replaces the encoded report, and these pages of the key list. `Done`.
    StoreReport { report: String, pages: Vec<(u8, String)> },
    /// Adds a record to those of earlier owners. `Done`.
    StoreRecord { record_id: String, record: Record },
    /// Removes these records unless their stamps have changed, and reads the others without their
    /// [keys](Record::keys). `Records`.
    PollRecords(Vec<ExpiredRecord>),
}

/// A message to copy to the group's dead-letter stream.
#[derive(Clone, Debug)]
pub struct DeadLetter {
    pub entry: Arc<Entry>,
    pub deliveries: u64,
    pub error: Arc<str>,
}

/// The renewal of a record, and the results of its keys that have ended since the last one.
#[derive(Clone, Debug)]
pub struct RecordUpdate {
    pub record_id: String,
    pub stamp: String,
    /// The results by the positions of their keys. Those of keys that Redis lists as ended are ignored.
    pub results: BTreeMap<usize, RecordResult>,
    /// All keys that have ended, so that none stays retained if Redis has lost an earlier update.
    pub ended: EndedKeys,
    /// Whether no other key is left, so that the record is removed.
    pub is_last: bool,
}

/// The results of a retained key's messages.
#[derive(Clone, Debug)]
pub struct RecordResult {
    pub acknowledge: Vec<EntryId>,
    pub store_attempts: Vec<(EntryId, StoredAttempts)>,
}

/// Ends a read early if its messages are larger than expected.
#[derive(Clone, Copy, Debug)]
pub struct SizeLimit {
    /// No step follows once the names and values of the fields have this size.
    pub bytes: usize,
    /// The messages that are read between two checks.
    pub step: usize,
}

/// The reply to a [`Request`].
#[derive(Debug)]
pub enum Reply {
    Done,
    /// The owner's check failed, because its field has this value. An empty one stands for no field.
    OtherOwner(Vec<u8>),
    Records(RetainedKeys),
    /// `check` fails if only the read itself has succeeded.
    Read {
        entries: Vec<Entry>,
        /// Whether the read stopped at its limit, which the driver may have set below the request's `count`.
        has_unread: bool,
        check: Result<ReadCheck, RequestError>,
    },
    /// `None` if the shard lacks the group.
    Cursor(Option<EntryId>),
    WaitEnded(WaitEnd),
    /// In ID order.
    Pending(Vec<PendingEntry>),
    PendingCount(usize),
    Entries(Vec<Entry>),
    /// An entry [without its payload](Entry::without_payload) for each of the first messages, and for at
    /// least one. It is `None` if the message is deleted, has no key or is meant for another group.
    Keys(Vec<Option<Entry>>),
    Ids(Vec<EntryId>),
    /// The oldest first.
    Requests(Vec<KeyRequest>),
    KeyList(KeyPages),
    /// The bytes that count towards `maxmemory`.
    UsedMemory(u64),
    /// `None` if the shard has no fence.
    Epoch(Option<u64>),
    /// If the record did not exist, nothing has changed.
    RecordExisted(bool),
}

/// The reason why a [`Request::AwaitMessage`] has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitEnd {
    Message,
    /// The shard is not being watched, and has to be polled.
    Unwatched,
    /// The connection that watches the shard has failed, during this wait or since the previous one. That is
    /// how a failover or a restart shows, in which Redis may have lost writes.
    Interrupted,
}

/// The state of the shard directly after a read.
#[derive(Debug)]
pub struct ReadCheck {
    pub first_pending: Option<EntryId>,
    /// The owner's field of the fence. It is empty if there is none.
    pub owner: Vec<u8>,
}

impl Request {
    /// Returns the time from which the request must no longer be sent, under its session's current lease,
    /// or `None` if it needs no lease.
    #[must_use]
    pub fn send_deadline(&self, lease: &Lease, member_expiry: Duration) -> Option<Duration> {
        let deadline = match self {
            Request::Read { .. } => lease.shard_expiry(member_expiry).saturating_sub(READ_MARGIN),
            Request::CheckReplicas(id) => lease.message_expiry(*id, member_expiry),
            Request::AddDeadLetters { letters, .. } => {
                lease.message_expiry(letters.first()?.entry.position, member_expiry)
            }
            // These can be retained messages, whose leases outlive the shard's.
            Request::StoreAttempts(messages) => {
                messages.iter().map(|(id, _)| lease.message_expiry(*id, member_expiry)).min()?
            }
            // The script is harmless however late it arrives.
            Request::UpdateRecord(_) => return None,
            // A former owner only looks for requests to cancel its retained calls.
            Request::ReadRequests { ended } if ended.is_empty() && lease.has_released_retained() => {
                return None;
            }
            _ => lease.shard_expiry(member_expiry),
        };
        Some(deadline)
    }

    /// Returns whether the request succeeds only once the required replicas have it (protocol: "Confirmed
    /// consumption").
    #[must_use]
    pub fn needs_replicas(&self) -> bool {
        match self {
            Request::AsOwner(_, step) => !matches!(step, OwnerStep::StoreReport { .. }),
            Request::Read { .. }
            | Request::Claim(_)
            | Request::CheckReplicas(_)
            | Request::AddDeadLetters { .. }
            | Request::UpdateRecord(_) => true,
            _ => false,
        }
    }
}
