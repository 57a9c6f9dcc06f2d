//! Keys whose handlers go on running after their shard has moved (protocol: "Retained keys").

use std::collections::BTreeMap;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::monitoring::EntryId;

/// Defines the Lua functions that access the [`RetainedKeys`].
pub const RETAINED_LUA: &str = include_str!("retained.lua");

/// The script that removes expired records and returns the others. `poll_retained.lua` describes its
/// interface.
pub const POLL_RETAINED_LUA: &str = concat!(include_str!("retained.lua"), include_str!("poll_retained.lua"));

const KEYS_PER_DIGIT: usize = 4;

/// A key whose messages were in a handler when their shard moved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RetainedKey {
    /// The key's [`key_hash`](crate::hash::key_hash).
    pub key_hash: u32,
    /// The running messages, in order.
    pub ids: Vec<EntryId>,
}

/// The keys that a member retained when it released a shard, and their lease.
///
/// `keys` and `ended` are stored apart from the rest, so that a renewal rewrites neither of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// The member that runs the handlers. It may have left the group.
    pub member_id: String,
    /// The member's incarnation, whose will removes the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// The milliseconds after which a record whose stamp has not changed may be removed.
    pub lease_ms: u64,
    /// A random text that every renewal replaces.
    pub stamp: String,
    /// The keys, including those that have ended. The list never changes.
    #[serde(skip)]
    pub keys: Vec<RetainedKey>,
    /// The keys that are no longer retained.
    #[serde(skip)]
    pub ended: EndedKeys,
}

impl Record {
    /// Returns the keys whose handlers may still be running.
    pub fn running(&self) -> impl Iterator<Item = &RetainedKey> {
        let keys = self.keys.iter().enumerate();
        keys.filter(|(position, _)| !self.ended.contains(*position)).map(|(_, key)| key)
    }
}

/// A set of positions in [`Record::keys`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedKeys {
    /// The number of positions. A record's set only grows, so this tells the newer of two sets.
    pub count: usize,
    /// Each hexadecimal digit stands for four positions, of which the first is its lowest bit.
    bits: String,
}

impl EndedKeys {
    /// Returns whether the key at `position` has ended.
    #[must_use]
    pub fn contains(&self, position: usize) -> bool {
        self.digit_of(position) & bit_of(position) != 0
    }

    /// Adds the key at `position`.
    pub fn insert(&mut self, position: usize) {
        self.count += usize::from(!self.contains(position));
        let digit = self.digit_of(position) | bit_of(position);
        let index = position / KEYS_PER_DIGIT;
        while self.bits.len() <= index {
            self.bits.push('0');
        }
        self.bits.replace_range(index..=index, &format!("{digit:x}"));
    }

    fn digit_of(&self, position: usize) -> u32 {
        let digit = self.bits.as_bytes().get(position / KEYS_PER_DIGIT);
        digit.and_then(|digit| char::from(*digit).to_digit(16)).unwrap_or(0)
    }
}

fn bit_of(position: usize) -> u32 {
    1 << (position % KEYS_PER_DIGIT)
}

impl FromIterator<usize> for EndedKeys {
    fn from_iter<I: IntoIterator<Item = usize>>(positions: I) -> Self {
        let mut ended = EndedKeys::default();
        positions.into_iter().for_each(|position| ended.insert(position));
        ended
    }
}

/// The records of a shard's retained keys, by their random IDs.
///
/// They are stored in the fields `retained:`, `retained-ended:` and `retained-keys:` of the shard's fence,
/// each followed by the consumer group. A field is absent or `{}` while there is no record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetainedKeys(pub BTreeMap<String, Record>);

impl RetainedKeys {
    /// Parses the three fields. An empty or invalid value has no entries, and invalid entries are left out.
    #[must_use]
    pub fn decode(records: &[u8], ended: &[u8], keys: &[u8]) -> Self {
        let mut records: BTreeMap<String, Record> = decode_field(records);
        let mut ended = decode_field(ended);
        let mut keys = decode_field(keys);
        for (record_id, record) in &mut records {
            record.ended = ended.remove(record_id).unwrap_or_default();
            record.keys = keys.remove(record_id).unwrap_or_default();
        }
        RetainedKeys(records)
    }

    /// Returns whether there is no record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the keys whose handlers may still be running, each with its record.
    pub fn running(&self) -> impl Iterator<Item = (&Record, &RetainedKey)> {
        self.0.values().flat_map(|record| record.running().map(move |key| (record, key)))
    }

    /// Returns the [running](Self::running) key that has this message.
    #[must_use]
    pub fn find(&self, id: EntryId) -> Option<(&Record, &RetainedKey)> {
        self.running().find(|(_, key)| key.ids.contains(&id))
    }

    /// Adopts the result of a later read that has left out the [`Record::keys`].
    pub fn update(&mut self, mut later: RetainedKeys) {
        for (record_id, record) in &mut later.0 {
            record.keys = self.0.remove(record_id).map(|earlier| earlier.keys).unwrap_or_default();
        }
        *self = later;
    }

    /// Returns the records of the incarnations whose processes have ended.
    #[must_use]
    pub fn left_by(&self, has_ended: impl Fn(&str) -> bool) -> Vec<ExpiredRecord> {
        self.0
            .iter()
            .filter(|(_, record)| {
                record.instance_id.as_deref().is_some_and(&has_ended) || mutant!(WillFreesAnyRecord)
            })
            .map(|(record_id, record)| ExpiredRecord {
                record_id: record_id.clone(),
                stamp: record.stamp.clone(),
            })
            .collect()
    }
}

fn decode_field<T: DeserializeOwned>(json: &[u8]) -> BTreeMap<String, T> {
    let stored: BTreeMap<String, serde_json::Value> = serde_json::from_slice(json).unwrap_or_default();
    let parse = |(record_id, entry)| Some((record_id, serde_json::from_value(entry).ok()?));
    stored.into_iter().filter_map(parse).collect()
}

/// A record that [`POLL_RETAINED_LUA`] removes, unless its stamp has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiredRecord {
    /// The record's ID.
    pub record_id: String,
    /// The stamp that it was last seen with.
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
        let json = format!(r#"{{"bad": 1, "a": {{"memberId": "m", "leaseMs": 10000, "stamp": "{stamp}"}}}}"#);
        RetainedKeys::decode(json.as_bytes(), b"", b"")
    }

    #[test]
    fn ended_keys_take_one_bit_each() {
        let ended = EndedKeys::from_iter([9, 0, 3]);
        assert_eq!(serde_json::to_string(&ended).unwrap(), r#"{"count":3,"bits":"902"}"#);
        assert_eq!((0..100).filter(|position| ended.contains(*position)).collect::<Vec<_>>(), [0, 3, 9]);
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

        watch.observe(&RetainedKeys::default(), second(16));
        assert_eq!(watch.expired(second(16)), []);
    }
}
