//! Finds the messages of one key, and what became of them in a group.
//!
//! There is no index, so a search reads the key's shards, and a script filters them inside Redis. It goes
//! from new to old, because the evidence that a message was dead-lettered is newer than the message: its
//! dead letter, or the copy that a redrive has made. The search notes that evidence, and uses the note
//! when it reaches the message.

mod cursor;
mod saved_notes;
mod shards;
mod status;
mod step;

use std::collections::BTreeMap;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::keys::dead_letter_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::search::{MessageState, SearchResponse};
use rsc_store::{MessageStore, ShardView, StoreError};

use self::cursor::{Cursor, Ends, Notes, Position, Progress};
pub(super) use self::saved_notes::SavedNotes;
use self::saved_notes::SearchId;
use self::step::Step;
use crate::stream::managed_keys::ManagedKeys;

/// One step of a search for the messages of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SearchQuery {
    /// The value of `rsc-key`.
    pub key: Vec<u8>,
    /// The lowest ID, inclusive.
    pub lowest: EntryId,
    /// The highest ID, inclusive.
    pub highest: EntryId,
    /// The most messages to return; at least 1.
    pub limit: usize,
    /// Whether to find out what became of each message in the group.
    pub with_states: bool,
    /// `next` or `follow` of an earlier response.
    pub cursor: Option<String>,
}

/// Returns whether one step of a search proves that `group` has finished the key's messages from `lowest` on.
pub(crate) async fn has_finished_key(
    storage: &Storage,
    group: &Group,
    key: &[u8],
    lowest: EntryId,
) -> Result<bool> {
    // A key is processed in order, so its newest message decides.
    let query = SearchQuery {
        key: key.to_vec(),
        lowest,
        highest: EntryId::MAX,
        limit: 1,
        with_states: true,
        cursor: None,
    };
    let search = Search::new(storage.messages()?, group, &query)?;
    let found = search.run(storage, &SavedNotes::default(), &BTreeMap::new()).await;
    let found =
        found.map_err(|error| CoordinatorError::store_logged(&error, "search", &group.key.hash_tag()))?;
    Ok(match found.messages.first() {
        Some(newest) => {
            newest.status.only_group.is_none()
                && matches!(
                    newest.status.state,
                    Some(MessageState::Acknowledged | MessageState::DeadLettered)
                )
        }
        None => found.next.is_none(),
    })
}

/// A query, and the group that it is about.
pub(super) struct Search<'a> {
    messages: &'a dyn MessageStore,
    group: &'a Group,
    query: &'a SearchQuery,
    cursor: Option<Cursor>,
}

impl<'a> Search<'a> {
    /// # Errors
    /// `INVALID_REQUEST` if the cursor is not from a response.
    pub(super) fn new(
        messages: &'a dyn MessageStore,
        group: &'a Group,
        query: &'a SearchQuery,
    ) -> Result<Self> {
        let invalid = || CoordinatorError::invalid("cursor is neither next nor follow of a search");
        let cursor =
            query.cursor.as_deref().map(|text| Cursor::decode(text).ok_or_else(invalid)).transpose()?;
        Ok(Search { messages, group, query, cursor })
    }

    /// Returns whether the step has to consider other shards than those of the key.
    pub(super) fn needs_all_shards(&self) -> bool {
        match &self.cursor {
            None => true,
            Some(Cursor::Follow(_)) => false,
            Some(Cursor::Next(progress)) => progress.has_older_shards,
        }
    }

    /// Runs the step. `all_shards` is empty unless [`Self::needs_all_shards`].
    pub(super) async fn run(
        &self,
        storage: &Storage,
        saved_notes: &SavedNotes,
        all_shards: &BTreeMap<u32, ShardView>,
    ) -> Result<SearchResponse, StoreError> {
        let Search { messages, group, query, .. } = *self;
        let prefix = group.key.stream_prefix();
        let keys = ManagedKeys::load(storage, prefix, &[group]).await?;
        let mut ends = Ends::default();
        let mut total = 0;
        if query.with_states {
            // Before the shards, so that the dead letter of every later message is after this end.
            let (now, length) = messages.time_and_length(&dead_letter_key(&group.key)).await?;
            ends.dead_letters.milliseconds = u64::try_from(now.as_millis()).unwrap_or(0).saturating_sub(1);
            total = length;
        }
        let key_shards = shards::of_key(&group.ordering, &query.key);
        let views = messages.shard_views(prefix, "", &key_shards, &ShardSet::new()).await?;
        for (shard, stream) in shards::managed(&keys, &views) {
            ends.shards.insert(shard, stream.last_generated_id);
            total += stream.length;
        }

        let mut progress = self.progress(&ends);
        // The highest ID to search in each shard.
        let mut scope = progress.ends.shards.clone();
        scope.retain(|shard, _| ends.shards.contains_key(shard));
        let last_unknown = shards::last_id_of_unknown_layouts(&group.ordering);
        for (shard, stream) in shards::managed(&keys, all_shards) {
            let has_older = stream.first_id.is_some_and(|first| first.max(query.lowest) <= last_unknown);
            if has_older && !key_shards.contains(shard) {
                scope.insert(shard, last_unknown);
                total += stream.length;
                progress.has_older_shards = true;
            }
        }

        let follow = Cursor::Follow(progress.ends.clone()).encode();
        let id = SearchId::new(&group.key, query, &progress);
        let newest_noted = saved_notes.restore(&id, &mut progress);
        let result = Step::new(self, &scope, &mut progress, newest_noted).run().await?;
        saved_notes.save(id, &mut progress, newest_noted);
        Ok(SearchResponse {
            messages: result.messages,
            shards: scope.keys().copied().collect(),
            scanned: progress.scanned.min(total),
            total,
            next: result.has_more.then(|| Cursor::Next(progress).encode()),
            follow,
            from_time: None,
            to_time: None,
        })
    }

    /// Returns the progress before this step. A new search begins at `ends`.
    fn progress(&self, ends: &Ends) -> Progress {
        let follows = match &self.cursor {
            Some(Cursor::Next(progress)) => return progress.clone(),
            Some(Cursor::Follow(earlier_ends)) => Some(earlier_ends.clone()),
            None => None,
        };
        let unreturned = Position(self.query.highest, u32::MAX);
        Progress {
            last_dead_letter: follows.as_ref().map_or(EntryId::MIN, |earlier| earlier.dead_letters),
            follows,
            ends: ends.clone(),
            has_older_shards: false,
            unreturned,
            // The redriven copy of a message can be newer than the requested range.
            unexamined: if self.query.with_states { Position::NEWEST } else { unreturned },
            has_copies: false,
            notes: Notes::default(),
            scanned: 0,
        }
    }
}
