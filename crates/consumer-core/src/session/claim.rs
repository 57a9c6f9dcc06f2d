//! Finds pending messages that the session does not hold, and claims them (protocol: "Consumer rules").
//!
//! A message needs claiming if a previous owner left it, or if the reply to our read was lost. This
//! is Redis's [recovery with `XPENDING` and `XCLAIM`](https://redis.io/commands/XCLAIM/), except
//! that a new owner waits for no idle time: the previous one has released the shard or lost it.
//! `XAUTOCLAIM` would also claim our own in-flight messages, and does not return delivery counts.
//!
//! Most of a long pending list is parked at once, and new messages are read only after it. A full scan
//! therefore [reads keys](KeyRead) first, and leaves such messages for the fetcher to claim.

use std::collections::HashMap;
use std::time::Duration;

use rsc_protocol::monitoring::EntryId;

use super::context::Context;
use super::lookup::Lookup;
use crate::interface::error::RequestError;
use crate::interface::notice::Notice;
use crate::interface::request::{Reply, Request};
use crate::model::entry::{Entry, PendingEntry};
use crate::model::ids::Task;
use crate::model::retry::Attempts;
use crate::model::stored_attempts::{self, StoredAttempts};
use crate::schedule::{Slot, StoredCount};

/// The number of rows per `XPENDING` call.
const PAGE_SIZE: usize = 128;
/// The most rows that a page has in addition, for messages that need no claim.
const MAX_EXTRA_ROWS: usize = 384;

/// A cursor over the shard's pending entries list.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingScan {
    /// The last ID that the scan has covered.
    pub(super) after: EntryId,
    /// The number of rows that it has passed without claiming them.
    pub(super) skipped: usize,
    /// Whether it has reached the end of the list.
    pub(super) is_complete: bool,
    min_idle: Duration,
    /// How many rows of the next page may be expected to need no claim.
    extra_rows: usize,
}

impl PendingScan {
    /// Scans all pending messages.
    pub(super) fn full() -> Self {
        Self::idle(Duration::ZERO, EntryId::MIN)
    }

    /// Scans the messages after `after` that have been idle for at least `min_idle`.
    pub(super) fn idle(min_idle: Duration, after: EntryId) -> Self {
        PendingScan { after, skipped: 0, is_complete: false, min_idle, extra_rows: 0 }
    }

    /// Returns the request for the next page of a scan that ends with the ID `last`.
    pub(super) fn next_page(&self, last: EntryId) -> Request {
        Request::ListPending { after: self.after, last, min_idle: self.min_idle, count: self.page_size() }
    }

    fn page_size(&self) -> usize {
        PAGE_SIZE + self.extra_rows
    }

    /// Advances through a page, and returns up to `max` rows to claim.
    pub(super) fn select(
        &mut self,
        context: &Context<'_>,
        page: &[PendingEntry],
        max: usize,
    ) -> Vec<PendingEntry> {
        let is_last_page = page.len() < self.page_size();
        let mut selected = Vec::new();
        for row in page {
            let may_claim = context.shard().may_claim(row.id);
            if may_claim && selected.len() == max {
                return selected;
            }
            self.after = row.id;
            if may_claim {
                selected.push(row.clone());
            } else {
                self.skipped += 1;
            }
        }
        self.is_complete = is_last_page;
        selected
    }
}

/// The reading of a page's keys, which shows the messages that need no claim yet.
///
/// Those are the ones that would be parked behind others of their key, and have had no attempt. Nothing
/// has to be stored for them, so they stay pending under the name of the consumer that read them.
///
/// A claim also has the replicas confirm a message's read. The takeover has done that only for the
/// messages that were pending before it, so all later ones are claimed.
#[derive(Debug)]
pub(super) struct KeyRead {
    /// The scan after all of `rows`.
    scan: PendingScan,
    rows: Vec<PendingEntry>,
    /// The messages whose keys were requested, in order.
    ids: Vec<EntryId>,
    max_claims: usize,
}

/// The messages that a scan takes from a page.
#[derive(Debug)]
pub(super) struct Selection {
    /// The scan after those messages.
    pub(super) scan: PendingScan,
    pub(super) to_claim: Vec<PendingEntry>,
    /// The messages that are parked without a claim.
    pub(super) unclaimed: Vec<Slot>,
}

impl KeyRead {
    /// Requests the keys of a page, of which up to `max_claims` messages may be claimed.
    ///
    /// Returns `None` if all of its messages have to be claimed anyway.
    pub(super) fn start(
        context: &mut Context<'_>,
        mut scan: PendingScan,
        page: &[PendingEntry],
        max_claims: usize,
        takeover_sent_at: Duration,
    ) -> Option<Self> {
        if context.shard().buffer.parked() == 0 {
            return None;
        }
        let rows = scan.select(context, page, max_claims + scan.extra_rows);
        let policy = context.rules().policy;
        let own_name = &context.settings().consumer_name;
        let owned_for = context.now.saturating_sub(takeover_sent_at);
        let may_stay_unclaimed = |row: &&PendingEntry| {
            let idle = Duration::from_millis(u64::try_from(row.idle).unwrap_or(0));
            let attempts = stored_attempts::attempts_of(row, own_name, &policy, context.now);
            idle > owned_for && attempts == Attempts::default()
        };
        let ids: Vec<EntryId> = rows.iter().filter(may_stay_unclaimed).map(|row| row.id).collect();
        if ids.is_empty() {
            return None;
        }
        let key_field = context.settings().key_field.clone();
        context.send(Task::Reader, Request::ReadKeys { ids: ids.clone(), key_field });
        Some(KeyRead { scan, rows, ids, max_claims })
    }

    /// Selects the first rows, as far as their keys were read and their claims are allowed.
    pub(super) fn finish(self, context: &Context<'_>, keys: Vec<Option<Entry>>) -> Selection {
        let KeyRead { mut scan, rows, ids, max_claims } = self;
        let first_unread = ids.get(keys.len()).copied();
        let mut keys = ids.into_iter().zip(keys).peekable();
        let mut to_claim = Vec::new();
        let mut unclaimed = Vec::new();
        let mut last_selected = EntryId::MIN;
        for row in rows {
            let entry = keys.next_if(|(id, _)| *id == row.id).and_then(|(_, entry)| entry);
            let buffer = &context.shard().buffer;
            let parked = entry.filter(|entry| entry.key().is_some_and(|key| buffer.is_parking(key)));
            if first_unread == Some(row.id) || (parked.is_none() && to_claim.len() == max_claims) {
                scan.after = last_selected;
                scan.is_complete = false;
                break;
            }
            last_selected = row.id;
            match parked {
                Some(entry) => unclaimed.push(Slot::new(entry, Attempts::default(), StoredCount::Exact)),
                None => to_claim.push(row),
            }
        }
        scan.extra_rows = (unclaimed.len() * 2).min(MAX_EXTRA_ROWS);
        Selection { scan, to_claim, unclaimed }
    }
}

/// The loading of pending messages. It also acknowledges those that were deleted.
#[derive(Debug)]
pub(super) struct Claim {
    task: Task,
    messages: Vec<(EntryId, Attempts)>,
    /// Those of the messages that another consumer had, in order.
    foreign: Vec<EntryId>,
    claimed: Vec<Slot>,
    /// Accounts for the messages that Redis has omitted, once it has answered the claim.
    lookup: Option<Lookup>,
}

impl Claim {
    /// Claims the messages of pending entries, of which there must be some, with their stored attempts.
    pub(super) fn of_rows(context: &mut Context<'_>, task: Task, rows: &[PendingEntry]) -> Self {
        let policy = context.rules().policy;
        let own_name = &context.settings().consumer_name;
        let attempts_of = |row| stored_attempts::attempts_of(row, own_name, &policy, context.now);
        let messages = rows.iter().map(|row| (row.id, attempts_of(row))).collect();
        let foreign =
            rows.iter().filter(|row| !stored_attempts::is_own(row, own_name)).map(|row| row.id).collect();
        Claim { foreign, ..Claim::start(context, task, messages) }
    }

    /// Claims messages, of which there must be some, whose attempts are known.
    pub(super) fn start(context: &mut Context<'_>, task: Task, messages: Vec<(EntryId, Attempts)>) -> Self {
        let policy = context.rules().policy;
        // A claim is not an attempt. Otherwise a message that repeatedly crashes the process would also
        // push the prefetched messages behind it to the limit. No attempt follows the claim of a skip.
        let stored = |attempts: &Attempts| match attempts.count {
            0 if task != Task::Skipper => StoredAttempts::READ,
            _ => StoredAttempts::waiting(attempts, &policy, context.now),
        };
        let request = Request::Claim(messages.iter().map(|(id, attempts)| (*id, stored(attempts))).collect());
        context.send(task, request);
        Claim { task, messages, foreign: Vec::new(), claimed: Vec::new(), lookup: None }
    }

    /// Returns the messages that are still pending, in order, unless it has sent a further request or the
    /// session has to start over.
    pub(super) fn on_reply(
        &mut self,
        context: &mut Context<'_>,
        reply: Reply,
    ) -> Result<Option<Vec<Slot>>, RequestError> {
        match (&mut self.lookup, reply) {
            (None, Reply::Entries(entries)) => {
                let omitted = self.take_entries(context, entries);
                if !omitted.is_empty() {
                    self.lookup = Some(Lookup::start_after_claim(context, self.task, omitted));
                    return Ok(None);
                }
            }
            (None, _) => return Err(RequestError::wrong_reply()),
            (Some(lookup), reply) => {
                if lookup.on_reply(context, reply)?.is_none() {
                    return Ok(None);
                }
            }
        }
        let is_foreign = |slot: &&Slot| self.foreign.binary_search(&slot.entry.position).is_ok();
        let foreign = self.claimed.iter().filter(is_foreign).count();
        context.report(Notice::MessagesClaimed { foreign, own: self.claimed.len() - foreign });
        Ok(Some(std::mem::take(&mut self.claimed)))
    }

    /// Keeps the claimed messages, and returns the IDs of the others.
    fn take_entries(&mut self, context: &Context<'_>, entries: Vec<Entry>) -> Vec<EntryId> {
        let mut entries: HashMap<_, _> = entries.into_iter().map(|entry| (entry.position, entry)).collect();
        let mut omitted = Vec::new();
        for (id, attempts) in &self.messages {
            match entries.remove(id) {
                Some(entry) => self.claimed.push(to_slot(context, entry, *attempts)),
                None => omitted.push(*id),
            }
        }
        omitted
    }
}

/// Wraps a message that was just read or claimed after `attempts`.
pub(super) fn to_slot(context: &Context<'_>, mut entry: Entry, attempts: Attempts) -> Slot {
    if let Some(name) = &context.settings().key_field {
        entry.use_key_field(name);
    }
    context.rules().slot(entry, attempts)
}
