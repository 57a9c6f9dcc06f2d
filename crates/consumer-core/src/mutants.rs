//! Mistakes that `mutant!` switches on in the production code, to show that the simulations catch them.

use std::cell::Cell;

/// A deliberately broken rule of the consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A new message passes the parked ones of its key.
    PassParked,
    /// A message with a key passes one without.
    PassKeyless,
    /// A lower watermark does not stop a key that is ready.
    KeepReadyWhenHeld,
    /// A message that was claimed before its retry is due starts at once.
    StartEarly,
    /// A deleted message still counts as parked.
    CountDeleted,
    /// A result does not wake the messages that wait for the queues to empty.
    ForgetWaiting,
    /// A prime suspect does not wait for its turn.
    PrimeSuspectsRunTogether,
    /// Fresh keys always go first.
    FreshFirst,
    /// Batches of retries never grow.
    KeepBatchesSmall,
    /// The keys of a fair queue get equally many calls, however long those take.
    CountCalls,
    /// Fresh keys get no more time than the keys of another lane.
    EqualLanes,
    /// A key stays fresh, however much handler time its backlog uses.
    NeverBusy,
    /// A key with a burst becomes busy only once it has used the handler time.
    WaitUntilBusy,
    /// A key's backlog ends when its queue runs empty, although it has unread messages.
    ForgetBacklogTime,
    /// The backlog lane gives all of its time to its fair queue.
    FairQueueAlone,
    /// The backlog lane gives all of its time to the keys with the least waiting work.
    LeastWorkAlone,
    /// The keys that wait for a retry use the same memory as busy ones.
    RetriesShareWindows,
    /// The keys with the least waiting work are not fetched before the others.
    FetchInOrderOfAsking,
    /// A batch of busy keys can have all of their memory.
    BatchTakesAllWindows,
    /// Any number of retries may run at once.
    RetriesTakeAllHandlers,
    /// A quick retry shares its batch with one that times out.
    MixRetries,
    /// A free handler never waits for a read or fetch.
    NeverWait,
    /// A new message passes the earlier ones of its key while that is deferred.
    PassDeferred,
    /// One tenant may run any number of calls.
    TenantTakesAllHandlers,
    /// Tenants get equally many calls, however long those take.
    TenantsShareCalls,
    /// A batch per key is filled up with other keys.
    MixKeys,
    /// A batch per key starts without the key's parked messages.
    StartPartialBatch,

    /// A message starts although its epoch is above the watermark.
    WatermarkIgnored,
    /// Messages that wait for the watermark stay in memory, and keep the other shards from reading.
    WaitingMessagesBuffered,
    /// A response without held keys leaves the former ones in place.
    AbsentHeldKeysKept,
    /// A new owner ignores the records of retained keys.
    RecordsIgnored,
    /// A record's lease counts from the reply instead of the request.
    RecordLeaseFromReply,
    /// A new owner frees the key of a finished record before it claims the message.
    KeyFreedBeforeClaim,
    /// A shard is released before its records are stored.
    ReleasedBeforeStore,
    /// A reader overlooks the messages that a delayed read has taken.
    LateReadIgnored,
    /// A session goes on although Redis has lost its acknowledgements.
    LostWritesIgnored,
    /// An acknowledgement without a reply counts as done.
    UnansweredAckForgotten,
    /// A crash counts as an ordinary failure of every message that was running.
    CrashCountsAsFailure,
    /// A drain waits for its handlers for ever.
    NoDrainDeadline,
    /// The key of an overdue call can start again once its shard has moved.
    OverdueKeyFreed,
    /// A shard moves on without retaining the keys of its overdue calls.
    OverdueKeyNotRetained,
    /// A request to skip a backlog also covers the messages that were published after it.
    SkipsLaterMessages,
    /// A message is skipped beside its running call.
    SkipsRunningMessage,
    /// A request to skip a backlog ends while some of its messages are on their way to the buffer.
    SkipEndsBeforeBuffering,
    /// A key that the watermarks release starts before the requests have been read again.
    ReleasedKeyIgnoresSkip,
    /// A request cancels a call that also has other keys.
    CancelsOtherKeys,
    /// The success of a call counts although a request has cancelled it.
    CancelledSuccessCounts,
    /// A consumer skips a backlog without cancelling its call.
    CancelIgnored,
    /// A report says nothing of the keys that wait for a handler with only a few messages.
    UnlistedKeysNotReported,
}

thread_local! {
    static ACTIVE: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// Sets or clears the active mutant of the current thread.
pub fn activate(mutant: Option<Mutant>) {
    ACTIVE.set(mutant);
}

/// Returns whether `mutant` is active on the current thread.
#[must_use]
pub fn is_active(mutant: Mutant) -> bool {
    ACTIVE.get() == Some(mutant)
}
