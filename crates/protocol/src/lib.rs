//! What coordinator and clients agree on: wire types, statuses, error codes, key names, the shard
//! hash. No IO, no clock, no randomness: clients in any process can link it.
//!
//! Section numbers in this crate's docs are those of `docs/protocol.md`.

pub mod admin;
pub mod audit;
pub mod auth;
pub mod error;
pub mod hash;
pub mod heartbeat;
pub mod keys;
pub mod monitoring;
pub mod names;
#[cfg(feature = "openapi")]
mod openapi;
pub mod resharding;
pub mod routing;
pub mod time;

pub use error::{ClientAction, ErrorBody, ErrorCode};
pub use heartbeat::{
    AssignedShard, Assignment, CapacityReport, HeartbeatRequest, HeartbeatResponse, RevokingReport,
    RevokingState, ShardProgress, ShardRef, Status,
};
pub use names::{GroupKey, NameError};
pub use time::Timestamp;

/// A number and what is counted, for people: `1 shard`, `2 shards`.
#[must_use]
pub fn pluralize(number: impl Into<u64>, noun: &str) -> String {
    let number = number.into();
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}

/// A word of a command that people are told to run, as a shell and `redis-cli` both take it for one word.
#[must_use]
pub fn shell_quote(word: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "_-./:+@%{}".contains(character);
    if !word.is_empty() && !word.contains("..") && word.chars().all(is_plain) {
        return word.to_owned();
    }
    if !word.contains(['\'', '\\']) {
        return format!("'{word}'");
    }
    let mut quoted = String::from('"');
    for character in word.chars() {
        if matches!(character, '"' | '\\' | '$' | '`') {
            quoted.push('\\');
        }
        quoted.push(character);
    }
    quoted + "\""
}

/// The protocol version this implementation speaks (protocol 4).
pub const PROTOCOL_VERSION: i64 = 1;
/// The aggregate schema this implementation reads and writes (protocol 2).
pub const SCHEMA_VERSION: u64 = 1;
/// The highest Redis layout that this implementation reads, and writes where an overlay lies over the aggregate; 1 or absent loads
/// (protocol 2).
pub const LAYOUT_VERSION: u64 = 3;
/// The layout of a record whose aggregate is the whole group.
pub const SNAPSHOT_LAYOUT_VERSION: u64 = 2;

#[cfg(test)]
mod tests {
    use super::shell_quote;

    #[test]
    fn words_of_commands_stay_one_word() {
        for (word, expected) in [
            ("redis-stream:coord:{orders:billing}:metadata", "redis-stream:coord:{orders:billing}:metadata"),
            ("my orders:0", "'my orders:0'"),
            ("~orders:*", "'~orders:*'"),
            ("", "''"),
            ("a$(b)", "'a$(b)'"),
            ("{1..3}:0", "'{1..3}:0'"),
            ("{a,b}", "'{a,b}'"),
            ("it's $5", "\"it's \\$5\""),
            ("a\\b", "\"a\\\\b\""),
        ] {
            assert_eq!(shell_quote(word), expected);
        }
    }
}
