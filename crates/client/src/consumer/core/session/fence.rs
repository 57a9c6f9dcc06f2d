//! Makes Redis reject the acknowledgements of a shard's former owner (protocol: "Fenced
//! acknowledgements").
//!
//! A lease limits when a command is sent, but not when it arrives: the kernel retransmits it after a
//! partition has healed. A late `XACK` would finish a message that the new owner is still handling,
//! and the watermark would then release the next message of its key.
//!
//! The shard's fence therefore names its owner, and a script checks that name before it acknowledges.
//! A session replaces a name only after reading it, and only if its lease is still valid then. Unlike
//! a comparison of fencing tokens, this cannot lock out the rightful owner after lost writes or a
//! clock change.
//!
//! The name is followed by a count that rises with each batch of acknowledgements. If the fence falls
//! behind what Redis has confirmed, a failover or restart has lost writes, and the session starts over.

use rsc_redis::{CommandError, ErrorDetail};

use super::context::{Context, Task};
use crate::consumer::core::request::{Answer, OwnerCheck, OwnerStep, Reply, Request};

/// A session's entry in the fence of its shard.
#[derive(Debug)]
pub(super) struct Fence {
    name: String,
    /// The highest count that Redis has confirmed. Zero until the session has taken over the shard.
    pub(super) confirmed_count: u64,
    /// The highest count that was sent. No count is sent twice, because Redis could otherwise keep the
    /// first write with it, and lose the second one unnoticed.
    sent_count: u64,
    /// Whether the entry has been found missing since the reader last looked.
    pub(super) was_missing: bool,
    /// Whether the fence named no owner before this one.
    is_first_owner: bool,
    /// Whether the session has claimed a message that another consumer had left pending.
    pub(super) has_claimed_foreign: bool,
    /// Whether the session has to start over, because Redis has lost writes.
    pub(super) has_lost_writes: bool,
}

/// How the owner's field of a fence compares to a session's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Current,
    /// Another client has deleted the fence, or Redis has lost everything since the first takeover.
    Missing,
    /// It has another owner or a lower count, or its absence may hide lost acknowledgements.
    Outdated,
}

impl Fence {
    /// Creates an entry with a random number as its name.
    pub(super) fn new(number: u64) -> Self {
        let name = format!("{number:016x}");
        Fence {
            name,
            confirmed_count: 0,
            sent_count: 0,
            was_missing: false,
            is_first_owner: false,
            has_claimed_foreign: false,
            has_lost_writes: false,
        }
    }

    /// Compares a value of the owner's field that was read after Redis had confirmed `count`.
    pub(super) fn compare(&self, value: &[u8], count: u64) -> Comparison {
        if value.is_empty() {
            // If Redis loses the first takeover, it also loses the later reads, and repeating them shows that.
            // Messages that were pending before the takeover only become pending again.
            let may_hide_loss = self.is_first_owner && self.has_claimed_foreign;
            return if may_hide_loss { Comparison::Outdated } else { Comparison::Missing };
        }
        let parts = std::str::from_utf8(value).ok().and_then(|value| value.split_once(':'));
        let is_current = parts.is_some_and(|(name, stored)| {
            name == self.name && stored.parse().is_ok_and(|stored: u64| stored >= count)
        });
        if is_current { Comparison::Current } else { Comparison::Outdated }
    }
}

/// A poll counts like an acknowledgement. If Redis loses that of a former owner, after the key has gone on,
/// the session therefore notices it.
fn raises_count(step: &OwnerStep) -> bool {
    matches!(step, OwnerStep::Acknowledge(_) | OwnerStep::PollRecords(_))
}

/// Returns whether a step that raises the count may be sent. If two overlapped, one could raise it past
/// another that Redis has lost.
pub(super) fn may_raise_count(context: &Context<'_>) -> bool {
    let mut steps = context.session.requests.iter().filter_map(|request| request.as_owner.as_ref());
    !steps.any(|(_, step)| raises_count(step))
}

/// Sends a step that Redis runs only while no other session has taken over the shard.
pub(super) fn send(context: &mut Context<'_>, task: Task, step: OwnerStep) {
    let fence = &mut context.session.fence;
    let new_count = match step {
        OwnerStep::Acknowledge(_) | OwnerStep::PollRecords(_) => fence.sent_count + 1,
        OwnerStep::TakeOver | OwnerStep::StoreRecord { .. } => fence.confirmed_count.max(1),
        // A count that replicas have not confirmed would make a harmless failover look like a loss.
        OwnerStep::StoreReport { .. } => fence.confirmed_count,
    };
    fence.sent_count = fence.sent_count.max(new_count);
    let check = OwnerCheck {
        name: fence.name.clone(),
        confirmed_count: fence.confirmed_count,
        // No field has this value, so the first try replaces nothing.
        expected: fence.name.clone().into_bytes(),
        new_count,
    };
    context.send(task, Request::AsOwner(check, step));
}

/// Applies the answer to a step, and returns it if it is final.
///
/// Otherwise the step has been sent again to replace the value that it found, or the session has to
/// start over.
pub(super) fn on_answer(
    context: &mut Context<'_>,
    task: Task,
    (check, step): (OwnerCheck, OwnerStep),
    answer: Answer,
) -> Option<Answer> {
    let has_lease = context.has_lease();
    let fence = &mut context.session.fence;
    let value = match answer {
        Ok(Reply::OtherOwner(value)) => value,
        Ok(reply) => {
            fence.confirmed_count = fence.confirmed_count.max(check.new_count);
            return Some(Ok(reply));
        }
        Err(failure) => return Some(Err(failure)),
    };
    if !has_lease {
        // The value may be that of the rightful owner.
        return Some(Err(CommandError::NotSent(
            ErrorDetail::other("the consumer no longer owns the shard").unavailable(),
        )));
    }
    match fence.compare(&value, check.confirmed_count) {
        _ if check.confirmed_count == 0 => fence.is_first_owner = value.is_empty(),
        Comparison::Outdated if !mutant!(LostWritesIgnored) => {
            fence.has_lost_writes = true;
            return None;
        }
        Comparison::Missing => fence.was_missing = true,
        Comparison::Current | Comparison::Outdated => {}
    }
    context.send(task, Request::AsOwner(OwnerCheck { expected: value, ..check }, step));
    None
}
