//! Reads and locks that concern a whole stream, shared by the queries and the admin operations.

pub(crate) mod absent_groups;
pub(crate) mod dead_letter;
pub(crate) mod groups;
pub(crate) mod history;
pub(crate) mod layouts;
pub(crate) mod managed_keys;
pub(crate) mod newest_messages;
pub(crate) mod positions;
pub(crate) mod samples;
pub(crate) mod stream_lock;
pub(crate) mod unlock;

use rsc_protocol::{GroupKey, shell_quote};

/// Returns the stream and the group as arguments of an `rsc` command, for a hint.
pub(crate) fn shell_arguments(key: &GroupKey) -> String {
    format!("{} {}", shell_quote(key.stream_prefix()), shell_quote(key.consumer_group()))
}
