//! Redis key names (protocol: "Redis storage").

use crate::names::{GroupKey, NameError, check_key_prefix};

/// The default prefix of the coordinator's keys.
pub const DEFAULT_KEY_PREFIX: &str = "redis-stream:coord";

/// Builds the names of the coordinator's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    prefix: String,
}

impl Default for Keys {
    fn default() -> Self {
        Keys { prefix: DEFAULT_KEY_PREFIX.to_owned() }
    }
}

impl Keys {
    /// Keys under `prefix`.
    ///
    /// # Errors
    /// When the prefix is blank, too long, or has braces or control characters.
    pub fn new(prefix: impl Into<String>) -> Result<Self, NameError> {
        let prefix = prefix.into();
        check_key_prefix(&prefix)?;
        Ok(Keys { prefix })
    }

    /// The configured prefix.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    fn group_key(&self, group: &GroupKey, suffix: &str) -> String {
        [&self.prefix, ":{", group.stream_prefix(), ":", group.consumer_group(), "}:", suffix].concat()
    }

    /// The hash that stores the group metadata.
    #[must_use]
    pub fn metadata(&self, group: &GroupKey) -> String {
        self.group_key(group, "metadata")
    }

    /// The group mutex.
    #[must_use]
    pub fn mutex(&self, group: &GroupKey) -> String {
        self.group_key(group, "mutex")
    }

    /// The capped stream of group events. Diagnostic only.
    #[must_use]
    pub fn history(&self, group: &GroupKey) -> String {
        self.group_key(group, "history")
    }

    /// The hash that keeps the final epoch and versions of a deleted group.
    #[must_use]
    pub fn tombstone(&self, group: &GroupKey) -> String {
        self.group_key(group, "tombstone")
    }

    /// The set of metadata keys; an index that can always be rebuilt.
    #[must_use]
    pub fn groups(&self) -> String {
        format!("{}:groups", self.prefix)
    }

    /// The set of tombstone keys, which coordinators remove when they are old enough (ADR 0001).
    #[must_use]
    pub fn tombstones(&self) -> String {
        format!("{}:tombstones", self.prefix)
    }

    /// The hash of stream settings, with one field per stream prefix (ADR 0012).
    #[must_use]
    pub fn streams(&self) -> String {
        format!("{}:streams", self.prefix)
    }

    /// The string with the ID of the deployment that the database belongs to (ADR 0016).
    #[must_use]
    pub fn deployment(&self) -> String {
        format!("{}:deployment", self.prefix)
    }

    /// The hash of revoked bearer tokens, with one field per user (ADR 0031).
    #[must_use]
    pub fn revoked_tokens(&self) -> String {
        format!("{}:revoked-tokens", self.prefix)
    }

    /// The capped audit stream, used when `audit.sink` is `redis`.
    #[must_use]
    pub fn audit(&self) -> String {
        format!("{}:audit", self.prefix)
    }

    /// The stream mutex, which serialises creation, resizing and data operations (ADR 0001).
    ///
    /// All groups of a stream share one shard count, so a group mutex cannot protect it.
    #[must_use]
    pub fn stream_mutex(&self, stream_prefix: &str) -> String {
        format!("{}:{{{stream_prefix}}}:stream-mutex", self.prefix)
    }

    /// The hash that names a stream's shards and groups beyond its groups' metadata.
    #[must_use]
    pub fn manifest(&self, stream_prefix: &str) -> String {
        format!("{}:{{{stream_prefix}}}:manifest", self.prefix)
    }

    /// Returns the hash tag (`streamPrefix:consumerGroup`) of a metadata key, or `None` for other
    /// keys.
    #[must_use]
    pub fn metadata_hash_tag<'a>(&self, key: &'a str) -> Option<&'a str> {
        key.strip_prefix(&self.prefix)?.strip_prefix(":{")?.strip_suffix("}:metadata")
    }

    /// Returns every group whose metadata key would be `key`.
    ///
    /// Names may contain colons, so the key is ambiguous. The stored metadata identifies the group.
    #[must_use]
    pub fn candidate_groups(&self, key: &str) -> Vec<GroupKey> {
        let Some(joined) = self.metadata_hash_tag(key) else {
            return Vec::new();
        };
        joined
            .match_indices(':')
            .filter_map(|(at, _)| GroupKey::new(&joined[..at], &joined[at + 1..]).ok())
            .collect()
    }
}

/// Like [`Keys::candidate_groups`], but takes the key prefix from the index entry itself.
///
/// The prefix cannot contain braces, so it ends at the first one.
#[must_use]
pub fn candidates(entry: &str) -> Vec<GroupKey> {
    let keys = entry.split_once(":{").and_then(|(prefix, _)| Keys::new(prefix).ok());
    keys.map(|keys| keys.candidate_groups(entry)).unwrap_or_default()
}

/// The stream key of one shard, `{prefix}:{index}`, e.g. `order-events:0` (protocol: "Terminology").
#[must_use]
pub fn shard_key(stream_prefix: &str, shard_index: u32) -> String {
    format!("{stream_prefix}:{shard_index}")
}

/// Returns the key of a shard's fence, which is in the shard's cluster slot.
#[must_use]
pub fn fence_key(stream_prefix: &str, shard: u32) -> String {
    format!("{stream_prefix}:fence:{{{stream_prefix}:{shard}}}")
}

/// Returns the key of a producer's receipt for a shard, which is in the shard's cluster slot
/// (protocol: "Idempotent publishing").
#[must_use]
pub fn receipt_key(stream_prefix: &str, shard: u32, producer_id: u128) -> String {
    format!("{stream_prefix}:receipt:{{{stream_prefix}:{shard}}}:{producer_id:032x}")
}

/// Returns the key of an outbox's marker for a shard, which is in the shard's cluster slot
/// (protocol: "Outbox markers").
///
/// It matches the ACL pattern for receipts, so every producer may use it.
#[must_use]
pub fn outbox_marker_key(stream_prefix: &str, shard: u32, outbox_id: u128) -> String {
    format!("{stream_prefix}:receipt:outbox:{{{stream_prefix}:{shard}}}:{outbox_id:032x}")
}

/// Returns the key of a group's mailbox, which is in the shard's cluster slot (protocol: "Blocked keys").
///
/// No key of a producer ends like this one, so ACL patterns can exclude it whatever the names are.
#[must_use]
pub fn mailbox_key(stream_prefix: &str, shard: u32, consumer_group: &str) -> String {
    format!("{stream_prefix}:{{{stream_prefix}:{shard}}}:{consumer_group}:mailbox")
}

/// The dead-letter stream of a group, such as `order-events:billing:dlq`.
#[must_use]
pub fn dead_letter_key(group: &GroupKey) -> String {
    format!("{}:{}:dlq", group.stream_prefix(), group.consumer_group())
}

/// The key pattern sent to producers, e.g. `order-events:{shardIndex}` (protocol: "Producer routing").
#[must_use]
pub fn stream_key_pattern(stream_prefix: &str) -> String {
    format!("{stream_prefix}:{{shardIndex}}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_key_names() {
        let keys = Keys::default();
        let group = GroupKey::new("orders", "billing").unwrap();
        assert_eq!(keys.metadata(&group), "redis-stream:coord:{orders:billing}:metadata");
        assert_eq!(keys.mutex(&group), "redis-stream:coord:{orders:billing}:mutex");
        assert_eq!(keys.history(&group), "redis-stream:coord:{orders:billing}:history");
        assert_eq!(keys.tombstone(&group), "redis-stream:coord:{orders:billing}:tombstone");
        assert_eq!(keys.groups(), "redis-stream:coord:groups");
        assert_eq!(keys.stream_mutex("orders"), "redis-stream:coord:{orders}:stream-mutex");
        assert_eq!(shard_key("orders", 11), "orders:11");
        assert_eq!(mailbox_key("orders", 11, "billing"), "orders:{orders:11}:billing:mailbox");
        assert_eq!(stream_key_pattern("orders"), "orders:{shardIndex}");
    }

    #[test]
    fn lists_candidate_groups_of_metadata_key() {
        let keys = Keys::default();
        let pairs = keys.candidate_groups("redis-stream:coord:{a:b:c}:metadata");
        assert_eq!(pairs, [GroupKey::new("a", "b:c").unwrap(), GroupKey::new("a:b", "c").unwrap()]);
        assert!(keys.candidate_groups("redis-stream:coord:groups").is_empty());
        assert!(keys.candidate_groups("other:{a:b}:metadata").is_empty());
        assert!(keys.candidate_groups("redis-stream:coord:{a}:metadata").is_empty());
    }

    #[test]
    fn rejects_invalid_prefix() {
        assert!(Keys::new("p{x}").is_err());
        assert!(Keys::new("").is_err());
    }

    #[test]
    fn lists_all_groups_sharing_a_key() {
        let pair = |prefix: &str, group: &str| GroupKey::new(prefix, group).unwrap();
        assert_eq!(candidates("redis-stream:coord:{orders:billing}:metadata"), [pair("orders", "billing")]);
        assert_eq!(candidates("p:{a:b:c}:metadata"), [pair("a", "b:c"), pair("a:b", "c")]);
        for entry in ["", "p:groups", "p:{a}:metadata", "p:{a:b}:mutex", "{a:b}:metadata"] {
            assert!(candidates(entry).is_empty(), "{entry}");
        }
    }
}
