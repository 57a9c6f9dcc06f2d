//! The ID by which applications know a message: `<entry ID>@<shard>` (protocol: "Message IDs").
//!
//! Each shard numbers its own entries, so messages in different shards often have the same entry ID.

use std::fmt::Write;

use rsc_protocol::search::MessageRef;

const SEPARATOR: char = '@';

/// Returns the ID of the message with this entry ID in `shard`.
pub(crate) fn format(entry_id: &str, shard: u32) -> String {
    // `format!` would allocate twice, because it cannot know the length.
    let mut id = String::with_capacity(entry_id.len() + "@65535".len());
    let _ = write!(id, "{entry_id}{SEPARATOR}{shard}");
    id
}

/// Returns the parts of a message ID, or `None` if `text` is not one.
#[must_use]
pub fn parse(text: &str) -> Option<MessageRef> {
    let (entry_id, shard) = text.split_once(SEPARATOR)?;
    Some(MessageRef { id: entry_id.parse().ok()?, shard_index: shard.parse().ok()? })
}
