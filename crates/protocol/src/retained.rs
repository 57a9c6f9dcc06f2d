//! Keys whose handlers go on running after their shard has moved (protocol: "Retained keys").

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::monitoring::EntryId;

/// Defines the Lua functions `read_records` and `write_records`, which access the [`RetainedKeys`].
pub const RETAINED_LUA: &str = include_str!("retained.lua");

/// The script that removes expired records and returns the others. `poll_retained.lua` describes its
/// interface.
pub const POLL_RETAINED_LUA: &str = concat!(include_str!("retained.lua"), include_str!("poll_retained.lua"));

/// A key whose messages are still in a handler of the shard's former owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RetainedKey {
    /// The key's [`key_hash`](crate::hash::key_hash).
    pub key_hash: u32,
    /// The running messages, in order.
    pub ids: Vec<EntryId>,
    /// The member that runs them. It may have left the group.
    pub member_id: String,
    /// The milliseconds after which a record whose stamp has not changed may be removed.
    pub lease_ms: u64,
    /// A random text that every renewal replaces.
    pub stamp: String,
}

/// The records of a shard's retained keys, by their random IDs.
///
/// They are stored in the field `retained:<consumerGroup>` of the shard's fence. The field is absent or
/// `{}` while there is no record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RetainedKeys(pub BTreeMap<String, RetainedKey>);

impl RetainedKeys {
    /// Parses the field. An empty or invalid value has no records, and invalid records are left out.
    #[must_use]
    pub fn decode(json: &[u8]) -> Self {
        let stored: BTreeMap<String, serde_json::Value> = serde_json::from_slice(json).unwrap_or_default();
        let parse = |(record_id, record)| Some((record_id, serde_json::from_value(record).ok()?));
        RetainedKeys(stored.into_iter().filter_map(parse).collect())
    }

    /// Returns the JSON to store.
    #[must_use]
    pub fn encode(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Returns whether no key is retained.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the record that has this message.
    #[must_use]
    pub fn find(&self, id: EntryId) -> Option<&RetainedKey> {
        self.0.values().find(|record| record.ids.contains(&id))
    }
}

/// A record that [`POLL_RETAINED_LUA`] removes, unless its stamp has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiredRecord {
    /// The record's ID.
    pub record_id: String,
    /// The stamp that has not changed for the record's lease.
    pub stamp: String,
}

/// Finds the records of one shard that are no longer renewed.
///
/// All times are readings of the caller's monotonic clock, from any origin.
#[derive(Clone, Debug, Default)]
pub struct ExpiryWatch {
    records: BTreeMap<String, Watched>,
}

#[derive(Clone, Debug)]
struct Watched {
    stamp: String,
    expires_at: Duration,
}

impl ExpiryWatch {
    /// Notes the records in a reply. `now` must be from after the reply arrived.
    pub fn observe(&mut self, retained: &RetainedKeys, now: Duration) {
        self.records.retain(|record_id, _| retained.0.contains_key(record_id));
        for (record_id, record) in &retained.0 {
            let expires_at = now.saturating_add(Duration::from_millis(record.lease_ms));
            let first_seen = || Watched { stamp: record.stamp.clone(), expires_at };
            let watched = self.records.entry(record_id.clone()).or_insert_with(first_seen);
            if watched.stamp != record.stamp && !mutant!(ExpiryIgnoresStamp) {
                watched.expires_at = expires_at;
            }
            watched.stamp.clone_from(&record.stamp);
        }
    }

    /// Returns the records whose stamp was first seen at least their lease ago.
    #[must_use]
    pub fn expired(&self, now: Duration) -> Vec<ExpiredRecord> {
        self.records
            .iter()
            .filter(|(_, watched)| watched.expires_at <= now)
            .map(|(record_id, watched)| ExpiredRecord {
                record_id: record_id.clone(),
                stamp: watched.stamp.clone(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamped(stamp: &str) -> RetainedKeys {
        let json = format!(
            r#"{{"bad": 1, "a": {{"keyHash": 7, "ids": ["1-0"], "memberId": "m", "leaseMs": 10000, "stamp": "{stamp}"}}}}"#
        );
        RetainedKeys::decode(json.as_bytes())
    }

    #[test]
    fn record_expires_one_lease_after_its_stamp_was_first_seen() {
        let second = Duration::from_secs;
        let mut watch = ExpiryWatch::default();
        watch.observe(&stamped("x"), second(0));
        watch.observe(&stamped("y"), second(5));
        watch.observe(&stamped("y"), second(14));
        assert_eq!(watch.expired(second(14)), []);
        assert_eq!(watch.expired(second(15)), [ExpiredRecord { record_id: "a".into(), stamp: "y".into() }]);

        watch.observe(&RetainedKeys::decode(b""), second(16));
        assert_eq!(watch.expired(second(16)), []);
    }
}
