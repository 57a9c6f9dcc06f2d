//! Runs one step of a search: it merges the shards and the notes, until its page is full or its time is up.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use rsc_protocol::envelope;
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_protocol::monitoring::{EntryId, Message};
use rsc_protocol::search::{KeyMessage, MessageStatus};
use rsc_store::{KeyFilter, KeyMatches, MessageRange, StoreError, StreamMessage};
use tokio::time::Instant;

use super::Search;
use super::cursor::{Note, Position, Progress};
use super::status::{self, DeadLetter};
use crate::query::streams::to_api_message;

/// A step starts no further read after this time.
const STEP_TIME: Duration = Duration::from_millis(250);
/// One script examines at most this many entries or bytes, which takes Redis a few milliseconds.
const MAX_READ_ENTRIES: usize = 500;
const MAX_READ_BYTES: usize = 1 << 20;
/// Merging needs one read of every shard. With more shards than this, the reads are smaller.
const MAX_FULL_READS: usize = 16;
const MAX_PAGE_BYTES: usize = 4 << 20;

pub(super) struct StepResult {
    pub(super) messages: Vec<KeyMessage>,
    pub(super) has_more: bool,
}

/// How the merge of a step has ended.
enum Stop {
    Finished,
    /// Everything newer than this position has been examined.
    At(Position),
    /// The notes from this position on were dropped.
    OutOfNotes(Position),
}

/// The unexamined part of a shard.
struct Reader {
    shard: u32,
    /// Messages of the key, newest first.
    found: VecDeque<StreamMessage>,
    /// The highest ID that has not been read, if there is one.
    unread: Option<EntryId>,
}

/// Readers by the newest position at which they can have a message.
#[derive(Default)]
struct Readers(BTreeMap<Position, Reader>);

impl Readers {
    /// Adds `reader`, unless it has nothing left.
    fn insert(&mut self, reader: Reader) {
        if let Some(id) = reader.found.front().map(|message| message.id).or(reader.unread) {
            self.0.insert(Position(id, reader.shard), reader);
        }
    }

    fn newest(&self) -> Option<Position> {
        self.0.keys().next_back().copied()
    }
}

pub(super) struct Step<'a> {
    search: &'a Search<'a>,
    /// The highest ID to search in each shard.
    scope: &'a BTreeMap<u32, EntryId>,
    progress: &'a mut Progress,
    /// The newest message to take notes on.
    newest_noted: Position,
    page: Vec<KeyMessage>,
    page_bytes: usize,
}

impl<'a> Step<'a> {
    pub(super) fn new(
        search: &'a Search<'a>,
        scope: &'a BTreeMap<u32, EntryId>,
        progress: &'a mut Progress,
        newest_noted: Position,
    ) -> Self {
        Step { search, scope, progress, newest_noted, page: Vec::new(), page_bytes: 0 }
    }

    pub(super) async fn run(mut self) -> Result<StepResult, StoreError> {
        let deadline = Instant::now() + STEP_TIME;
        let mut stop = Stop::At(self.progress.unexamined);
        if self.note_dead_letters(deadline).await? {
            stop = self.merge(deadline).await?;
        }
        if self.search.query.with_states && !self.page.is_empty() {
            status::add_deliveries(self.search, self.scope, &mut self.page).await?;
            // A dead letter is written before the acknowledgement, so it must be read after it.
            self.note_dead_letters(Instant::now() + STEP_TIME).await?;
            status::add_dead_letters(self.search, &self.progress.notes, &mut self.page).await?;
        }
        match stop {
            Stop::Finished => return Ok(StepResult { messages: self.page, has_more: false }),
            Stop::At(position) => {
                self.progress.unexamined = position;
                self.progress.unreturned = self.progress.unreturned.min(position);
            }
            Stop::OutOfNotes(position) => self.progress.start_next_pass(position),
        }
        Ok(StepResult { messages: self.page, has_more: true })
    }

    /// Notes the key's dead letters that no step has examined. Returns whether it has reached their end.
    async fn note_dead_letters(&mut self, deadline: Instant) -> Result<bool, StoreError> {
        let Search { group, query, .. } = *self.search;
        while query.with_states
            && let Some(lowest) = self.progress.last_dead_letter.next()
        {
            let range =
                MessageRange { lowest, highest: EntryId::MAX, newest_first: false, limit: MAX_READ_ENTRIES };
            let matches = self.read(&dead_letter_key(&group.key), &range, MAX_READ_BYTES).await?;
            for entry in &matches.messages {
                if let Some(dead_letter) = DeadLetter::parse(&group.key, entry) {
                    self.note(dead_letter.origin, Note::DeadLetter(entry.id));
                }
            }
            self.progress.last_dead_letter = matches.last_examined.unwrap_or(self.progress.last_dead_letter);
            if !matches.more {
                break;
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fills the page from the shards, and from the dead letters of messages that no longer exist.
    async fn merge(&mut self, deadline: Instant) -> Result<Stop, StoreError> {
        let mut readers = Readers::default();
        // These reads ignore the deadline, so that every step makes progress.
        for (&shard, &end) in self.scope {
            let unread = self.progress.unexamined.highest_id_in(shard).map(|highest| highest.min(end));
            readers.insert(self.refill(Reader { shard, found: VecDeque::new(), unread }).await?);
        }
        // There can be notes on messages that have been returned.
        let first_wanted = self.progress.unexamined.min(self.progress.unreturned);
        let mut unvisited = Bound::Included(first_wanted);
        let mut has_advanced = false;
        loop {
            let next = readers.newest().max(self.progress.notes.newest_in((Bound::Unbounded, unvisited)));
            if let Some(dropped) = self.progress.notes.dropped().filter(|dropped| next <= Some(*dropped)) {
                return Ok(Stop::OutOfNotes(dropped));
            }
            let Some(position) = next else { return Ok(Stop::Finished) };
            has_advanced |= position < self.progress.unexamined;
            if self.page.len() >= self.search.query.limit || (has_advanced && Instant::now() >= deadline) {
                return Ok(Stop::At(position));
            }
            let row = match readers.0.remove(&position) {
                Some(mut reader) => {
                    let Some(message) = reader.found.pop_front() else {
                        readers.insert(self.refill(reader).await?);
                        continue;
                    };
                    readers.insert(reader);
                    self.examine(position, &message)
                }
                None => self.restore_from_dead_letter(position).await?,
            };
            if let Some(row) = row {
                self.page_bytes += row.message.memory_size();
                if self.page_bytes > MAX_PAGE_BYTES && !self.page.is_empty() {
                    return Ok(Stop::At(position));
                }
                self.page.push(row);
            }
            if position <= first_wanted {
                unvisited = Bound::Excluded(position);
            }
        }
    }

    /// Reads the next part of a shard.
    async fn refill(&mut self, reader: Reader) -> Result<Reader, StoreError> {
        let shard = reader.shard;
        let Some((lowest, highest)) = self.lowest_id_in(shard).zip(reader.unread) else {
            return Ok(Reader { unread: None, ..reader });
        };
        let divisor = self.scope.len().div_ceil(MAX_FULL_READS);
        let range =
            MessageRange { lowest, highest, newest_first: true, limit: MAX_READ_ENTRIES.div_ceil(divisor) };
        let stream_key = shard_key(self.search.group.key.stream_prefix(), shard);
        let matches = self.read(&stream_key, &range, MAX_READ_BYTES.div_ceil(divisor)).await?;
        let unread = matches.last_examined.filter(|_| matches.more).and_then(EntryId::previous);
        Ok(Reader { shard, found: matches.messages.into(), unread })
    }

    async fn read(
        &mut self,
        stream_key: &str,
        range: &MessageRange,
        max_bytes: usize,
    ) -> Result<KeyMatches, StoreError> {
        let filter = KeyFilter::exact(&self.search.query.key);
        let matches = self.search.messages.search(stream_key, &filter, range, max_bytes).await?;
        self.progress.scanned = self.progress.scanned.saturating_add(matches.examined);
        Ok(matches)
    }

    fn lowest_id_in(&self, shard: u32) -> Option<EntryId> {
        let lowest = self.search.query.lowest;
        match self.progress.follows.as_ref().and_then(|earlier| earlier.shards.get(&shard)) {
            Some(earlier_end) => earlier_end.next().map(|first_new| first_new.max(lowest)),
            None => Some(lowest),
        }
    }

    /// Returns whether the search has yet to return a message at `position`.
    fn is_wanted(&self, position: Position) -> bool {
        position <= self.progress.unreturned && self.is_searched(position)
    }

    fn is_searched(&self, position: Position) -> bool {
        let Position(id, shard) = position;
        let is_present_at_start = match self.progress.ends.shards.get(&shard) {
            Some(end) => id <= *end,
            // Only the dead letters of such a shard are found, and the first search has returned them.
            None => self.progress.follows.is_none(),
        };
        is_present_at_start && self.lowest_id_in(shard).is_some_and(|lowest| id >= lowest)
    }

    fn note(&mut self, message: Position, note: Note) {
        if message <= self.newest_noted && self.is_searched(message) {
            self.progress.has_copies |= matches!(note, Note::RedrivenAs(_));
            self.progress.notes.add(message, note);
        }
    }

    /// Notes what a message of the key says about its original, and returns its row if it is wanted.
    fn examine(&mut self, position: Position, message: &StreamMessage) -> Option<KeyMessage> {
        let row = self.row(position, to_api_message(message));
        if let Some(original) = row.redriven_from.map(Position::from)
            && self.search.query.with_states
            && row.status.only_group.is_none()
        {
            self.note(original, Note::RedrivenAs(position));
        }
        self.is_wanted(position).then_some(row)
    }

    /// Returns the row of a message that has a note, but was not found in a shard.
    async fn restore_from_dead_letter(&self, position: Position) -> Result<Option<KeyMessage>, StoreError> {
        let Some(Note::DeadLetter(id)) = self.progress.notes.get(position) else { return Ok(None) };
        let Some(dead_letter) = DeadLetter::read(self.search, id).await? else { return Ok(None) };
        let Position(_, shard) = position;
        let mut row = self.row(position, dead_letter.message);
        // Otherwise a producer has put the message into a shard that the key never had.
        row.status.is_deleted =
            self.scope.contains_key(&shard) || !self.search.group.read_set().contains(shard);
        Ok(Some(row))
    }

    fn row(&self, Position(_, shard): Position, message: Message) -> KeyMessage {
        let group = &self.search.group.key;
        let original = envelope::field(&message.fields, envelope::ORIGINAL);
        let other_group = envelope::field(&message.fields, envelope::ONLY_GROUP)
            .filter(|name| self.search.query.with_states && *name != group.consumer_group().as_bytes());
        KeyMessage {
            shard_index: shard,
            stream_key: shard_key(group.stream_prefix(), shard),
            redriven_from: original.and_then(|value| envelope::parse_original(group.stream_prefix(), value)),
            status: MessageStatus {
                only_group: other_group.map(|name| String::from_utf8_lossy(name).into_owned()),
                ..MessageStatus::default()
            },
            message,
        }
    }
}
