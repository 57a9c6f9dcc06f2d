//! `rsc tail --key`.
//!
//! The coordinator searches from new to old, but messages are printed from old to new. The pages are
//! therefore collected first. Those that exceed the memory limit are dropped, and fetched again when it
//! is their turn.

use rsc_process::log_writer::print_line;
use rsc_protocol::keys::shard_key;
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::KeyState;
use rsc_protocol::pluralize;
use rsc_protocol::search::{KeyMessage, MessageRef, MessageState, SearchResponse};
use serde_json::json;

use super::selection::{REST_IN_DEAD_LETTER, REST_IN_LOG, error_text};
use super::tail::{BUFFER_BYTES, PAGE_SIZE, format_without_epoch, time_of};
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::error::CommandResult;
use crate::admin::output::format::{escaped, wire_name};
use crate::admin::output::progress::Progress;
use crate::admin::output::screen::Screen;

/// A search for the messages of one key.
pub(super) struct KeySearch<'a> {
    pub(super) client: &'a Client,
    pub(super) screen: &'a Screen,
    pub(super) stream: &'a str,
    pub(super) group: &'a str,
    pub(super) key: &'a FieldText,
    pub(super) since: Option<EntryId>,
    /// Whether to show what became of each message in `group`.
    pub(super) with_states: bool,
}

enum Page {
    Kept(Vec<KeyMessage>),
    Dropped {
        /// The cursor that led to the page.
        cursor: Option<String>,
        length: usize,
        oldest: MessageRef,
    },
}

impl KeySearch<'_> {
    /// Prints the newest `count` messages. Returns the cursor for [`Self::print_arrivals`].
    pub(super) async fn print_newest(&self, count: usize) -> CommandResult<String> {
        if count == 0 {
            return Ok(self.step(None, 1).await?.follow);
        }
        let mut progress = Progress::new();
        let (pages, last) =
            self.collect(None, count, |response| progress.show(progress_text(response))).await?;
        drop(progress);
        let printed = self.print_pages(pages).await?;
        let mut found = format!("found {}", pluralize(printed, "message"));
        if !last.shards.is_empty() {
            found += &format!(" in {}", last.shards.describe());
        }
        if let Some(since) = self.since.filter(|since| *since > EntryId::MIN) {
            found += &format!(" since {}", time_of(since));
        }
        if last.next.is_some() {
            found += "; to search for older ones, add --since earliest";
        } else if printed == 0 {
            found += "; messages that have been trimmed or deleted cannot be found";
        }
        print_line(&found);
        if self.with_states && printed > 0 && !self.screen.is_json() {
            print_line("ACKNOWLEDGED means handled, discarded, purged or passed over by a seek");
        }
        Ok(last.follow)
    }

    /// Prints the messages that have arrived since the search that returned `cursor`, and returns the next one.
    pub(super) async fn print_arrivals(&self, cursor: &str) -> CommandResult<String> {
        let (pages, last) = self.collect(Some(cursor.to_owned()), usize::MAX, |_| {}).await?;
        self.print_pages(pages).await?;
        Ok(last.follow)
    }

    async fn step(&self, cursor: Option<&str>, wanted: usize) -> CommandResult<SearchResponse> {
        let mut query = vec![
            self.key.key_parameter(),
            ("limit", wanted.min(PAGE_SIZE).to_string()),
            ("states", self.with_states.to_string()),
        ];
        query.extend(self.since.map(|since| ("from", since.to_string())));
        query.extend(cursor.map(|cursor| ("cursor", cursor.to_owned())));
        let path = monitoring_path(self.stream, self.group, &["messages"]);
        Ok(self.client.get(&path, &query).await?.value)
    }

    /// Runs steps until they have found `wanted` messages. Also returns the last response, without messages.
    async fn collect(
        &self,
        mut cursor: Option<String>,
        mut wanted: usize,
        mut on_progress: impl FnMut(&SearchResponse),
    ) -> CommandResult<(Vec<Page>, SearchResponse)> {
        let mut pages = Vec::new();
        let mut bytes = 0;
        loop {
            let mut response = self.step(cursor.as_deref(), wanted).await?;
            let messages = std::mem::take(&mut response.messages);
            wanted = wanted.saturating_sub(messages.len());
            if let Some(oldest) = messages.last().map(KeyMessage::location) {
                let has_room = bytes < BUFFER_BYTES;
                bytes += messages.iter().map(|row| row.message.memory_size()).sum::<usize>();
                let length = messages.len();
                pages.push(if has_room {
                    Page::Kept(messages)
                } else {
                    Page::Dropped { cursor, length, oldest }
                });
            }
            if wanted == 0 || response.next.is_none() {
                return Ok((pages, response));
            }
            on_progress(&response);
            cursor = response.next;
        }
    }

    /// Fetches a dropped page again. That can take several steps, because each has a time limit.
    async fn fetch_again(
        &self,
        mut cursor: Option<String>,
        length: usize,
        oldest: MessageRef,
    ) -> CommandResult<Vec<KeyMessage>> {
        let mut messages: Vec<KeyMessage> = Vec::new();
        loop {
            let response = self.step(cursor.as_deref(), length).await?;
            messages.extend(response.messages);
            cursor = response.next;
            if cursor.is_none() || messages.last().is_some_and(|last| last.location() <= oldest) {
                messages.retain(|message| message.location() >= oldest);
                return Ok(messages);
            }
        }
    }

    /// Prints the pages from old to new, and returns the number of messages.
    async fn print_pages(&self, pages: Vec<Page>) -> CommandResult<u64> {
        let mut printed = 0;
        for page in pages.into_iter().rev() {
            let messages = match page {
                Page::Kept(messages) => messages,
                Page::Dropped { cursor, length, oldest } => self.fetch_again(cursor, length, oldest).await?,
            };
            for message in messages.iter().rev() {
                self.print(message)?;
                printed += 1;
            }
        }
        Ok(printed)
    }

    fn print(&self, row: &KeyMessage) -> CommandResult {
        let id = row.message.id;
        if self.screen.is_json() {
            let mut line = json!(row);
            line["time"] = json!(time_of(id));
            return self.screen.json(&line.to_string());
        }
        let mut status: Vec<String> = row.status.state.map(wire_name).into_iter().collect();
        let details = self.details(row);
        if !details.is_empty() {
            status.push(format!("({})", escaped(&details.join("; "))));
        }
        let mut columns = vec![time_of(id).to_string(), escaped(&row.stream_key), id.to_string()];
        columns.extend((!status.is_empty()).then(|| status.join(" ")));
        columns.push(format_without_epoch(&row.message));
        Screen::write(&columns.join("  "))
    }

    /// Explains the state of a message.
    fn details(&self, row: &KeyMessage) -> Vec<String> {
        let status = &row.status;
        let name =
            |message: MessageRef| format!("{} {}", shard_key(self.stream, message.shard_index), message.id);
        let mut details = Vec::new();
        details.extend(status.blocked_by.map(|id| format!("waits for {id}")));
        details.extend(match (status.key_state, status.attempts) {
            (Some(KeyState::Held), _) => {
                Some("waits for the key's older messages in another shard".to_owned())
            }
            (_, None | Some(0)) => None,
            (Some(state), Some(attempts)) if state.is_in_handler() => {
                Some(format!("attempt {attempts} is running"))
            }
            (_, Some(attempts)) => Some(pluralize(attempts, "attempt")),
        });
        let rest = if status.dead_letter_id.is_some() { REST_IN_DEAD_LETTER } else { REST_IN_LOG };
        let last_error = status.last_error.as_deref().map(|error| error_text(error, rest));
        details.extend(last_error.map(|error| format!("last error: {error}")));
        details.extend(status.is_skipped.then(|| "skipped".to_owned()));
        details.extend(status.dead_letter_id.map(|id| match status.state {
            Some(MessageState::DeadLettered) => format!("dead letter {id}"),
            _ => format!("has dead letter {id}"),
        }));
        details.extend(status.redriven_as.map(|copy| format!("redriven as {}", name(copy))));
        details.extend(row.redriven_from.map(|original| format!("redriven copy of {}", name(original))));
        details.extend(status.only_group.as_ref().map(|group| format!("only for group {group:?}")));
        details.extend(status.is_deleted.then(|| "no longer in its shard".to_owned()));
        details
    }
}

fn progress_text(response: &SearchResponse) -> String {
    let SearchResponse { scanned, total, shards, .. } = response;
    format!("searched {scanned} of {} in {}", pluralize(*total, "message"), shards.describe())
}
