//! Keeps a buffer's keys sorted and counted for its reports.
//!
//! A shard can have a hundred thousand blocked keys, and is reported every second. With this index, a report
//! costs time only for the keys that have changed since the last one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use foldhash::HashMap;
use rsc_protocol::key_list::page_of;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{BlockedMessages, FailingKeys, KeyState};

use super::QueueId;
use crate::schedule::slot::FailingTime;

/// The thing that a row describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum RowId {
    Queue(QueueId),
    /// The key with this hash, which runs in a former owner.
    Retained(u32),
    /// The message with which the whole shard waits for an overdue call.
    FirstArrival,
}

/// The facts that the reports have on a key, apart from its texts. Time alone does not update them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Row {
    /// The key's first unfinished message.
    pub(super) id: EntryId,
    pub(super) key_hash: Option<u32>,
    pub(super) state: KeyState,
    pub(super) attempts: u64,
    /// That message, and those that wait for it.
    pub(super) length: u64,
    /// When the next attempt is due.
    pub(super) due: Option<Duration>,
    /// Present if the last attempt has failed.
    pub(super) failing_time: Option<FailingTime>,
    pub(super) counts_as: Counted,
    /// Whether it belongs in the key list and the report's keys.
    pub(super) is_listed: bool,
}

/// The part of a report that accounts for a row's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Counted {
    /// This many messages cannot be started by a free handler.
    Blocked(u64),
    /// They wait only for their turn, or for a short call.
    Queued,
    /// They wait only for each other, and their number falls.
    CatchingUp,
    /// Only the row itself does, as for a long call.
    Neither,
}

/// How a page of the key list has changed, from the least to the most important.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PageChange {
    /// Attempts, errors, times or counts have changed.
    Details,
    /// A key has another state.
    State,
    /// It has gained or lost a key or a blocked message.
    Keys,
}

/// The rows that have a value of `K`, in the order of that value.
#[derive(Debug)]
struct Sorted<K>(BTreeSet<(K, RowId)>);

impl<K> Default for Sorted<K> {
    fn default() -> Self {
        Sorted(BTreeSet::new())
    }
}

impl<K: Copy + Ord> Sorted<K> {
    fn update(&mut self, change: &RowChange, value_of: impl Fn(&Row) -> Option<K>) {
        let former = change.former.as_ref().and_then(&value_of);
        let new = change.new.as_ref().and_then(&value_of);
        if former == new {
            return;
        }
        if let Some(former) = former {
            self.0.remove(&(former, change.row_id));
        }
        self.0.extend(new.map(|new| (new, change.row_id)));
    }

    /// Returns the rows whose value is at least `first`.
    fn starting_at(&self, first: K) -> impl Iterator<Item = (K, RowId)> {
        self.0.range((first, RowId::Queue(None))..).copied()
    }

    fn first_value(&self) -> Option<K> {
        self.0.first().map(|(value, _)| *value)
    }
}

struct RowChange {
    row_id: RowId,
    former: Option<Row>,
    new: Option<Row>,
}

#[derive(Debug, Default)]
pub(super) struct KeyIndex {
    rows: HashMap<RowId, Row>,
    /// The next three have only the listed rows.
    by_state: Sorted<(KeyState, EntryId)>,
    by_page: Sorted<u8>,
    /// It leaves out the rows with a single message.
    by_length: Sorted<(Reverse<u64>, KeyState, EntryId)>,
    blocked: Sorted<EntryId>,
    queued: Sorted<EntryId>,
    /// The keys that are not listed because they only wait for their turn.
    unlisted: Sorted<EntryId>,
    catching_up: Sorted<EntryId>,
    /// By whether the failing time runs, and then the longest first.
    failing: Sorted<(bool, Reverse<i64>)>,
    blocked_keys: u64,
    held_keys: u64,
    blocked_messages: u64,
    /// The rows that depend on more than their queue, and are computed for every report.
    pub(super) volatile: Vec<RowId>,
    changed_pages: BTreeMap<u8, PageChange>,
    /// Whether the changed pages have ever been taken. Until then, Redis may have pages of another buffer.
    has_reported: bool,
}

impl KeyIndex {
    /// Adds, replaces or removes a row.
    pub(super) fn set(&mut self, row_id: RowId, new: Option<Row>) {
        let former = match new {
            Some(row) => self.rows.insert(row_id, row),
            None => self.rows.remove(&row_id),
        };
        if former == new {
            return;
        }
        let change = RowChange { row_id, former, new };
        self.by_state.update(&change, |row| row.is_listed.then_some((row.state, row.id)));
        self.by_page.update(&change, |row| row.is_listed.then(|| page_of(row.key_hash)));
        self.by_length.update(&change, |row| {
            (row.is_listed && row.length > 1).then_some((Reverse(row.length), row.state, row.id))
        });
        self.blocked.update(&change, |row| matches!(row.counts_as, Counted::Blocked(_)).then_some(row.id));
        self.queued.update(&change, |row| (row.counts_as == Counted::Queued).then_some(row.id));
        self.unlisted
            .update(&change, |row| (!row.is_listed && row.state == KeyState::Busy).then_some(row.id));
        self.catching_up.update(&change, |row| (row.counts_as == Counted::CatchingUp).then_some(row.id));
        self.failing.update(&change, |row| {
            row.failing_time.map(|time| (time.is_running(), Reverse(time.nanos_at_zero())))
        });
        if let Some(former) = former {
            self.blocked_keys -= u64::from(former.is_blocked_key());
            self.held_keys -= u64::from(former.is_held_key());
            self.blocked_messages -= former.blocked_messages();
        }
        if let Some(new) = new {
            self.blocked_keys += u64::from(new.is_blocked_key());
            self.held_keys += u64::from(new.is_held_key());
            self.blocked_messages += new.blocked_messages();
        }
        self.note_changed_pages(former.filter(|row| row.is_listed), new.filter(|row| row.is_listed));
    }

    fn note_changed_pages(&mut self, former: Option<Row>, new: Option<Row>) {
        let change = match (former, new) {
            (Some(former), Some(new)) if former.identity() != new.identity() => PageChange::Keys,
            (Some(former), Some(new)) if former.state != new.state => PageChange::State,
            (Some(_), Some(_)) => PageChange::Details,
            _ => PageChange::Keys,
        };
        for row in former.iter().chain(&new) {
            let noted = self.changed_pages.entry(page_of(row.key_hash)).or_insert(change);
            *noted = change.max(*noted);
        }
    }

    /// Returns the pages that have changed since the last call. In the first one, every page may have.
    pub(super) fn take_changed_pages(&mut self) -> BTreeMap<u8, PageChange> {
        let mut changed = std::mem::take(&mut self.changed_pages);
        if !std::mem::replace(&mut self.has_reported, true) {
            for number in 0..=u8::MAX {
                changed.entry(number).or_insert(PageChange::State);
            }
        }
        changed
    }

    fn with_row(&self, row_id: RowId) -> Option<(RowId, &Row)> {
        Some((row_id, self.rows.get(&row_id)?))
    }

    /// Returns the listed rows whose state is `first` or less important, by state and age.
    pub(super) fn by_state(&self, first: KeyState) -> impl Iterator<Item = (RowId, &Row)> {
        self.by_state.starting_at((first, EntryId::MIN)).filter_map(|(_, row_id)| self.with_row(row_id))
    }

    /// Returns the listed rows that have several messages, the longest first.
    pub(super) fn by_length(&self) -> impl Iterator<Item = (RowId, &Row)> {
        self.by_length.0.iter().filter_map(|(_, row_id)| self.with_row(*row_id))
    }

    /// Returns the rows of one page of the key list, in no order.
    pub(super) fn page(&self, number: u8) -> impl Iterator<Item = (RowId, &Row)> {
        let rows = self.by_page.starting_at(number).take_while(move |(page, _)| *page == number);
        rows.filter_map(|(_, row_id)| self.with_row(row_id))
    }

    /// Returns the first message of each row that [counts as blocked](Counted::Blocked), from `first` on.
    pub(super) fn blocked_from(&self, first: EntryId) -> impl Iterator<Item = (EntryId, RowId)> {
        self.blocked.starting_at(first)
    }

    /// Returns the number of listed keys that are not merely busy.
    pub(super) fn blocked_keys(&self) -> u64 {
        self.blocked_keys
    }

    pub(super) fn blocked_messages(&self) -> Option<BlockedMessages> {
        Some(BlockedMessages { count: self.blocked_messages, oldest_id: self.blocked.first_value()? })
    }

    pub(super) fn held_keys(&self) -> u64 {
        self.held_keys
    }

    pub(super) fn oldest_queued(&self) -> Option<EntryId> {
        self.queued.first_value()
    }

    /// Returns the first message of each key that is not listed, the oldest first.
    pub(super) fn unlisted(&self) -> impl Iterator<Item = (EntryId, RowId)> {
        self.unlisted.starting_at(EntryId::MIN)
    }

    pub(super) fn oldest_catching_up(&self) -> Option<EntryId> {
        self.catching_up.first_value()
    }

    pub(super) fn failing_keys(&self, now: Duration) -> Option<FailingKeys> {
        let longest_of = |is_running| {
            let (_, row_id) = self.failing.starting_at((is_running, Reverse(i64::MAX))).next()?;
            Some(self.rows.get(&row_id)?.failing_time?.at(now))
        };
        let longest = longest_of(false).max(longest_of(true))?;
        let longest_ms = u64::try_from(longest.as_millis()).unwrap_or(u64::MAX);
        Some(FailingKeys { count: self.failing.0.len() as u64, longest_ms })
    }
}

impl Row {
    fn is_blocked_key(&self) -> bool {
        self.is_listed && self.state != KeyState::Busy
    }

    fn is_held_key(&self) -> bool {
        self.is_listed && self.state == KeyState::Held
    }

    fn blocked_messages(&self) -> u64 {
        match self.counts_as {
            Counted::Blocked(messages) => messages,
            Counted::Queued | Counted::CatchingUp | Counted::Neither => 0,
        }
    }

    /// Returns the key, and the message that blocks it. The first message of a busy key keeps changing.
    fn identity(&self) -> (Option<u32>, Option<EntryId>) {
        (self.key_hash, (self.state != KeyState::Busy).then_some(self.id))
    }
}
