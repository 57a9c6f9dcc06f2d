//! Responses of the monitoring endpoints that read Redis streams (protocol: "HTTP API").
//!
//! The data is diagnostic only. Unknown values are `null`, never 0.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::MetadataVersion;
pub use crate::entry_id::{EntryId, EntryIdError};
use crate::heartbeat::ShardRef;
use crate::resize::DrainWait;
use crate::time::Timestamp;

/// The raw bytes of a message's field name or value.
///
/// Serialised as a string if valid UTF-8, otherwise as `{"base64": "…"}` (standard alphabet,
/// padded).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct FieldText(pub Vec<u8>);

impl FieldText {
    /// Returns the name and the value of the query parameter that passes this text as a key.
    #[must_use]
    pub fn key_parameter(&self) -> (&'static str, String) {
        match str::from_utf8(&self.0) {
            Ok(text) => ("key", text.to_owned()),
            Err(_) => ("keyBase64", STANDARD.encode(&self.0)),
        }
    }
}

impl AsRef<[u8]> for FieldText {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Serialize for FieldText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if let Ok(text) = std::str::from_utf8(&self.0) {
            return serializer.serialize_str(text);
        }
        let mut object = serializer.serialize_map(Some(1))?;
        object.serialize_entry("base64", &STANDARD.encode(&self.0))?;
        object.end()
    }
}

impl<'de> Deserialize<'de> for FieldText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(FieldTextVisitor)
    }
}

/// Unlike an untagged enum, this does not buffer the text first.
struct FieldTextVisitor;

impl<'de> Visitor<'de> for FieldTextVisitor {
    type Value = FieldText;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string, or an object with the field base64")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<FieldText, E> {
        Ok(FieldText(text.into()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<FieldText, A::Error> {
        #[derive(Deserialize)]
        struct Binary {
            base64: String,
        }
        let Binary { base64 } = Binary::deserialize(MapAccessDeserializer::new(map))?;
        STANDARD.decode(base64).map(FieldText).map_err(A::Error::custom)
    }
}

/// Response of `GET …/offsets`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OffsetsResponse {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The consumer group.
    pub consumer_group: String,
    /// The metadata version from which shards and owners were read.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub metadata_version: MetadataVersion,
    /// The shard count used for producer routing.
    pub shard_count: u32,
    /// Removed shards that still contain messages unread by some consumer group.
    pub unread_deprecated_shards: Vec<ShardRef>,
    /// Assigned shards, shards removed by a migration, and any higher shards whose streams exist,
    /// in ascending order.
    pub shards: Vec<ShardOffsets>,
}

/// A shard's stream and its read progress.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ShardOffsets {
    /// The zero-based shard index.
    pub shard_index: u32,
    /// Its stream key.
    pub stream_key: String,
    /// The key's cluster slot.
    pub redis_slot: u16,
    /// Whether producers are routed to the shard.
    pub routed: bool,
    /// Whether the shard is assigned to consumers.
    pub consumed: bool,
    /// The active member that owns the shard.
    pub owner: Option<String>,
    /// Whether the key exists.
    pub exists: bool,
    /// The Redis type of the key. Any type other than `stream` makes the shard unusable.
    pub key_type: Option<String>,
    /// Number of messages in the stream.
    pub length: Option<u64>,
    /// The oldest message.
    pub first_id: Option<EntryId>,
    /// The newest message.
    pub last_id: Option<EntryId>,
    /// The last message ever added, even if it was deleted. `lastId` in a shard with large messages.
    pub last_generated_id: Option<EntryId>,
    /// Total messages ever added. Requires Redis 7.
    #[serde(default)]
    pub entries_added: Option<u64>,
    /// Redis memory usage in bytes.
    pub memory_bytes: Option<u64>,
    /// The last message delivered to this group.
    pub cursor: Option<EntryId>,
    /// Messages delivered to this group and not acknowledged, including deleted ones.
    pub pending: Option<u64>,
    /// Messages that this group has not acknowledged: `undelivered` plus `pending`.
    pub lag: Option<u64>,
    /// Whether `undelivered`, and therefore `lag`, is only a lower bound.
    #[serde(default)]
    pub lag_is_at_least: bool,
    /// Messages after this group's cursor.
    pub undelivered: Option<u64>,
    /// Total messages delivered to this group as reported by Redis. Approximate, and `null` if a
    /// restart or failover may have lowered it.
    #[serde(default)]
    pub entries_read: Option<u64>,
    /// Every Redis consumer group on the key, coordinated or not.
    pub groups: Vec<GroupOffsets>,
    /// For a shard that producers are not routed to: the consumer groups with undelivered or
    /// pending messages.
    pub unread: Vec<DrainWait>,
}

/// The read progress of a Redis consumer group on a shard.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupOffsets {
    /// The Redis consumer group.
    pub consumer_group: String,
    /// The last message delivered.
    pub cursor: EntryId,
    /// Messages delivered and not acknowledged, including deleted ones.
    pub pending: u64,
    /// Messages not yet acknowledged, or a lower bound. `null` if the key has too many groups.
    pub lag: Option<u64>,
    /// Number of consumers registered in the group.
    pub consumers: u64,
}

/// The sort order of messages.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SortOrder {
    /// Oldest first.
    #[default]
    Asc,
    /// Newest first.
    Desc,
}

/// Response of `GET …/shards/{i}/messages`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MessagesResponse {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The consumer group.
    pub consumer_group: String,
    /// The shard.
    pub shard_index: u32,
    /// Its stream key.
    pub stream_key: String,
    /// Whether the key exists.
    pub exists: bool,
    /// The Redis type of the key. Only a `stream` has messages.
    pub key_type: Option<String>,
    /// The order of `messages`.
    pub order: SortOrder,
    /// The messages.
    pub messages: Vec<Message>,
    /// Exclusive cursor for the next page, or `null`. Pass it as `from` for `asc` and as `to` for
    /// `desc`.
    pub next: Option<String>,
    /// The time that `from` stands for. Absent if the range has no start, or an exclusive one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_time: Option<Timestamp>,
    /// The time that `to` stands for. Absent if the range has no end, or an exclusive one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_time: Option<Timestamp>,
}

/// A stream entry.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Message {
    /// Its id.
    pub id: EntryId,
    /// Field names and values in stored order. Names may repeat.
    pub fields: Vec<(FieldText, FieldText)>,
    /// The bytes missing from `fields` because the message is larger than a page (4 MiB). Absent if
    /// the message is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted_bytes: Option<u64>,
}

impl Message {
    /// Estimates the memory that the message takes, in bytes.
    #[must_use]
    pub fn memory_size(&self) -> usize {
        /// The memory that a field takes besides its name and value.
        const FIELD_OVERHEAD_BYTES: usize = 128;
        self.fields.iter().map(|(name, value)| name.0.len() + value.0.len() + FIELD_OVERHEAD_BYTES).sum()
    }
}

/// Response of `GET …/history`.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HistoryResponse {
    /// The stream prefix.
    pub stream_prefix: String,
    /// The consumer group.
    pub consumer_group: String,
    /// Events, newest first.
    pub entries: Vec<HistoryEntry>,
    /// The `before` value for the next page, or `null`.
    pub next: Option<EntryId>,
}

/// One transition of a group.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HistoryEntry {
    /// Its id.
    pub id: EntryId,
    /// The event object, or the raw string if another program wrote the entry.
    pub entry: serde_json::Value,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn field_text_round_trips_arbitrary_bytes() {
        for (bytes, expected) in [
            (b"plain".to_vec(), json!("plain")),
            ("주문\u{0}".into(), json!("주문\u{0}")),
            (vec![0xff, 0x00], json!({"base64": "/wA="})),
            (vec![], json!("")),
        ] {
            let text = FieldText(bytes);
            assert_eq!(serde_json::to_value(&text).unwrap(), expected);
            assert_eq!(serde_json::from_value::<FieldText>(expected).unwrap(), text);
        }
        assert!(serde_json::from_value::<FieldText>(json!({"base64": "?"})).is_err());
    }
}
