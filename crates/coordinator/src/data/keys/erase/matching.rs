//! Decides which messages and dead letters an erasure covers.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use rsc_actors::error::{CoordinatorError, Result};
use rsc_protocol::envelope::{self, dead_letter, field};
use rsc_protocol::erasure::{EraseRequest, ErasureLimit};
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::shorten_key;
use rsc_protocol::search::MessageRef;
use rsc_protocol::selection::MAX_SELECTION_BYTES;
use rsc_store::{KeyFilter, StreamMessage};

use super::Source;
use crate::query::condition;
use crate::stream::dead_letter::Parsed;

/// A larger number of these would not fit into a request.
const MAX_LATE_COPIES: usize = 1_000;

/// The key or the prefix of a request.
pub(super) struct Selector {
    text: Vec<u8>,
    is_prefix: bool,
    key_field: Option<String>,
}

/// The entries that have a selected key, and were published before the plan.
pub(super) struct Coverage {
    prefix: String,
    pub(super) selector: Selector,
    pub(super) limit: ErasureLimit,
    /// See [`ErasureProgress::late_copies`](rsc_protocol::erasure::ErasureProgress::late_copies).
    pub(super) late_copies: Mutex<BTreeSet<MessageRef>>,
}

/// A covered entry.
pub(super) struct Match {
    pub(super) id: EntryId,
    pub(super) key: Vec<u8>,
    /// The ID up to which the shard's messages with this `rsc-key` are all covered, if this is one of them.
    pub(super) backlog_end: Option<EntryId>,
}

impl Selector {
    pub(super) fn of(request: &EraseRequest) -> Result<Self> {
        let (name, FieldText(text)) = match (&request.key, &request.prefix) {
            (Some(key), None) => ("key", key),
            (None, Some(prefix)) => ("prefix", prefix),
            _ => return Err(CoordinatorError::invalid("exactly one of key and prefix is required")),
        };
        condition::validate(name, text)?;
        if let Some(key_field) = &request.key_field {
            condition::validate("keyField", key_field.as_bytes())?;
        }
        let is_prefix = request.prefix.is_some();
        Ok(Selector { text: text.clone(), is_prefix, key_field: request.key_field.clone() })
    }

    pub(super) fn filter(&self) -> KeyFilter<'_> {
        let fields = self.key_field.as_deref().into_iter().chain([envelope::KEY, dead_letter::FIELD_KEY]);
        KeyFilter { fields: fields.collect(), text: &self.text, is_prefix: self.is_prefix }
    }

    /// Returns whether the selected text is the key that consumers know.
    pub(super) fn uses_routing_key(&self) -> bool {
        self.key_field.is_none()
    }

    pub(super) fn matches(&self, key: &[u8]) -> bool {
        if self.is_prefix { key.starts_with(&self.text) } else { key == self.text }
    }

    /// Like [`Self::matches`], for a key that a report may have cut.
    pub(super) fn matches_reported(&self, key: &FieldText) -> bool {
        self.matches(key.as_ref()) || *key == shorten_key(&self.text)
    }

    /// Warns of a prefix such as `a7`, which also matches `a70:1`.
    pub(super) fn warning(&self) -> Option<String> {
        let text = String::from_utf8_lossy(&self.text);
        (self.is_prefix && text.ends_with(char::is_alphanumeric)).then(|| {
            format!(
                "the prefix ends in a letter or digit, so it also matches keys such as {:?}; to select one \
                 customer, end it with the separator of your keys",
                format!("{text}0")
            )
        })
    }
}

impl Coverage {
    pub(super) fn new(
        prefix: String,
        selector: Selector,
        limit: ErasureLimit,
        late_copies: BTreeSet<MessageRef>,
    ) -> Self {
        Coverage { prefix, selector, limit, late_copies: Mutex::new(late_copies) }
    }

    /// Returns the covered ones among `entries`, which have a selected key.
    pub(super) fn select(&self, source: &Source, entries: &[StreamMessage]) -> Vec<Match> {
        let last_id = self.last_id(source);
        let key_fields = self.selector.filter().fields;
        let mut matches = Vec::new();
        for entry in entries {
            let Some(originals) = self.originals(source, entry) else { continue };
            let is_in_plan = Some(entry.id) <= last_id;
            if !is_in_plan && !originals.into_iter().any(|original| self.covers_original(original)) {
                continue;
            }
            if let (Source::Shard(shard_index), false) = (source, is_in_plan) {
                let mut late_copies = self.late_copies.lock();
                late_copies.insert(MessageRef { id: entry.id, shard_index: *shard_index });
                if late_copies.len() > MAX_LATE_COPIES {
                    late_copies.pop_first();
                }
            }
            // The key of a shortened entry can be cut or missing.
            let key = key_fields.iter().find_map(|name| field(&entry.fields, name));
            let key = key.unwrap_or(&self.selector.text);
            let has_routing_key = self.selector.uses_routing_key()
                && field(&entry.fields, envelope::KEY) == Some(key)
                && key.len() <= MAX_SELECTION_BYTES;
            let backlog_end = last_id.filter(|_| is_in_plan && has_routing_key);
            matches.push(Match { id: entry.id, key: key.to_vec(), backlog_end });
        }
        matches
    }

    /// Fails if the search has found dead letters, but cannot have found their messages.
    pub(super) fn check_key_field(&self, entries: &[StreamMessage]) -> Result<()> {
        let lacks_key = |entry: &StreamMessage| {
            field(&entry.fields, envelope::KEY).is_none()
                && field(&entry.fields, dead_letter::FIELD_KEY).is_some()
        };
        if self.selector.uses_routing_key() && entries.iter().any(lacks_key) {
            return Err(needs_key_field());
        }
        Ok(())
    }

    /// Returns the last ID that `source` had in the plan.
    pub(super) fn last_id(&self, source: &Source) -> Option<EntryId> {
        self.limit.last_ids.get(&source.name()).copied()
    }

    /// Returns the messages of which `entry` is a copy, or `None` if it belongs to another stream.
    fn originals(&self, source: &Source, entry: &StreamMessage) -> Option<Vec<MessageRef>> {
        let Source::DeadLetters(group) = source else {
            let original = field(&entry.fields, envelope::ORIGINAL);
            let original = original.and_then(|value| envelope::parse_original(&self.prefix, value));
            return Some(original.into_iter().collect());
        };
        let Parsed { shard, source_id, redriven_from, .. } = Parsed::of(group, entry)?;
        let message = shard.zip(source_id).map(|(shard_index, id)| MessageRef { id, shard_index });
        Some(message.into_iter().chain(redriven_from).collect())
    }

    fn covers_original(&self, original: MessageRef) -> bool {
        let is_in_plan = match self.last_id(&Source::Shard(original.shard_index)) {
            Some(last_id) => original.id <= last_id,
            // The shard was deleted before the plan, or got its first message after it.
            None => original.id.milliseconds < self.limit.time.as_millis().unsigned_abs(),
        };
        is_in_plan || self.late_copies.lock().contains(&original)
    }
}

/// Returns the error for a key that only consumers have found in a message.
pub(super) fn needs_key_field() -> CoordinatorError {
    CoordinatorError::invalid("consumers take a matching key from another field than rsc-key")
        .with_hint("name that field with --key-field, or keyField")
}

#[cfg(test)]
mod tests {
    use rsc_protocol::{GroupKey, Timestamp};

    use super::*;

    fn selector(text: &str, is_prefix: bool) -> Selector {
        Selector { text: text.into(), is_prefix, key_field: None }
    }

    /// The plan was made at the time 100, when shard 0 ended at `50-0` and the dead letters at `60-0`.
    fn coverage() -> Coverage {
        let last_ids = [("0", "50-0"), ("g:dlq", "60-0")];
        let last_ids = last_ids.map(|(name, id)| (name.to_owned(), id.parse().unwrap())).into();
        let limit = ErasureLimit { time: Timestamp::from_millis(100), last_ids };
        Coverage::new("orders".to_owned(), selector("k", false), limit, BTreeSet::new())
    }

    fn entry(id: &str, fields: &[(&str, &str)]) -> StreamMessage {
        let fields = fields.iter().chain(&[("rsc-key", "k")]);
        let fields = fields.map(|(name, value)| (name.as_bytes().to_vec(), value.as_bytes().to_vec()));
        StreamMessage { id: id.parse().unwrap(), fields: fields.collect(), omitted_bytes: None }
    }

    #[test]
    fn copies_count_by_their_original_message() {
        let entries = [
            entry("50-0", &[]),
            entry("101-0", &[]),
            entry("102-0", &[("rsc-original", "orders:0 50-0")]),
            entry("103-0", &[("rsc-original", "orders:0 101-0")]),
            entry("104-0", &[("rsc-original", "orders:0 102-0")]),
            entry("105-0", &[("rsc-original", "orders:9 99-0")]),
            entry("106-0", &[("rsc-original", "orders:9 100-0")]),
        ];
        let matches = coverage().select(&Source::Shard(0), &entries);
        let ids = Vec::from_iter(matches.iter().map(|found| found.id.to_string()));
        assert_eq!(ids, ["50-0", "102-0", "104-0", "105-0"]);
        // A discard up to a copy would also cover `101-0`.
        let ends = Vec::from_iter(matches.iter().map(|found| found.backlog_end));
        assert_eq!(ends, [Some(entries[0].id), None, None, None]);
    }

    #[test]
    fn dead_letters_count_by_their_message_and_belong_to_one_stream() {
        let entries = [
            entry("59-0", &[("rsc-stream", "orders:eu:0"), ("rsc-id", "1-0")]),
            entry("60-0", &[]),
            entry("102-0", &[("rsc-stream", "orders:0"), ("rsc-id", "50-0")]),
            entry("103-0", &[("rsc-stream", "orders:0"), ("rsc-id", "101-0")]),
            entry(
                "105-0",
                &[("rsc-stream", "orders:0"), ("rsc-id", "104-0"), ("rsc-original", "orders:0 1-0")],
            ),
        ];
        let source = Source::DeadLetters(GroupKey::new("orders", "g").unwrap());
        let matches = coverage().select(&source, &entries);
        let ids = Vec::from_iter(matches.iter().map(|found| found.id.to_string()));
        assert_eq!(ids, ["60-0", "102-0", "105-0"]);
    }

    #[test]
    fn warns_of_a_prefix_that_ends_in_a_letter_or_digit() {
        for (text, is_prefix, warns) in
            [("a7", true, true), ("kunde-ü", true, true), ("a7:", true, false), ("a7", false, false)]
        {
            assert_eq!(selector(text, is_prefix).warning().is_some(), warns, "{text}");
        }
    }
}
