//! Wire types, error codes, key names and the shard hash shared by the coordinator and its clients.
//!
//! This crate uses no I/O, clock or randomness. References such as `protocol: "Shard holds"` name
//! sections of `docs/protocol.md`. Fields marked "extension" are additions to the base protocol,
//! which other implementations may omit.

/// Whether the named rule is deliberately broken. Always false without the `mutants` feature.
#[cfg(feature = "mutants")]
macro_rules! mutant {
    ($name:ident) => {
        $crate::mutants::is_active($crate::mutants::Mutant::$name)
    };
}

#[cfg(not(feature = "mutants"))]
macro_rules! mutant {
    ($name:ident) => {
        false
    };
}

pub mod admin;
pub mod audit;
pub mod auth;
pub mod backoff;
mod command;
pub mod controls;
mod counters;
pub mod deployment;
pub mod diagnostics;
pub mod duration;
mod entry_id;
pub mod envelope;
pub mod erasure;
pub mod error;
pub mod escape;
pub mod hash;
pub mod heartbeat;
pub mod history;
pub mod instance;
pub mod key_list;
pub mod key_operations;
pub mod key_requests;
mod key_watermark;
pub mod keys;
pub mod lag;
pub mod memory;
pub mod monitoring;
#[cfg(feature = "mutants")]
pub mod mutants;
pub mod names;
mod open_enum;
#[cfg(feature = "openapi")]
mod openapi;
pub mod ordering;
pub mod outbox;
pub mod pending;
pub mod plan;
pub mod problems;
pub mod replicas;
pub mod requested_time;
pub mod resize;
pub mod retained;
pub mod routing;
pub mod search;
pub mod selection;
mod shard_set;
pub mod streams;
pub mod tenants;
pub mod time;
pub mod will;

pub use command::{redis_quote, shell_command, shell_quote};
pub use counters::{Epoch, FencingToken, HeartbeatEpoch, LiveRevision, MetadataVersion, StoreRevision};
pub use error::{ClientAction, ErrorBody, ErrorCode};
pub use heartbeat::{
    AssignedShard, Assignment, CapacityReport, HeartbeatRequest, HeartbeatResponse, RevokingReport,
    RevokingState, ShardProgress, ShardRef, Status,
};
pub use names::{GroupKey, NameError};
pub use open_enum::UnknownName;
pub use shard_set::ShardSet;
pub use time::Timestamp;

/// Formats a count with its noun: `1 shard`, `2 shards`.
#[must_use]
pub fn pluralize(number: impl Into<u64>, noun: &str) -> String {
    let number = number.into();
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}

/// Formats a size as `12 KiB`, `3.4 MiB` or `1.2 GiB`.
#[must_use]
pub fn format_bytes(count: u64) -> String {
    match count.div_ceil(1 << 10) {
        kibibytes @ ..1_024 => format!("{kibibytes} KiB"),
        kibibytes @ ..1_048_576 => format!("{:.1} MiB", kibibytes as f64 / 1_024.0),
        kibibytes => format!("{:.1} GiB", kibibytes as f64 / 1_048_576.0),
    }
}

/// Formats a duration as the console does: `45 s`, `6 min 44 s`, `2 h` or `3 d 1 h`.
#[must_use]
pub fn format_duration(duration: std::time::Duration) -> String {
    let seconds = duration.as_secs();
    let minutes = seconds / 60;
    let hours = minutes / 60;
    match (hours, minutes % 60, seconds % 60) {
        (0, 0, seconds) => format!("{seconds} s"),
        (0, minutes, 0) => format!("{minutes} min"),
        (0, minutes, seconds) => format!("{minutes} min {seconds} s"),
        (..48, 0, _) => format!("{hours} h"),
        (..48, minutes, _) => format!("{hours} h {minutes} min"),
        _ => format!("{} d {} h", hours / 24, hours % 24),
    }
}

/// Returns at most the first `count` characters of `text`.
#[must_use]
pub fn first_chars(text: &str, count: usize) -> &str {
    text.char_indices().nth(count).map_or(text, |(end, _)| &text[..end])
}

/// Refuses a JSON body that starts with a byte order mark, which RFC 8259 forbids in requests.
///
/// # Errors
/// Returns a message for the client.
pub fn check_no_byte_order_mark(body: &[u8]) -> Result<(), &'static str> {
    match body {
        [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            Err("the body starts with a byte order mark: send UTF-8 without one")
        }
        _ => Ok(()),
    }
}

fn yes() -> bool {
    true
}

/// Deserializes `null` like an absent field.
///
/// # Errors
/// Fails if the value is neither `null` nor a `T`.
pub fn null_is_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: serde::Deserialize<'de> + Default,
{
    Ok(<Option<T> as serde::Deserialize>::deserialize(deserializer)?.unwrap_or_default())
}

/// The protocol version this implementation speaks (protocol: "Heartbeats").
pub const PROTOCOL_VERSION: i64 = 1;
/// The schema version of the group snapshot (protocol: "Redis storage").
pub const SCHEMA_VERSION: u64 = 4;
/// The schema version of other implementations, whose metadata is adopted when it is loaded.
pub const ADOPTED_SCHEMA_VERSION: u64 = 1;
/// The highest supported storage format, written when deltas exist on top of the snapshot
/// (protocol: "Redis storage").
///
/// Metadata with format 1 or no format field also loads.
pub const LATEST_STORAGE_FORMAT: u64 = 3;
/// The storage format of metadata that has a snapshot and no deltas.
pub const SNAPSHOT_STORAGE_FORMAT: u64 = 2;
