//! The state of a search between two steps. The caller keeps it, so any instance can run the next step.
//!
//! A cursor has room for only a few notes. The others are [saved](super::saved_notes), or collected again.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::search::MessageRef;
use serde::{Deserialize, Serialize};

/// Keeps a cursor below the 8 KiB that proxies allow for a URL.
pub(super) const MAX_CARRIED_NOTES: usize = 64;

/// The position of a message in the order of the search: its ID, then its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Position(pub(super) EntryId, pub(super) u32);

impl Position {
    pub(super) const NEWEST: Position = Position(EntryId::MAX, u32::MAX);

    /// Returns the highest ID in `shard` that is not above this position.
    pub(super) fn highest_id_in(self, shard: u32) -> Option<EntryId> {
        let Position(id, own_shard) = self;
        if shard <= own_shard { Some(id) } else { id.previous() }
    }
}

impl From<MessageRef> for Position {
    fn from(message: MessageRef) -> Self {
        Position(message.id, message.shard_index)
    }
}

impl From<Position> for MessageRef {
    fn from(Position(id, shard_index): Position) -> Self {
        MessageRef { id, shard_index }
    }
}

/// Evidence that a message was dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Note {
    #[serde(rename = "d")]
    DeadLetter(EntryId),
    #[serde(rename = "r")]
    RedrivenAs(Position),
}

/// The ends of the key's shards and of the dead-letter stream at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ends {
    pub(super) shards: BTreeMap<u32, EntryId>,
    pub(super) dead_letters: EntryId,
}

/// Callers can forge a cursor, so no shard or dead letter is shown merely because it names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Cursor {
    /// Starts a search, which leaves out the messages up to these ends.
    Follow(Ends),
    /// Continues a search.
    Next(Progress),
}

impl Cursor {
    pub(super) fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).unwrap_or_default())
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()
    }
}

/// How far a search has got.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// Where the search that this one follows began.
    pub(super) follows: Option<Ends>,
    /// Where this search began.
    pub(super) ends: Ends,
    /// Whether it includes shards for messages from before the known layouts.
    pub(super) has_older_shards: bool,
    /// The newest position that is still to be returned.
    pub(super) unreturned: Position,
    /// The newest position that is still to be examined. It is above `unreturned` while the search only
    /// looks for redriven copies.
    pub(super) unexamined: Position,
    /// The last dead letter that has been examined.
    pub(super) last_dead_letter: EntryId,
    /// Whether any redriven copy has been noted.
    pub(super) has_copies: bool,
    pub(super) notes: Notes,
    pub(super) scanned: u64,
}

impl Progress {
    /// Goes back to collect the notes that were dropped, of which `newest` is the first.
    pub(super) fn start_next_pass(&mut self, newest: Position) {
        self.unreturned = self.unreturned.min(newest);
        self.unexamined = if self.has_copies { Position::NEWEST } else { self.unreturned };
        self.last_dead_letter = self.follows.as_ref().map_or(EntryId::MIN, |ends| ends.dead_letters);
        self.notes = Notes::default();
    }
}

/// The notes on the messages that are still to be returned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Notes {
    #[serde(with = "as_pairs")]
    by_message: BTreeMap<Position, Note>,
    /// The newest message whose note did not fit into a cursor. Nothing is known from there on.
    dropped: Option<Position>,
}

impl Notes {
    /// Adds a note. A dead letter replaces an earlier note, because an operator can still act on it.
    pub(super) fn add(&mut self, message: Position, note: Note) {
        let is_known = matches!(note, Note::RedrivenAs(_)) && self.by_message.contains_key(&message);
        if !is_known && Some(message) > self.dropped {
            self.by_message.insert(message, note);
        }
    }

    pub(super) fn get(&self, message: Position) -> Option<Note> {
        self.by_message.get(&message).copied()
    }

    /// Returns the newest message in `range` that has a note.
    pub(super) fn newest_in(&self, range: impl std::ops::RangeBounds<Position>) -> Option<Position> {
        self.by_message.range(range).next_back().map(|(message, _)| *message)
    }

    pub(super) fn dropped(&self) -> Option<Position> {
        self.dropped
    }

    pub(super) fn len(&self) -> usize {
        self.by_message.len()
    }

    /// Returns the `count` notes that are needed first, starting at `unreturned`.
    pub(super) fn first(&self, count: usize, unreturned: Position) -> Notes {
        let mut needed = self.by_message.range(..=unreturned).rev().map(|(message, note)| (*message, *note));
        let by_message = needed.by_ref().take(count).collect();
        Notes { by_message, dropped: needed.next().map(|(message, _)| message).or(self.dropped) }
    }
}

/// JSON objects can only have strings as keys.
mod as_pairs {
    use serde::{Deserializer, Serializer};

    use super::{BTreeMap, Deserialize, Note, Position};

    type Map = BTreeMap<Position, Note>;

    pub(super) fn serialize<S: Serializer>(map: &Map, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(map)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Map, D::Error> {
        Vec::<(Position, Note)>::deserialize(deserializer).map(Map::from_iter)
    }
}
