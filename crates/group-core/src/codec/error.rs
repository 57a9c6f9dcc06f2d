//! Errors from decoding stored metadata.

use rsc_protocol::{ADOPTED_SCHEMA_VERSION, LATEST_STORAGE_FORMAT, SCHEMA_VERSION, StoreRevision};
use serde::Deserialize;
use thiserror::Error;

/// Stored metadata cannot be used, and must not be overwritten (protocol: "Redis storage").
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages document the variants and their fields")]
pub enum LoadError {
    /// Not corruption: for example, (`a:b`, `c`) and (`a`, `b:c`) map to the same key.
    #[error(
        "the redis key belongs to the group ({stream_prefix}, {consumer_group}), which has the same key name"
    )]
    Collision { stream_prefix: String, consumer_group: String },
    #[error("the key contains the metadata of an unrelated group ({stream_prefix}, {consumer_group})")]
    Foreign { stream_prefix: String, consumer_group: String },
    #[error(
        "schemaVersion {found} is not supported; this coordinator reads {SCHEMA_VERSION}, and {ADOPTED_SCHEMA_VERSION} from another implementation"
    )]
    Schema { found: String },
    #[error("field schemaVersion is {field} but the snapshot has schemaVersion {snapshot}")]
    SchemaMismatch { field: String, snapshot: u64 },
    #[error("layoutVersion {found} is not supported; this coordinator reads up to {LATEST_STORAGE_FORMAT}")]
    StorageFormat { found: u64 },
    #[error("it has about {bytes} bytes, which is too large to load")]
    Oversized { bytes: u64 },
    #[error("field revision is {revision} but the stored storeRevision is {store_revision}")]
    RevisionMismatch { revision: StoreRevision, store_revision: StoreRevision },
    #[error("field {0} is missing")]
    MissingField(&'static str),
    #[error("field {field} is not UTF-8")]
    NotUtf8 { field: &'static str, source: std::str::Utf8Error },
    #[error("field {0} is not a whole number")]
    NotANumber(&'static str),
    #[error("field {field} cannot be read: {source}")]
    Json { field: String, source: serde_json::Error },
    #[error("{field} {value} is out of range")]
    OutOfRange { field: &'static str, value: u64 },
    #[error("migration {resharding_id}: shard or count {value} is out of range")]
    MigrationOutOfRange { resharding_id: String, value: u32 },
    #[error("member {key} is stored with memberId {member_id}")]
    MemberIdMismatch { key: String, member_id: String },
    #[error("field group belongs to another group")]
    ForeignDelta,
    #[error("fields group, member:* and aggregate are inconsistent: checksum mismatch")]
    DeltaChecksum,
}

pub(crate) fn out_of_range(field: &'static str, value: u64) -> LoadError {
    LoadError::OutOfRange { field, value }
}

pub(crate) fn parse_field<'de, T: Deserialize<'de>>(field: &str, json: &'de [u8]) -> Result<T, LoadError> {
    serde_json::from_slice(json).map_err(|source| LoadError::Json { field: field.to_owned(), source })
}
