//! Tells an acknowledgement by another client from a lost read (protocol: "Fenced acknowledgements").
//!
//! Either leaves a message that is no longer pending. After an acknowledgement, its key goes on. After a
//! failover that has lost the read, Redis delivers the message again, so its key must not go on.
//!
//! A lost read leaves the group's cursor before the message. A late read can move the cursor forward again,
//! but that also makes the message pending, so the check reads the cursor first and the pending list second.

use rsc_protocol::monitoring::EntryId;

use super::context::Context;
use crate::interface::error::RequestError;
use crate::interface::request::{Reply, Request};
use crate::model::ids::Task;

/// The check that messages which are no longer pending were acknowledged.
#[derive(Debug)]
pub(super) struct AckCheck {
    task: Task,
    ids: Vec<EntryId>,
}

/// The state of an [`AckCheck`] after a reply.
#[derive(Clone, Copy, Debug)]
pub(super) enum AckStatus {
    Confirmed,
    /// The task has to wait, either for the check's next reply or for the session to start over.
    Unconfirmed,
}

impl AckCheck {
    pub(super) fn start(context: &mut Context<'_>, task: Task, ids: Vec<EntryId>) -> Self {
        context.send(task, Request::ReadCursor);
        AckCheck { task, ids }
    }

    pub(super) fn on_reply(
        &self,
        context: &mut Context<'_>,
        reply: Reply,
    ) -> Result<AckStatus, RequestError> {
        let is_read_lost = match reply {
            Reply::Cursor(Some(cursor)) if self.ids.iter().any(|id| *id > cursor) => true,
            Reply::Cursor(_) => {
                context.send(self.task, Request::LookUpPending(self.ids.clone()));
                return Ok(AckStatus::Unconfirmed);
            }
            Reply::Pending(rows) => !rows.is_empty(),
            _ => return Err(RequestError::wrong_reply()),
        };
        context.session.fence.has_lost_writes |= is_read_lost;
        Ok(if is_read_lost { AckStatus::Unconfirmed } else { AckStatus::Confirmed })
    }
}
