//! The list of all blocked and busy keys of a shard (protocol: "Key list").
//!
//! The list is divided into pages by the keys' hashes. The status of one key therefore needs only one
//! page, and a key that changes rewrites only its own.

use serde::{Deserialize, Serialize};

use crate::hash::key_hash;
use crate::monitoring::{EntryId, FieldText};
use crate::pending::{KeyReport, KeyState, cut_with_mark, shorten_error, shorten_key};

/// The most bytes in the JSON of a [`KeyPage`]. A longer one is ignored.
pub const MAX_PAGE_BYTES: usize = 8 * 1_024;
/// Defines the Lua function `read_pages`.
pub const KEY_LIST_LUA: &str = include_str!("key_list.lua");

/// A page that is too long keeps this many bytes of each error before it leaves out keys.
const SHORT_ERROR_BYTES: usize = 64;
/// The JSON around the rows of a [`KeyPage`]. The rows are encoded singly, to find out how many fit.
const PAGE_START: &str = r#"{"keys":["#;
const PAGE_END: &str = "]}";
const CUT_PAGE_END: &str = r#"],"isCutShort":true}"#;

/// How far an owner's list says which of the shard's keys wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Coverage {
    /// A key that is not listed waits for nothing but its turn, unless its page is cut short.
    Complete,
    /// The shard is not read on, or is handled in order and waits for one message. Any key may wait for that.
    ShardBlocked,
    /// The owner has not yet claimed the pending messages, or has not yet stored every page.
    #[serde(other)]
    Partial,
}

/// The keys of a shard that have the same [page](page_of).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyPage {
    /// The keys, the most important first.
    pub keys: Vec<ListedKey>,
    /// Whether further keys did not fit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cut_short: bool,
}

/// A key and its first unfinished message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ListedKey {
    /// The key's [`key_hash`], or `None` for a message without a key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash: Option<u32>,
    /// The start of the key. The owner does not know it for a key that has only parked messages without
    /// an attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<FieldText>,
    /// The message.
    pub id: EntryId,
    /// Why the message is not finished.
    pub state: KeyState,
    /// The number of attempts that have started, including a running one.
    pub attempts: u64,
    /// The message, and those that the owner has read and that wait for it.
    pub waiting: u64,
    /// The error of the last attempt that failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// For how long the message will have been failing when its next attempt is due, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_ms: Option<u64>,
    /// When the next attempt is due, in milliseconds since 1970 on the owner's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due_at: Option<u64>,
}

/// Returns the number of the page that lists the key with this hash, or the message without a key.
///
/// The low bits of a hash select its shard, so they would leave most pages empty.
#[must_use]
pub fn page_of(hash: Option<u32>) -> u8 {
    hash.map_or(0, |hash| hash.to_be_bytes()[0])
}

/// Returns the name of a page's field in the mailbox.
#[must_use]
pub fn page_field(page: u8) -> String {
    format!("keys:{page}")
}

impl KeyPage {
    /// Returns the JSON to store, which is empty for a page without keys.
    ///
    /// To stay within [`MAX_PAGE_BYTES`], it first shortens the errors, and then leaves out the last keys.
    #[must_use]
    pub fn encode(&self) -> String {
        if self.keys.is_empty() {
            return String::new();
        }
        let mut rows = encode_fitting(self.keys.iter());
        if rows.len() < self.keys.len() && self.keys.iter().any(ListedKey::has_long_error) {
            rows = encode_fitting(self.keys.iter().map(ListedKey::with_short_error));
        }
        let is_cut_short = self.is_cut_short || rows.len() < self.keys.len();
        let end = if is_cut_short { CUT_PAGE_END } else { PAGE_END };
        [PAGE_START, &rows.join(","), end].concat()
    }

    /// Parses a stored page and applies the limits. One that is invalid or too long counts as cut short.
    #[must_use]
    pub fn decode(json: &[u8]) -> Self {
        if json.is_empty() {
            return KeyPage::default();
        }
        let parsed =
            Some(json).filter(|json| json.len() <= MAX_PAGE_BYTES).map(serde_json::from_slice::<Self>);
        let Some(Ok(mut page)) = parsed else { return KeyPage { keys: Vec::new(), is_cut_short: true } };
        for row in &mut page.keys {
            row.state = row.state.as_stored();
            row.key = row.key.as_ref().map(|FieldText(key)| shorten_key(key));
            row.error = row.error.as_deref().map(|error| shorten_error(error).to_owned());
        }
        page
    }
}

impl ListedKey {
    /// Returns whether this is `key`, as far as its hash and its listed start can tell.
    #[must_use]
    pub fn is_key(&self, key: &[u8]) -> bool {
        self.hash == Some(key_hash(key)) && self.key.as_ref().is_none_or(|start| *start == shorten_key(key))
    }

    fn has_long_error(&self) -> bool {
        self.error.as_ref().is_some_and(|error| error.len() > SHORT_ERROR_BYTES)
    }

    fn with_short_error(&self) -> Self {
        let error = self.error.as_deref().map(|error| cut_with_mark(error, SHORT_ERROR_BYTES));
        ListedKey { error, key: self.key.clone(), ..*self }
    }
}

impl From<ListedKey> for KeyReport {
    fn from(row: ListedKey) -> Self {
        KeyReport {
            id: row.id,
            state: row.state,
            key: row.key,
            attempts: row.attempts,
            last_error: row.error,
            queue_length: row.waiting,
            running_ms: None,
        }
    }
}

/// Returns the JSON of each of the first rows, as far as they fit into a page.
fn encode_fitting(rows: impl Iterator<Item = impl Serialize>) -> Vec<String> {
    let mut length = PAGE_START.len() + CUT_PAGE_END.len();
    let encoded = rows.map(|row| serde_json::to_string(&row).unwrap_or_default());
    let fitting = encoded.take_while(|json| {
        length += json.len() + ",".len();
        length <= MAX_PAGE_BYTES
    });
    fitting.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(keys: usize) -> KeyPage {
        let row = ListedKey {
            hash: Some(u32::MAX),
            key: Some(FieldText("customer-12345".into())),
            id: EntryId { milliseconds: 1_800_000_000_000, sequence: 0 },
            state: KeyState::Failing,
            attempts: 100,
            waiting: 1_000,
            error: Some("é".repeat(256)),
            failing_ms: Some(3_600_000),
            due_at: Some(1_800_000_000_000),
        };
        KeyPage::decode(KeyPage { keys: vec![row; keys], is_cut_short: false }.encode().as_bytes())
    }

    #[test]
    fn full_page_shortens_its_errors_before_it_leaves_out_keys() {
        let summary =
            |page: KeyPage| (page.keys.len(), page.keys[0].error.as_ref().unwrap().len(), page.is_cut_short);
        assert_eq!(summary(stored(10)), (10, 512, false));
        assert_eq!(summary(stored(30)), (30, 63, false));
        assert_eq!(summary(stored(1_000)), (35, 63, true));
    }

    #[test]
    fn damaged_page_says_nothing_about_its_keys() {
        assert!(KeyPage::decode(b"{").is_cut_short);
        assert!(!KeyPage::decode(b"").is_cut_short);
    }
}
