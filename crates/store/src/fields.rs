//! The field names and texts of the hashes under a group's keys (protocol 2), the same for both stores, so
//! that the same loading code reads what either wrote.

use rsc_core::write::Field;
use rsc_core::{RawFields, StoreVersion, Tombstone, Write};
use rsc_protocol::Timestamp;
use serde::Deserialize;
use serde::de::IntoDeserializer;
use serde::de::value::Error as ValueError;

use crate::types::StoreError;

/// `revision`: structural writes so far.
pub(crate) const REVISION: &str = "revision";
/// `liveRevision`: writes of either kind so far; absent counts as 0.
pub(crate) const LIVE_REVISION: &str = "liveRevision";
/// `writeId`: random per write; absent counts as empty.
pub(crate) const WRITE_ID: &str = "writeId";

/// What one commit does to the hash.
#[derive(Debug)]
pub(crate) struct HashUpdate<'a> {
    /// Fields to set, in this order. The stamp comes before the members' fields, so that it is part of the
    /// first of several calls.
    pub(crate) set: Vec<Field<'a>>,
    /// Fields to remove, after those were set.
    pub(crate) remove: Vec<String>,
    /// The stamp that the hash has afterwards.
    pub(crate) version: StoreVersion,
}

impl<'a> HashUpdate<'a> {
    /// The change that `write` makes to a hash whose stamp is `expected`. Every kind of write draws a new
    /// write id, counts the live revision up, and sets the layout: a hash with live fields must not pass for
    /// one of layout 1.
    pub(crate) fn new(expected: &StoreVersion, write: &'a Write) -> Self {
        let version = StoreVersion {
            revision: write.revision().unwrap_or(expected.revision),
            live_revision: expected.live_revision.saturating_add(1),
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

/// The hash of a tombstone. The first six fields are what tells one tombstone from another.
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

/// How many of [`tombstone_fields`] tell one tombstone from another.
pub(crate) const TOMBSTONE_IDENTITY_LEN: usize = 6;

/// The stamp that a group to be created is said to have had: live revisions go on above the tombstone, so
/// that they never go back under one name.
pub(crate) fn initial_version(tombstone: Option<&Tombstone>) -> StoreVersion {
    StoreVersion {
        live_revision: tombstone.map_or(0, |tombstone| tombstone.live_revision),
        ..StoreVersion::default()
    }
}

/// Why *create* refuses a write that has no aggregate.
pub(crate) fn partial_create() -> StoreError {
    StoreError::Unexpected("a group can only be created by a write of all of it".to_owned())
}

/// Reads a tombstone; `None` when there are no fields. What is missing or unreadable in it counts as empty
/// or 0: a damaged tombstone must not keep a group from being created.
pub(crate) fn parse_tombstone(fields: &RawFields) -> Option<Tombstone> {
    if fields.is_empty() {
        return None;
    }
    let text = |name: &str| fields.get(name).map(|bytes| String::from_utf8_lossy(bytes)).unwrap_or_default();
    let number = |name: &str| parse_decimal(&text(name)).unwrap_or_default();
    Some(Tombstone {
        stream_prefix: text("streamPrefix").into_owned(),
        consumer_group: text("consumerGroup").into_owned(),
        group_epoch: number("groupEpoch"),
        metadata_version: number("metadataVersion"),
        store_revision: number("storeRevision"),
        live_revision: number("liveRevision"),
        deleted_at: parse_timestamp(&text("deletedAt")).unwrap_or_default(),
        reading_until: parse_timestamp(&text("readingUntil")).unwrap_or_default(),
    })
}

/// A plain decimal: no sign, no leading zero, at most 19 digits. `create.lua` has the same rule.
fn parse_decimal(text: &str) -> Option<u64> {
    let plain = text.len() <= 19
        && text.bytes().all(|byte| byte.is_ascii_digit())
        && (text == "0" || !text.starts_with('0'));
    if plain { text.parse().ok() } else { None }
}

fn parse_timestamp(text: &str) -> Option<Timestamp> {
    Timestamp::deserialize(IntoDeserializer::<ValueError>::into_deserializer(text)).ok()
}

/// A key that a deletion would remove holds something of somebody else's.
pub(crate) fn foreign_value(key: &str, found: &str, is_for: &str) -> StoreError {
    let quoted = rsc_protocol::shell_quote(key);
    StoreError::WrongType(format!(
        "key {key} holds a {found}, not a {is_for}, and would go with the group: nothing was deleted; find out who put it there, \
         then move it away (RENAME {quoted} …) or DEL {quoted}"
    ))
}

#[cfg(test)]
mod tests {
    use rsc_core::WriteKind;

    use super::*;

    fn raw(fields: &[(&str, &str)]) -> RawFields {
        fields.iter().map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec())).collect()
    }

    #[test]
    fn a_tombstone_survives_its_own_fields() {
        let tombstone = Tombstone {
            stream_prefix: "주문🙂".into(),
            consumer_group: "a:b%c".into(),
            group_epoch: 1 << 53,
            metadata_version: 9_999_999_999_999_999_999,
            store_revision: 0,
            live_revision: 7,
            deleted_at: Timestamp::from_millis(1_700_000_000_123),
            reading_until: Timestamp::from_millis(1_700_000_015_123),
        };
        let fields = tombstone_fields(&tombstone);
        let fields: Vec<_> = fields.iter().map(|(name, text)| (*name, text.as_str())).collect();
        assert_eq!(parse_tombstone(&raw(&fields)), Some(tombstone));
    }

    #[test]
    fn a_damaged_tombstone_is_still_one() {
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
    fn a_lease_only_change_leaves_aggregate_and_revision_alone() {
        let expected = StoreVersion { revision: 4, live_revision: 9, write_id: "w".into() };
        let write = Write {
            leases: vec![("m".into(), "{}".into())],
            removed_leases: vec!["gone".into()],
            ..Write::new(WriteKind::LeaseOnly, None, Timestamp::default())
        };
        let update = HashUpdate::new(&expected, &write);
        let names: Vec<_> = update.set.iter().map(|(name, _)| name.as_ref()).collect();
        assert_eq!(names, ["layoutVersion", "updatedAt", "liveRevision", "writeId", "live:m"]);
        assert_eq!(update.remove, ["live:gone"]);
        assert_eq!((update.version.revision, update.version.live_revision), (4, 10));
        assert_ne!(update.version.write_id, HashUpdate::new(&expected, &write).version.write_id);
    }
}
