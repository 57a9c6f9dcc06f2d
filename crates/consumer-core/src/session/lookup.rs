//! Finds out what has become of messages that keys wait for (protocol: "Fenced acknowledgements").
//!
//! A message that is no longer pending was deleted, or another client has acknowledged it, or a failover has
//! lost its read. In the last case Redis delivers it again, so its key must not go on.
//!
//! A lost read leaves the group's cursor before the message. A late read can move the cursor forward again,
//! but that also makes the message pending, so a lookup reads the cursor first and the pending list second.

use std::collections::BTreeSet;

use rsc_protocol::monitoring::EntryId;

use super::context::Context;
use crate::interface::error::RequestError;
use crate::interface::notice::Notice;
use crate::interface::request::{Reply, Request};
use crate::model::entry::PendingEntry;
use crate::model::ids::Task;

/// The requests that lead to a [`Conclusion`] about some messages.
#[derive(Debug)]
pub(super) struct Lookup {
    task: Task,
    step: Step,
    /// The messages that are not in `conclusion` yet.
    unexplained: Vec<EntryId>,
    conclusion: Conclusion,
}

/// The result of a [`Lookup`]. Each of its messages is in one of the lists.
#[derive(Debug, Default)]
pub(super) struct Conclusion {
    pub(super) pending: Vec<PendingEntry>,
    /// The messages that were acknowledged or deleted. Their keys may go on without them.
    pub(super) gone: Vec<EntryId>,
}

/// The step whose reply is awaited. They follow each other in this order, but a lookup can omit some.
#[derive(Clone, Copy, Debug)]
enum Step {
    FindingDeleted(Evidence),
    /// Redis 7 drops the pending entry of a deleted message when it is claimed. Earlier versions keep it.
    AcknowledgingDeleted(Evidence),
    FindingPending,
    ReadingCursor,
    FindingPendingAgain,
}

/// The knowledge of the messages with which a lookup starts.
#[derive(Clone, Copy, Debug)]
enum Evidence {
    None,
    /// Those of them that exist were not pending.
    OmittedByClaim,
}

impl Lookup {
    /// Looks up messages, of which there may be none. A deleted one counts as pending while Redis lists it.
    pub(super) fn start(context: &mut Context<'_>, task: Task, ids: Vec<EntryId>) -> Self {
        Lookup::start_at(context, task, ids, Step::FindingPending)
    }

    /// Like [`Self::start`], but first finds and acknowledges the messages that were deleted.
    pub(super) fn start_with_deleted(context: &mut Context<'_>, task: Task, ids: Vec<EntryId>) -> Self {
        Lookup::start_at(context, task, ids, Step::FindingDeleted(Evidence::None))
    }

    /// Like [`Self::start_with_deleted`], for messages that a claim has omitted. It concludes that all are gone.
    pub(super) fn start_after_claim(context: &mut Context<'_>, task: Task, omitted: Vec<EntryId>) -> Self {
        Lookup::start_at(context, task, omitted, Step::FindingDeleted(Evidence::OmittedByClaim))
    }

    fn start_at(context: &mut Context<'_>, task: Task, ids: Vec<EntryId>, step: Step) -> Self {
        let lookup = Lookup { task, step, unexplained: ids, conclusion: Conclusion::default() };
        lookup.send_request(context);
        lookup
    }

    /// Returns the conclusion, or `None` if the task has to wait.
    ///
    /// A lost read has no conclusion. The session starts over instead, which ends the task's work.
    pub(super) fn on_reply(
        &mut self,
        context: &mut Context<'_>,
        reply: Reply,
    ) -> Result<Option<Conclusion>, RequestError> {
        self.step = match (self.step, reply) {
            (Step::FindingDeleted(evidence), Reply::Ids(deleted)) if deleted.is_empty() => {
                evidence.step_after_deleted()
            }
            (Step::FindingDeleted(evidence), Reply::Ids(deleted)) => {
                report_deleted(context, &deleted);
                self.unexplained.retain(|id| !deleted.contains(id));
                self.conclusion.gone = deleted;
                Step::AcknowledgingDeleted(evidence)
            }
            (Step::AcknowledgingDeleted(evidence), Reply::Done) => evidence.step_after_deleted(),
            (Step::FindingPending, Reply::Pending(rows)) => {
                let pending: BTreeSet<EntryId> = rows.iter().map(|row| row.id).collect();
                self.unexplained.retain(|id| !pending.contains(id));
                self.conclusion.pending = rows;
                Step::ReadingCursor
            }
            (Step::ReadingCursor, Reply::Cursor(cursor)) => {
                if cursor.is_some_and(|cursor| self.unexplained.iter().any(|id| *id > cursor)) {
                    context.session.fence.has_lost_writes = true;
                    return Ok(None);
                }
                Step::FindingPendingAgain
            }
            (Step::FindingPendingAgain, Reply::Pending(rows)) => {
                if !rows.is_empty() {
                    context.session.fence.has_lost_writes = true;
                    return Ok(None);
                }
                self.conclusion.gone.append(&mut self.unexplained);
                return Ok(Some(std::mem::take(&mut self.conclusion)));
            }
            _ => return Err(RequestError::wrong_reply()),
        };
        if self.unexplained.is_empty() && !matches!(self.step, Step::AcknowledgingDeleted(_)) {
            return Ok(Some(std::mem::take(&mut self.conclusion)));
        }
        self.send_request(context);
        Ok(None)
    }

    fn send_request(&self, context: &mut Context<'_>) {
        let request = match self.step {
            Step::FindingDeleted(_) => Request::FindDeleted(self.unexplained.clone()),
            Step::AcknowledgingDeleted(_) => Request::AcknowledgeDeleted(self.conclusion.gone.clone()),
            Step::FindingPending | Step::FindingPendingAgain => {
                Request::LookUpPending(self.unexplained.clone())
            }
            Step::ReadingCursor => Request::ReadCursor,
        };
        context.send(self.task, request);
    }
}

impl Evidence {
    /// Returns the first step for the messages that exist.
    fn step_after_deleted(self) -> Step {
        match self {
            Evidence::None => Step::FindingPending,
            Evidence::OmittedByClaim => Step::ReadingCursor,
        }
    }
}

fn report_deleted(context: &mut Context<'_>, deleted: &[EntryId]) {
    let Some(&first_id) = deleted.first() else { return };
    let is_first = !std::mem::replace(&mut context.session.has_reported_deletion, true);
    context.report(Notice::MessagesDeleted { first_id, messages: deleted.len(), is_first });
}
