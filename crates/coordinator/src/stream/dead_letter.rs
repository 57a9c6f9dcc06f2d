//! Parses the entries of a dead-letter stream (protocol: "Dead letters").

use std::borrow::Cow;

use rsc_protocol::GroupKey;
use rsc_protocol::envelope::{self, dead_letter, field};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::search::MessageRef;
use rsc_store::StreamMessage;

/// The key, the error and the origin of a dead letter's message.
pub(crate) struct Parsed<'a> {
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) error: Option<Cow<'a, str>>,
    pub(crate) shard: Option<u32>,
    pub(crate) source_id: Option<EntryId>,
    pub(crate) attempts: Option<u64>,
    /// The original, if the message was itself a redriven copy.
    pub(crate) redriven_from: Option<MessageRef>,
}

impl<'a> Parsed<'a> {
    /// Returns `None` if the entry is not a dead letter of `group`. Such an entry is never shown or changed.
    pub(crate) fn of(group: &GroupKey, message: &'a StreamMessage) -> Option<Self> {
        let (header, original) = split(message);
        let text = |name| str::from_utf8(field(header, name)?).ok();
        is_dead_letter_of(group, message).then(|| Parsed {
            key: field(original, envelope::KEY).or(field(header, dead_letter::FIELD_KEY)),
            error: field(header, dead_letter::ERROR).map(String::from_utf8_lossy),
            shard: field(header, dead_letter::STREAM).and_then(|key| shard_index(group, key)),
            source_id: text(dead_letter::ID).and_then(|id| id.parse().ok()),
            attempts: text(dead_letter::DELIVERIES).and_then(|attempts| attempts.parse().ok()),
            redriven_from: field(original, envelope::ORIGINAL)
                .and_then(|value| envelope::parse_original(group.stream_prefix(), value)),
        })
    }
}

/// Returns whether an entry of the dead-letter stream of `group` belongs to it.
pub(crate) fn is_dead_letter_of(group: &GroupKey, message: &StreamMessage) -> bool {
    let (header, _original) = split(message);
    let is_own_stream =
        field(header, dead_letter::STREAM).is_none_or(|source| shard_index(group, source).is_some());
    let name = group.consumer_group().as_bytes();
    is_own_stream && field(header, dead_letter::GROUP).is_none_or(|found| found == name)
}

type Fields = [(Vec<u8>, Vec<u8>)];

/// Splits a dead letter into its header and the original fields, which may reuse the header's names.
pub(crate) fn split(message: &StreamMessage) -> (&Fields, &Fields) {
    dead_letter::split(&message.fields)
}

/// Returns the index of `key` if it is a shard of the group's stream.
pub(crate) fn shard_index(group: &GroupKey, key: &[u8]) -> Option<u32> {
    let key = std::str::from_utf8(key).ok()?;
    let index = key.strip_prefix(group.stream_prefix())?.strip_prefix(':')?;
    index.parse().ok()
}
