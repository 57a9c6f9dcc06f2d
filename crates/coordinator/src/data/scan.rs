//! Reads a stream page by page, within a limit on the work of one request.

use std::time::Duration;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_protocol::monitoring::EntryId;
use rsc_store::{MessageRange, StreamMessage};
use tokio::time::Instant;

use super::stream::failed;

/// Small enough that neither Redis nor the reading thread is busy with a page for long.
const PAGE_SIZE: usize = 500;
const MAX_MESSAGES: usize = 100_000;
const MAX_BYTES: u64 = 256 << 20;

/// The messages, bytes and time that a search has left.
pub(super) struct Budget {
    messages: usize,
    bytes: u64,
    deadline: Instant,
}

impl Budget {
    pub(super) fn lasting(time: Duration) -> Self {
        Budget { messages: MAX_MESSAGES, bytes: MAX_BYTES, deadline: Instant::now() + time }
    }

    pub(super) fn is_spent(&self) -> bool {
        self.messages == 0 || self.bytes == 0 || Instant::now() >= self.deadline
    }

    fn charge(&mut self, message: &StreamMessage) {
        self.messages = self.messages.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(size_of(message));
    }
}

/// Returns the bytes in a message's names and values, including the omitted ones.
pub(super) fn size_of(message: &StreamMessage) -> u64 {
    let kept: usize = message.fields.iter().map(|(name, value)| name.len() + value.len()).sum();
    kept as u64 + message.omitted_bytes.unwrap_or(0)
}

/// Returns the ID of the newest message of the stream at `key`, or [`EntryId::MIN`] if it has none.
///
/// # Errors
/// Same as [`Scan::next_page`].
pub(super) async fn newest_id(storage: &Storage, key: &str) -> Result<EntryId> {
    let newest = MessageRange { lowest: EntryId::MIN, highest: EntryId::MAX, newest_first: true, limit: 1 };
    let mut scan = Scan { storage, key, rest: Some(newest) };
    let page = scan.next_page(&mut Budget::lasting(Duration::ZERO)).await?;
    Ok(page.first().map_or(EntryId::MIN, |message| message.id))
}

/// The unread part of a range of the stream at `key`, which is read oldest first.
pub(super) struct Scan<'a> {
    storage: &'a Storage,
    key: &'a str,
    rest: Option<MessageRange>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(storage: &'a Storage, key: &'a str, lowest: EntryId, highest: EntryId) -> Self {
        Scan {
            storage,
            key,
            rest: Some(MessageRange { lowest, highest, newest_first: false, limit: PAGE_SIZE }),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.rest.is_none()
    }

    /// Reads the next page, even if `budget` is spent. A message that exceeds a page is shortened.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`, or `REDIS_KEY_INVALID` if the key is not a stream.
    pub(super) async fn next_page(&mut self, budget: &mut Budget) -> Result<Vec<StreamMessage>> {
        let Some(range) = self.rest else { return Ok(Vec::new()) };
        let page = self.storage.messages()?.preview_stream(self.key, &range).await;
        let page = page.map_err(failed("read messages", self.key))?;
        if let Some(found) = page.key_type.as_deref().filter(|found| *found != "stream") {
            return Err(CoordinatorError::not_a_stream(self.key, found));
        }
        page.messages.iter().for_each(|message| budget.charge(message));
        self.rest = match page.messages.last().filter(|_| page.more) {
            Some(last) => last.id.next().map(|lowest| MessageRange { lowest, ..range }),
            None => None,
        };
        self.rest.take_if(|rest| rest.lowest > rest.highest);
        Ok(page.messages)
    }
}
