//! The requests that one turn decides on, and who waits for each.

use std::collections::BTreeSet;

use rsc_core::{Command, Reply as CoreReply};
use rsc_protocol::Status;

use crate::inbox::{Envelope, Reply, Request, Response};
use crate::refusal::TxnError;
use crate::turn::Bench;

/// A batch on its way: the commands, and who waits for each.
pub(crate) struct Batch {
    pub(crate) requests: Vec<Envelope>,
    pub(crate) commands: Vec<Command>,
    pub(crate) answered: Vec<(Envelope, Reply)>,
}

impl Batch {
    pub(crate) fn of(requests: Vec<Envelope>) -> Self {
        let mut batch = Batch { requests, commands: Vec::new(), answered: Vec::new() };
        batch.read_commands();
        batch
    }

    /// Takes in what has come since.
    pub(crate) fn extend(&mut self, late: Vec<Envelope>) {
        if !late.is_empty() {
            self.requests.extend(late);
            self.read_commands();
        }
    }

    fn read_commands(&mut self) {
        let commands = self.requests.iter().filter_map(|envelope| match &envelope.request {
            Request::Command(command) => Some(command.clone()),
            Request::Delete(_) => None,
        });
        self.commands = commands.collect();
        // Maintenance comes with every decision; a turn without commands is for it alone.
        if self.commands.is_empty() {
            self.commands.push(Command::Tick);
        }
    }

    pub(crate) fn fail(self, failure: &TxnError, bench: &Bench<'_>) -> Vec<(Envelope, Reply)> {
        let timing = &bench.services.settings.timing;
        let mut replies = self.answered;
        replies.extend(self.requests.into_iter().map(|envelope| {
            let reply = failure.answer(&envelope.request, bench.group, timing);
            (envelope, reply)
        }));
        replies
    }

    pub(crate) fn succeed(self, decided: Vec<CoreReply>) -> Vec<(Envelope, Reply)> {
        let mut replies = self.answered;
        replies.extend(self.requests.into_iter().zip(decided.into_iter().map(reply_of)));
        replies
    }

    /// Takes the older ones of several heartbeats of one member out and answers them `RETRY`. Before a batch
    /// is applied to a state that may already contain it: there an older report would come after the newer
    /// one, and claim what that one has given back.
    pub(crate) fn keep_newest_of_each_member(&mut self, timing: &rsc_core::Settings) {
        let mut seen = BTreeSet::new();
        let (mut kept, mut older) = (Vec::new(), Vec::new());
        for envelope in std::mem::take(&mut self.requests).into_iter().rev() {
            let is_newest = match &envelope.request {
                Request::Command(Command::Heartbeat { request, .. }) => {
                    seen.insert(request.member_id.clone())
                }
                Request::Command(_) | Request::Delete(_) => true,
            };
            if is_newest { kept.push(envelope) } else { older.push(envelope) }
        }
        kept.reverse();
        self.requests = kept;
        for envelope in older {
            let Request::Command(Command::Heartbeat { request, .. }) = &envelope.request else { continue };
            let reason = "a newer heartbeat of this member came with it";
            let response = rsc_core::response_without_group(request, Status::Retry, reason, timing);
            self.answered.push((envelope, Ok(Response::Heartbeat(Box::new(response)))));
        }
        self.read_commands();
    }
}

fn reply_of(reply: CoreReply) -> Reply {
    match reply {
        CoreReply::Heartbeat(response) => Ok(Response::Heartbeat(response)),
        CoreReply::Rejected(error) => Err(error.into()),
        CoreReply::Evicted(evicted) => Ok(Response::Evicted(evicted)),
        CoreReply::Done => Ok(Response::Done),
    }
}
