//! Encoding of the metadata and tombstone hashes, shared by both stores (protocol: "Redis storage").

use rsc_group_core::{Field, RawFields, StoreVersion, Tombstone, Write};
use rsc_protocol::{Epoch, LiveRevision, MetadataVersion, StoreRevision, Timestamp};
use rsc_redis::{KeyHint, WrongTypeError};
use serde::Deserialize;
use serde::de::IntoDeserializer;
use serde::de::value::Error as ValueError;

use crate::api::types::StoreError;

/// Counts metadata changes, excluding lease renewals.
pub(crate) const REVISION: &str = "revision";
/// Counts all writes. Defaults to 0.
pub(crate) const LIVE_REVISION: &str = "liveRevision";
/// A random value for each write. Defaults to the empty string.
pub(crate) const WRITE_ID: &str = "writeId";

/// The changes that one commit makes to the metadata hash.
#[derive(Debug)]
pub(crate) struct HashUpdate<'a> {
    /// Fields to set. The version precedes the member fields so that it is in the first `HSET`.
    pub(crate) set: Vec<Field<'a>>,
    /// Fields to remove afterwards.
    pub(crate) remove: Vec<String>,
    /// The resulting version.
    pub(crate) version: StoreVersion,
}

impl<'a> HashUpdate<'a> {
    /// Encodes `write` for a hash at version `expected`.
    ///
    /// Every write gets a new write ID, increments the live revision and sets `layoutVersion`, so
    /// that a hash with lease fields is never read as storage format 1.
    pub(crate) fn new(expected: &StoreVersion, write: &'a Write) -> Self {
        let version = StoreVersion {
            revision: write.revision().unwrap_or(expected.revision),
            live_revision: expected.live_revision + 1,
            write_id: uuid::Uuid::new_v4().simple().to_string(),
        };
        let mut set = write.group_fields();
        set.push((LIVE_REVISION.into(), version.live_revision.to_string().into()));
        set.push((WRITE_ID.into(), version.write_id.clone().into()));
        set.extend(write.changelog_field(expected, &version).map(|(name, text)| (name.into(), text.into())));
        set.extend(write.member_fields());
        let remove = write.removed_fields().collect();
        HashUpdate { set, remove, version }
    }
}

/// Encodes a tombstone as hash fields.
pub(crate) fn tombstone_fields(tombstone: &Tombstone) -> [(&'static str, String); 8] {
    [
        ("streamPrefix", tombstone.stream_prefix.clone()),
        ("consumerGroup", tombstone.consumer_group.clone()),
        ("groupEpoch", tombstone.group_epoch.to_string()),
        ("metadataVersion", tombstone.metadata_version.to_string()),
        ("storeRevision", tombstone.store_revision.to_string()),
        ("liveRevision", tombstone.live_revision.to_string()),
        ("deletedAt", tombstone.deleted_at.to_string()),
        ("readingUntil", tombstone.reading_until.to_string()),
    ]
}

/// Number of leading [`tombstone_fields`] that identify a tombstone.
pub(crate) const TOMBSTONE_IDENTITY_LEN: usize = 6;

/// Returns the base version of a new group. The live revision continues from the tombstone, so it
/// never decreases for a given name.
pub(crate) fn initial_version(tombstone: Option<&Tombstone>) -> StoreVersion {
    StoreVersion {
        live_revision: tombstone.map_or(LiveRevision(0), |tombstone| tombstone.live_revision),
        ..StoreVersion::default()
    }
}

/// The error for a `create` call without a full snapshot.
pub(crate) fn partial_create() -> StoreError {
    StoreError::Unexpected("creating a group requires a full write".to_owned())
}

/// Decodes a tombstone, or returns `None` for an empty hash.
///
/// Invalid fields get default values: a corrupt tombstone must not prevent recreating the group.
pub(crate) fn parse_tombstone(fields: &RawFields) -> Option<Tombstone> {
    if fields.is_empty() {
        return None;
    }
    let text = |name: &str| fields.get(name).map(|bytes| String::from_utf8_lossy(bytes)).unwrap_or_default();
    let number = |name: &str| parse_decimal(&text(name)).unwrap_or_default();
    Some(Tombstone {
        stream_prefix: text("streamPrefix").into_owned(),
        consumer_group: text("consumerGroup").into_owned(),
        group_epoch: Epoch(number("groupEpoch")),
        metadata_version: MetadataVersion(number("metadataVersion")),
        store_revision: StoreRevision(number("storeRevision")),
        live_revision: LiveRevision(number("liveRevision")),
        deleted_at: parse_timestamp(&text("deletedAt")).unwrap_or_default(),
        reading_until: parse_timestamp(&text("readingUntil")).unwrap_or_default(),
    })
}

/// Parses up to 19 digits without a sign or leading zero. Must match `create.lua`.
fn parse_decimal(text: &str) -> Option<u64> {
    let plain = text.len() <= 19
        && text.bytes().all(|byte| byte.is_ascii_digit())
        && (text == "0" || !text.starts_with('0'));
    if plain { text.parse().ok() } else { None }
}

fn parse_timestamp(text: &str) -> Option<Timestamp> {
    Timestamp::deserialize(IntoDeserializer::<ValueError>::into_deserializer(text)).ok()
}

/// The error for a deletion that found another type of value in the history or tombstone key.
pub(crate) fn blocked_deletion(key: &str, found: &str, purpose: &str) -> StoreError {
    let expected = if purpose == "history" { "a history" } else { "a tombstone" };
    let hint = KeyHint::RenameThen("retry; nothing was deleted");
    WrongTypeError { key: key.to_owned(), found: Some(found.to_owned()), expected, hint }.into()
}

pub(crate) fn wrong_mutex_type(key: &str, found: &str) -> StoreError {
    WrongTypeError {
        key: key.to_owned(),
        found: Some(found.to_owned()),
        expected: "a mutex",
        hint: KeyHint::Delete,
    }
    .into()
}

pub(crate) fn wrong_index_type(key: &str) -> StoreError {
    let hint = KeyHint::RenameThen("run rsc repair index");
    WrongTypeError { key: key.to_owned(), found: None, expected: "a set", hint }.into()
}

#[cfg(test)]
mod tests {
    use rsc_group_core::WriteKind;

    use super::*;

    fn raw(fields: &[(&str, &str)]) -> RawFields {
        fields.iter().map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec())).collect()
    }

    #[test]
    fn tombstone_round_trips() {
        let tombstone = Tombstone {
            stream_prefix: "주문🙂".into(),
            consumer_group: "a:b%c".into(),
            group_epoch: Epoch(1 << 53),
            metadata_version: MetadataVersion(9_999_999_999_999_999_999),
            store_revision: StoreRevision(0),
            live_revision: LiveRevision(7),
            deleted_at: Timestamp::from_millis(1_700_000_000_123),
            reading_until: Timestamp::from_millis(1_700_000_015_123),
        };
        let fields = tombstone_fields(&tombstone);
        let fields: Vec<_> = fields.iter().map(|(name, text)| (*name, text.as_str())).collect();
        assert_eq!(parse_tombstone(&raw(&fields)), Some(tombstone));
    }

    #[test]
    fn corrupt_tombstone_uses_defaults() {
        let damaged = raw(&[("groupEpoch", "007"), ("storeRevision", "-1"), ("deletedAt", "yesterday")]);
        assert_eq!(parse_tombstone(&damaged), Some(Tombstone::default()));
        assert_eq!(parse_tombstone(&RawFields::new()), None);
    }

    #[test]
    fn only_plain_decimals_are_numbers() {
        assert_eq!(parse_decimal("0"), Some(0));
        assert_eq!(parse_decimal("9999999999999999999"), Some(9_999_999_999_999_999_999));
        for text in ["", "00", "01", "+1", "-1", "1.0", " 1", "10000000000000000000"] {
            assert_eq!(parse_decimal(text), None, "{text:?}");
        }
    }

    #[test]
    fn lease_only_write_keeps_snapshot_and_revision() {
        let expected =
            StoreVersion { revision: StoreRevision(4), live_revision: LiveRevision(9), write_id: "w".into() };
        let write = Write {
            leases: vec![("m".into(), "{}".into())],
            removed_leases: vec!["gone".into()],
            ..Write::new(WriteKind::LeaseOnly, None, Timestamp::default())
        };
        let update = HashUpdate::new(&expected, &write);
        let names: Vec<_> = update.set.iter().map(|(name, _)| name.as_ref()).collect();
        assert_eq!(names, ["layoutVersion", "updatedAt", "liveRevision", "writeId", "live:m"]);
        assert_eq!(update.remove, ["live:gone"]);
        assert_eq!(
            (update.version.revision, update.version.live_revision),
            (StoreRevision(4), LiveRevision(10))
        );
        assert_ne!(update.version.write_id, HashUpdate::new(&expected, &write).version.write_id);
    }
}
