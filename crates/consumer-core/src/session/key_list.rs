//! Keeps the list of a shard's blocked and busy keys up to date in Redis (protocol: "Key list").
//!
//! The list answers the question how a key is doing. It also tells the shard's next owner the errors, which
//! a pending entry has no room for.

use std::collections::BTreeSet;
use std::time::Duration;

use rsc_protocol::hash::key_hash;
use rsc_protocol::key_list::{KeyPage, ListedKey, page_of};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::KeyState;

use crate::interface::request::KeyPages;
use crate::model::entry::Entry;

/// The most bytes per round for pages that have gained or lost a blocked message or a key. Until they are
/// stored, the status of an unlisted key is unknown.
const URGENT_BYTES_PER_ROUND: usize = 512 * 1_024;
/// The most bytes per round for pages in which only the attempts or the counts have changed.
const OTHER_BYTES_PER_ROUND: usize = 64 * 1_024;
/// A smaller change of the clock's origin is ignored, because it would change every page.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(500);

/// The list that Redis has.
#[derive(Debug, Default)]
pub(super) struct KeyList {
    stored: KeyPages,
    /// The first page that the last round had to leave out. Beginning there lets no page starve.
    next_page: u8,
    /// The pages of which Redis may have another version than `stored`.
    in_doubt: BTreeSet<u8>,
    clock_origin: Duration,
}

/// The pages to store in one round.
#[derive(Debug, Default)]
pub(super) struct ListUpdate {
    pages: Vec<(u8, KeyPage)>,
    /// The JSON of each of those pages.
    pub(super) encoded: Vec<(u8, String)>,
    /// Whether it leaves out a page that has gained or lost a blocked message or a key.
    pub(super) is_partial: bool,
    /// The first changed page that it leaves out.
    resume_at: Option<u8>,
}

impl KeyList {
    /// Adopts the list that a takeover has found.
    pub(super) fn load(&mut self, pages: KeyPages) {
        self.stored = pages;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.stored.is_empty() && self.in_doubt.is_empty()
    }

    /// Returns the stored row of a message, if it was the first of its key.
    pub(super) fn row_of(&self, entry: &Entry) -> Option<&ListedKey> {
        let page = self.stored.get(&page_of(entry.key().map(key_hash)))?;
        page.keys.iter().find(|row| row.id == entry.position)
    }

    /// Returns the time since 1970 at which the consumer's clock read zero, given its latest measurement.
    pub(super) fn steady_clock_origin(&mut self, measured: Duration) -> Duration {
        if self.clock_origin.abs_diff(measured) > CLOCK_TOLERANCE {
            self.clock_origin = measured;
        }
        self.clock_origin
    }

    /// Adds the stored rows of the messages after `last_claimed`, which the session does not know yet.
    pub(super) fn keep_unclaimed(&self, pages: &mut KeyPages, last_claimed: EntryId) {
        for (number, stored) in &self.stored {
            let known = pages.get(number).map(hashes).unwrap_or_default();
            for row in stored.keys.iter().filter(|row| row.id > last_claimed && !known.contains(&row.hash)) {
                pages.entry(*number).or_default().keys.push(row.clone());
            }
        }
    }

    /// Selects those of the `current` pages that have changed, as far as the limits of a round allow.
    pub(super) fn plan_update(&self, mut current: KeyPages) -> ListUpdate {
        let no_keys = KeyPage::default();
        let mut update = ListUpdate::default();
        let mut urgent_room = URGENT_BYTES_PER_ROUND;
        let mut other_room = OTHER_BYTES_PER_ROUND;
        for offset in 0..=u8::MAX {
            let number = self.next_page.wrapping_add(offset);
            let page = current.remove(&number).unwrap_or_default();
            let stored = self.stored.get(&number).unwrap_or(&no_keys);
            if page == *stored && !self.in_doubt.contains(&number) {
                continue;
            }
            let is_urgent = identities(&page) != identities(stored);
            let room = if is_urgent { &mut urgent_room } else { &mut other_room };
            if *room == 0 {
                update.is_partial |= is_urgent;
                update.resume_at.get_or_insert(number);
                continue;
            }
            let json = page.clone().encode();
            *room = room.saturating_sub(json.len());
            update.encoded.push((number, json));
            update.pages.push((number, page));
        }
        update
    }

    /// Notes that Redis has stored an update.
    pub(super) fn set_stored(&mut self, update: ListUpdate) {
        self.next_page = update.resume_at.unwrap_or(self.next_page);
        for (number, page) in update.pages {
            self.in_doubt.remove(&number);
            if page.keys.is_empty() {
                self.stored.remove(&number);
            } else {
                self.stored.insert(number, page);
            }
        }
    }

    /// Has every page with keys stored again. No other write would show that a failover has lost one.
    pub(super) fn repeat_all(&mut self) {
        self.in_doubt.extend(self.stored.keys());
    }

    /// Notes that Redis may or may not have stored an update, so that its pages are stored again.
    pub(super) fn set_in_doubt(&mut self, update: ListUpdate) {
        self.in_doubt.extend(update.pages.into_iter().map(|(number, _)| number));
    }
}

/// Returns the keys of a page, and the message that blocks each. The first message of a busy key keeps changing.
fn identities(page: &KeyPage) -> BTreeSet<(Option<u32>, Option<EntryId>)> {
    page.keys.iter().map(|row| (row.hash, (row.state != KeyState::Busy).then_some(row.id))).collect()
}

fn hashes(page: &KeyPage) -> BTreeSet<Option<u32>> {
    page.keys.iter().map(|row| row.hash).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns 256 pages of about 5 KiB.
    fn pages(attempts: u64) -> KeyPages {
        let row = |hash| ListedKey {
            hash: Some(hash),
            key: None,
            id: EntryId::MIN,
            state: KeyState::Failing,
            attempts,
            waiting: 1,
            error: Some("e".repeat(440)),
            failing_ms: None,
            due_at: None,
            is_in_streak: false,
        };
        (0..=u8::MAX)
            .map(|number| (number, KeyPage { keys: (0..10).map(row).collect(), is_cut_short: false }))
            .collect()
    }

    #[test]
    fn new_keys_are_stored_first_and_no_page_starves() {
        let mut list = KeyList::default();
        let mut round = |attempts| {
            let update = list.plan_update(pages(attempts));
            let is_partial = update.is_partial;
            let numbers: Vec<u8> = update.encoded.iter().map(|(number, _)| *number).collect();
            list.set_stored(update);
            (is_partial, numbers)
        };
        assert_eq!([(); 3].map(|()| round(1).0), [true, true, false]);

        // Every page changes in every round.
        let stored: BTreeSet<u8> = (2..24).flat_map(|attempts| round(attempts).1).collect();
        assert_eq!(stored.len(), 256);
    }
}
