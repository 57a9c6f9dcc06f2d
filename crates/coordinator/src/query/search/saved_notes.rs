//! Keeps the notes that do not fit into the cursor of a search.
//!
//! Without them, a search reads all dead letters again whenever it has used up those in its cursor.
//! They only save that work, so a step gives the same result on an instance that lacks them.

use std::collections::VecDeque;

use parking_lot::Mutex;
use rsc_protocol::GroupKey;
use rsc_protocol::monitoring::EntryId;

use super::SearchQuery;
use super::cursor::{Ends, MAX_CARRIED_NOTES, Notes, Position, Progress};

/// For all searches together. A note takes about 100 bytes.
const MAX_SAVED_NOTES: usize = 250_000;
const MAX_SAVED_SEARCHES: usize = 64;

/// Everything that is the same in all steps of one search.
#[derive(PartialEq, Eq)]
pub(super) struct SearchId {
    group: GroupKey,
    key: Vec<u8>,
    range: (EntryId, EntryId),
    with_states: bool,
    follows: Option<Ends>,
    ends: Ends,
}

impl SearchId {
    pub(super) fn new(group: &GroupKey, query: &SearchQuery, progress: &Progress) -> Self {
        SearchId {
            group: group.clone(),
            key: query.key.clone(),
            range: (query.lowest, query.highest),
            with_states: query.with_states,
            follows: progress.follows.clone(),
            ends: progress.ends.clone(),
        }
    }
}

/// The notes of a search, and how far it had got on this instance.
struct Saved {
    id: SearchId,
    notes: Notes,
    /// The newest message that the notes cover. They include returned messages, because a caller may
    /// ask for a page again.
    newest: Position,
    unexamined: Position,
    last_dead_letter: EntryId,
}

/// The notes of recent searches, least recently used first.
#[derive(Default)]
pub(crate) struct SavedNotes(Mutex<VecDeque<Saved>>);

impl SavedNotes {
    /// Moves the saved notes of a search into `progress`. Returns the newest message that its notes cover.
    pub(super) fn restore(&self, id: &SearchId, progress: &mut Progress) -> Position {
        let unreturned = progress.unreturned;
        let covers_step =
            |saved: &Saved| saved.newest >= unreturned && saved.notes.dropped() < Some(unreturned);
        let Some(saved) = self.take(id).filter(covers_step) else { return unreturned };
        // Other instances may have run steps since, and the evidence that they saw is not in these notes.
        progress.last_dead_letter = saved.last_dead_letter;
        if progress.has_copies {
            progress.unexamined = saved.unexamined.max(unreturned);
        }
        progress.notes = saved.notes;
        saved.newest
    }

    /// Leaves as many notes in `progress` as fit into a cursor, and saves all of them if there are more.
    ///
    /// `newest` is the result of [`Self::restore`].
    pub(super) fn save(&self, id: SearchId, progress: &mut Progress, mut newest: Position) {
        let Progress { unreturned, unexamined, last_dead_letter, .. } = *progress;
        let carried = progress.notes.first(MAX_CARRIED_NOTES, unreturned);
        let mut notes = std::mem::replace(&mut progress.notes, carried);
        if notes.len() <= MAX_CARRIED_NOTES {
            return;
        }
        if notes.len() > MAX_SAVED_NOTES {
            notes = notes.first(MAX_SAVED_NOTES, unreturned);
            newest = unreturned;
        }
        let mut searches = self.0.lock();
        searches.push_back(Saved { id, notes, newest, unexamined, last_dead_letter });
        let mut total: usize = searches.iter().map(|saved| saved.notes.len()).sum();
        while (total > MAX_SAVED_NOTES || searches.len() > MAX_SAVED_SEARCHES)
            && let Some(oldest) = searches.pop_front()
        {
            total -= oldest.notes.len();
        }
    }

    fn take(&self, id: &SearchId) -> Option<Saved> {
        let mut searches = self.0.lock();
        let position = searches.iter().position(|saved| saved.id == *id)?;
        searches.remove(position)
    }
}
