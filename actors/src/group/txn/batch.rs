//! The data that flows through a transaction: [`Batch`], then [`Proposal`], then [`Committed`].

use std::collections::BTreeSet;

use rsc_group_core::{Command, Decision, Loaded, Settings, StoreVersion};
use rsc_protocol::Status;
use tracing::Span;

use crate::config::MAX_BATCH_SIZE;
use crate::handle::inbox::Inbox;
use crate::handle::message::{Envelope, Replies, Request};

/// The requests of one transaction.
pub(super) struct Batch<'a> {
    pub(super) requests: Vec<Envelope>,
    /// Replies that do not depend on the transaction's outcome.
    pub(super) early_replies: Replies,
    /// The previous attempt's proposal, if its commit got no reply.
    pub(super) unconfirmed: Option<Box<Proposal>>,
    /// The source of late arrivals, or `None` if the batch must not grow.
    inbox: Option<&'a Inbox>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(requests: Vec<Envelope>, inbox: Option<&'a Inbox>) -> Self {
        Self { requests, early_replies: Vec::new(), unconfirmed: None, inbox }
    }

    /// Returns one command per request, or a tick if the batch is empty.
    pub(super) fn commands(&self) -> Vec<Command> {
        if self.requests.is_empty() {
            return vec![Command::Tick];
        }
        let commands = self.requests.iter().filter_map(|envelope| match &envelope.request {
            Request::Command(command) => Some(command.clone()),
            Request::Delete(_) => None,
        });
        commands.collect()
    }

    /// Adds the commands queued since the transaction started, and returns their number.
    pub(super) fn refill(&mut self) -> usize {
        let Some(inbox) = self.inbox else { return 0 };
        let arrivals = inbox.take_commands(MAX_BATCH_SIZE.saturating_sub(self.requests.len()));
        let count = arrivals.len();
        for envelope in arrivals {
            Span::current().follows_from(&envelope.span);
            self.requests.push(envelope);
        }
        count
    }

    /// Keeps only each member's newest heartbeat, replying `RETRY` to the others.
    ///
    /// Required before replaying a batch that may already be applied: an older heartbeat would
    /// then follow the newer one and report shards that the member has released.
    pub(super) fn drop_superseded_heartbeats(&mut self, timing: &Settings) {
        let mut seen = BTreeSet::new();
        for envelope in std::mem::take(&mut self.requests).into_iter().rev() {
            let heartbeat = envelope.request.as_heartbeat();
            let is_newest = heartbeat.is_none_or(|heartbeat| seen.insert(heartbeat.member_id.clone()));
            if is_newest {
                self.requests.push(envelope);
            } else {
                self.reply_retry(envelope, "superseded by a newer heartbeat from this member", timing);
            }
        }
        self.requests.reverse();
    }

    pub(super) fn reply_retry(&mut self, heartbeat: Envelope, reason: &str, timing: &Settings) {
        let reply = heartbeat.request.status_reply(Status::Retry, reason, timing);
        self.early_replies.push((heartbeat, reply));
    }
}

/// A decision that is not known to be stored. Its replies must not be sent.
pub(super) struct Proposal {
    pub(super) decision: Decision,
    /// The version that the decision is based on.
    pub(super) base: StoreVersion,
}

impl Proposal {
    /// Returns whether `stored` is exactly this proposal, written once.
    ///
    /// It does not matter which instance wrote it: the replies are correct either way.
    pub(super) fn matches(&self, stored: &Loaded) -> bool {
        stored.store_version.live_revision == self.base.live_revision + 1
            && stored.store_version.revision == self.decision.group.store_revision
            && stored.group == self.decision.group
    }
}

/// A decision that matches the stored metadata, so its replies may be sent.
pub(super) struct Committed {
    pub(super) decision: Decision,
    /// The version to advance the cache to, or `None` if a reload has already done so.
    pub(super) version: Option<StoreVersion>,
    /// Whether the commit needed replicas that have not confirmed it, so that a failover may undo it.
    pub(super) is_unreplicated: bool,
}

impl Committed {
    pub(super) fn new(decision: Decision, version: Option<StoreVersion>) -> Self {
        Committed { decision, version, is_unreplicated: false }
    }
}
