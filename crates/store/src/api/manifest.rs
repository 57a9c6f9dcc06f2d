//! The record of the keys that belong to a stream (protocol: "Managed keys").

use std::collections::{BTreeMap, BTreeSet};

use rsc_protocol::Timestamp;
use rsc_protocol::resize::Retire;
use serde::{Deserialize, Serialize};

const GROUP_FIELD: &str = "group:";
const SHARD_FIELD: &str = "shard:";
const COMPLETE_FROM_FIELD: &str = "completeFrom";

/// The groups and shards that a stream has had, which outlive its groups' metadata.
///
/// Each is one field of a hash, so that concurrent additions need no mutex.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    /// The names of the groups.
    pub groups: BTreeSet<String>,
    /// The shards by index.
    pub shards: BTreeMap<u32, ManifestShard>,
    /// The time just after the newest message of any shard that was deleted.
    pub complete_from: Option<Timestamp>,
}

/// A shard in a [`Manifest`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ManifestShard {
    /// The Redis time until which the key is known to have belonged to the stream.
    pub managed_until: Timestamp,
    /// The `retire` of the scale-in that had drained the shard by then, if any.
    pub retire: Option<Retire>,
}

impl Manifest {
    /// Returns the name of a shard's hash field.
    pub(crate) fn shard_field(shard: u32) -> String {
        format!("{SHARD_FIELD}{shard}")
    }

    /// Returns the hash fields as alternating names and values.
    pub(crate) fn encode(&self) -> Vec<String> {
        let groups = self.groups.iter().map(|name| [format!("{GROUP_FIELD}{name}"), String::new()]);
        let shards = self.shards.iter().map(|(index, shard)| {
            [Self::shard_field(*index), serde_json::to_string(shard).unwrap_or_default()]
        });
        let complete_from =
            self.complete_from.map(|time| [COMPLETE_FROM_FIELD.to_owned(), time.as_millis().to_string()]);
        groups.chain(shards).chain(complete_from).flatten().collect()
    }

    /// Adds a stored hash field. Ignores one that is unreadable, so that it removes no data.
    pub(crate) fn decode_field(&mut self, name: &[u8], value: &[u8]) {
        let Ok(name) = std::str::from_utf8(name) else { return };
        if let Some(group) = name.strip_prefix(GROUP_FIELD) {
            self.groups.insert(group.to_owned());
        } else if name == COMPLETE_FROM_FIELD {
            self.complete_from = serde_json::from_slice(value).ok().map(Timestamp::from_millis);
        } else if let Some(Ok(index)) = name.strip_prefix(SHARD_FIELD).map(str::parse)
            && let Ok(shard) = serde_json::from_slice(value)
        {
            self.shards.insert(index, shard);
        }
    }
}
