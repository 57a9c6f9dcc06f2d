//! Reserved message fields (protocol: "Message envelope").
//!
//! All of them are optional, so a message written with a plain `XADD` is valid.

use crate::search::MessageRef;

/// The partition key. Messages with equal keys are processed one at a time, in order.
pub const KEY: &str = "rsc-key";
/// The W3C `traceparent` of the span that published the message.
pub const TRACEPARENT: &str = "rsc-traceparent";
/// The W3C `tracestate` of the span that published the message.
pub const TRACESTATE: &str = "rsc-tracestate";
/// The only consumer group that processes the message. Other groups acknowledge and skip it.
pub const ONLY_GROUP: &str = "rsc-only-group";
/// The message of which this one is a redriven copy: its shard's key, a space and its ID.
pub const ORIGINAL: &str = "rsc-original";
/// The epoch of the layout that routed the message (protocol: "Key order").
pub const EPOCH: &str = "rsc-epoch";

/// The field that holds a message's payload as a JSON document (protocol: "Typed messages").
///
/// It is a convention and not reserved: it belongs to the application's fields.
pub const DATA: &str = "data";

/// Returns whether `name` is an envelope field rather than part of the application's message.
#[must_use]
pub fn is_reserved(name: &[u8]) -> bool {
    [KEY, TRACEPARENT, TRACESTATE, ONLY_GROUP, ORIGINAL, EPOCH]
        .iter()
        .any(|reserved| reserved.as_bytes() == name)
}

/// Returns whether a dead letter keeps this envelope field of its message.
#[must_use]
pub fn is_kept_in_dead_letter(name: &[u8]) -> bool {
    name != ONLY_GROUP.as_bytes() && name != EPOCH.as_bytes()
}

/// Returns the value of the field `name`. If the name is repeated, the last value counts.
#[must_use]
pub fn field<'a, T: AsRef<[u8]>>(fields: &'a [(T, T)], name: &str) -> Option<&'a [u8]> {
    let (_name, value) = fields.iter().rfind(|(found, _)| found.as_ref() == name.as_bytes())?;
    Some(value.as_ref())
}

/// Parses the value of [`ORIGINAL`]. Returns `None` unless it names a message of the stream.
#[must_use]
pub fn parse_original(stream_prefix: &str, value: &[u8]) -> Option<MessageRef> {
    let (shard_key, id) = str::from_utf8(value).ok()?.rsplit_once(' ')?;
    let index = shard_key.strip_prefix(stream_prefix)?.strip_prefix(':')?;
    Some(MessageRef { id: id.parse().ok()?, shard_index: index.parse().ok()? })
}

/// The fields that precede the original envelope and fields in a dead letter.
pub mod dead_letter {
    /// The key of the shard that held the message, such as `order-events:3`.
    pub const STREAM: &str = "rsc-stream";
    /// The message's ID in that shard.
    pub const ID: &str = "rsc-id";
    /// The number of attempts to process the message.
    pub const DELIVERIES: &str = "rsc-deliveries";
    /// The consumer group that failed to process the message.
    pub const GROUP: &str = "rsc-group";
    /// The error of the last attempt.
    pub const ERROR: &str = "rsc-error";
    /// The key of a message without `rsc-key`, which its consumer has taken from another field.
    pub const FIELD_KEY: &str = "rsc-field-key";

    /// How the [`ERROR`] of a skipped message starts. The requester follows.
    pub const SKIPPED_BY: &str = "skipped by ";

    const HEADER_FIELDS: [&str; 6] = [STREAM, ID, DELIVERIES, GROUP, ERROR, FIELD_KEY];

    type Fields<T> = [(T, T)];

    /// Splits a dead letter into its header and the original fields, which may reuse the header's names.
    #[must_use]
    pub fn split<T: AsRef<[u8]>>(fields: &Fields<T>) -> (&Fields<T>, &Fields<T>) {
        let mut is_seen = [false; HEADER_FIELDS.len()];
        // The header ends at the first field that is not a header field, or that repeats one.
        let header = fields.iter().take_while(|(name, _)| {
            let position = HEADER_FIELDS.iter().position(|known| known.as_bytes() == name.as_ref());
            position.is_some_and(|position| !std::mem::replace(&mut is_seen[position], true))
        });
        fields.split_at(header.count())
    }
}
