//! The steps that precede a session's first claim and its first read.

use rsc_protocol::key_list::Coverage;

use super::context::Context;
use super::retained::RetainedWatch;
use super::{fence, skipper};
use crate::interface::error::RequestError;
use crate::interface::request::{Answer, OwnerStep, Reply, Request};
use crate::model::ids::Task;

/// The step whose answer is awaited. They follow each other in this order.
#[derive(Clone, Copy, Debug)]
pub(super) enum Takeover {
    /// A session that lacks a command would find out only after it has handled messages.
    CheckingPermissions,
    /// From then on, the fence rejects the acknowledgements of former owners.
    NamingOwner,
    /// A skipped message must not crash another owner.
    ReadingRequests,
    /// The list has the errors of the messages that are about to be claimed, and shows the busy keys.
    ReadingKeyList,
    /// The report tells the coordinator that the owner follows requests.
    StoringReport,
}

impl Takeover {
    pub(super) fn start(context: &mut Context<'_>) -> Self {
        context.send(Task::Reader, Request::CheckPermissions);
        Takeover::CheckingPermissions
    }

    /// Starts and returns the next step, or returns `None` once the shard is taken over.
    pub(super) fn on_answer(
        self,
        context: &mut Context<'_>,
        answer: Answer,
        retained: &mut RetainedWatch,
    ) -> Result<Option<Self>, RequestError> {
        match (self, answer) {
            // The reporter stores the next report anyway.
            (Takeover::StoringReport, _) => Ok(None),
            (_, Err(failure)) => Err(failure),
            (Takeover::CheckingPermissions, Ok(_)) => {
                fence::send(context, Task::Reader, OwnerStep::TakeOver);
                Ok(Some(Takeover::NamingOwner))
            }
            (Takeover::NamingOwner, Ok(Reply::Records(records))) => {
                retained.observe(context, records);
                context.send(Task::Reader, Request::ReadRequests { ended: Vec::new() });
                Ok(Some(Takeover::ReadingRequests))
            }
            (Takeover::ReadingRequests, Ok(Reply::Requests(requests))) => {
                skipper::apply_skips(context, &requests);
                context.send(Task::Reader, Request::ReadKeyList);
                Ok(Some(Takeover::ReadingKeyList))
            }
            (Takeover::ReadingKeyList, Ok(Reply::KeyList(pages))) => {
                let busy = pages.values().flat_map(|page| &page.keys).filter(|row| row.waiting > 1);
                context.update_shard(|shard| shard.buffer.inherit_backlogs(busy.filter_map(|row| row.hash)));
                context.session.key_list.load(pages);
                context.session.stored_report.clear();
                let report = context.empty_report(Coverage::Partial).encode();
                fence::send(context, Task::Reader, OwnerStep::StoreReport { report, pages: Vec::new() });
                Ok(Some(Takeover::StoringReport))
            }
            _ => Err(RequestError::wrong_reply()),
        }
    }
}
