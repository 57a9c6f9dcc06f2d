//! Makes Redis reject the acknowledgements of a shard's former owner (protocol: "Fenced
//! acknowledgements").
//!
//! A lease limits when a command is sent, but not when it arrives: the kernel retransmits it after a
//! partition has healed. A late `XACK` would finish a message that the new owner is still handling,
//! and after a resize, the key's next message could then start in another shard.
//!
//! A [fencing token](https://martin.kleppmann.com/2016/02/08/how-to-do-distributed-locking.html) is
//! the usual remedy: storage rejects a lower number than it has seen. After lost writes or a clock
//! change, that could lock out the rightful owner. The shard fence therefore has a random name for
//! its owner, which a script checks before it acknowledges. A session replaces the name by
//! compare-and-set, and only if its lease is still valid after it has read the old one.
//!
//! The name is followed by a count that rises with each batch of acknowledgements. If it is missing, or
//! below what Redis has confirmed, a failover or restart has lost writes, and the session starts over.

use super::context::Context;
use crate::interface::error::{RequestError, RequestErrorKind};
use crate::interface::request::{Answer, OwnerCheck, OwnerStep, Reply, Request};
use crate::model::ids::Task;

/// A poll asks whether a former owner has finished the keys that it still runs. It raises the count, so
/// that the session notices if Redis later loses that owner's acknowledgement.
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
        return Some(Err(RequestError::new(
            RequestErrorKind::NotSent,
            "the consumer no longer owns the shard",
        )));
    }
    let has_taken_over = check.confirmed_count > 0;
    if has_taken_over && !fence.is_current(&value, check.confirmed_count) && !mutant!(LostWritesIgnored) {
        fence.has_lost_writes = true;
        return None;
    }
    context.send(task, Request::AsOwner(OwnerCheck { expected: value, ..check }, step));
    None
}
