//! Lists and counts a group's dead letters (protocol: "Dead letters").

use std::time::Duration;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_protocol::GroupKey;
use rsc_protocol::keys::dead_letter_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{shorten_error, shorten_key};
use rsc_protocol::selection::Selection;
use rsc_protocol::streams::{DeadLetter, DeadLetterList, DeadLetterSummary};
use rsc_store::StreamMessage;

use crate::data::DataOperations;
use crate::data::scan::{Budget, Scan, size_of};
use crate::data::selection::{self, ErrorCounts};
use crate::query::streams::to_api_message;
use crate::stream::dead_letter::Parsed;
use crate::stream::groups::load_group;

/// Well below the time that the CLI and the console wait for a response.
const MAX_SEARCH_TIME: Duration = Duration::from_secs(4);
const MAX_PAGE_BYTES: u64 = 4 << 20;
/// The memory that a field takes besides its name and value, in bytes.
const FIELD_OVERHEAD: u64 = 128;

/// Selects a page of dead letters.
#[derive(Clone, Debug)]
pub struct DeadLetterQuery {
    /// The key and the error that they must have.
    pub selection: Selection,
    /// The only ID to return.
    pub id: Option<EntryId>,
    /// The `next` of the previous page.
    pub after: Option<EntryId>,
    /// The maximum number of dead letters; at least 1.
    pub limit: usize,
}

/// The dead letters of one response.
#[derive(Default)]
struct Page {
    messages: Vec<DeadLetter>,
    bytes: u64,
    /// Whether a dead letter did not fit.
    is_full: bool,
}

impl Page {
    fn add(&mut self, message: &StreamMessage, parsed: &Parsed<'_>, limit: usize) {
        self.bytes += size_of(message) + message.fields.len() as u64 * FIELD_OVERHEAD;
        self.is_full |=
            self.messages.len() == limit || (self.bytes > MAX_PAGE_BYTES && !self.messages.is_empty());
        if !self.is_full {
            self.messages.push(DeadLetter {
                entry: to_api_message(message),
                key: parsed.key.map(shorten_key),
                error: parsed.error.as_deref().map(|error| shorten_error(error).to_owned()),
                shard_index: parsed.shard,
                source_id: parsed.source_id,
                attempts: parsed.attempts,
            });
        }
    }
}

impl DataOperations {
    /// Lists a group's dead letters. The first page also counts them by error.
    ///
    /// # Errors
    /// Same as [`Queries::metadata`](crate::Queries::metadata), plus
    /// `REDIS_KEY_INVALID` if the key is not a stream.
    pub async fn dead_letters(&self, group: &GroupKey, query: &DeadLetterQuery) -> Result<DeadLetterList> {
        selection::validate(&query.selection)?;
        if query.id.is_some() && query.after.is_some() {
            return Err(CoordinatorError::invalid("id and after exclude each other"));
        }
        self.storage.messages()?;
        load_group(&self.catalog, group).await?;
        let key = dead_letter_key(group);
        let lowest = match query.after {
            Some(after) => after.next(),
            None => query.id.or(Some(EntryId::MIN)),
        };
        let Some(lowest) = lowest else {
            // No ID follows the highest possible one.
            return Ok(DeadLetterList {
                dead_letter_key: key,
                summary: None,
                messages: Vec::new(),
                next: None,
            });
        };

        let has_summary = query.after.is_none();
        let mut scan = Scan::new(&self.storage, &key, lowest, query.id.unwrap_or(EntryId::MAX));
        let mut budget = Budget::lasting(MAX_SEARCH_TIME);
        let mut page = Page::default();
        let mut count = 0;
        let mut errors = ErrorCounts::default();
        let mut last_read = None;
        loop {
            for message in scan.next_page(&mut budget).await? {
                last_read = Some(message.id);
                let parsed = Parsed::of(group, &message).filter(|parsed| parsed.matches(&query.selection));
                if let Some(parsed) = parsed {
                    count += 1;
                    errors.add(parsed.error.as_deref());
                    page.add(&message, &parsed, query.limit);
                }
            }
            if scan.is_complete() || budget.is_spent() || (page.is_full && !has_summary) {
                break;
            }
        }

        let is_at_least = !scan.is_complete();
        let next = match page.messages.last() {
            Some(last) if page.is_full => Some(last.entry.id),
            _ => last_read.filter(|_| is_at_least),
        };
        let summary =
            has_summary.then(|| DeadLetterSummary { count, is_at_least, errors: errors.most_frequent() });
        Ok(DeadLetterList { dead_letter_key: key, summary, messages: page.messages, next })
    }
}
