//! The keys that wait after a resize while all others continue (protocol: "Held keys").

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ring::digest::{SHA256, digest};
use serde::ser::Error as _;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};
use thiserror::Error;

/// A watermark with exceptions, which lets other keys pass a resize while some are blocked.
///
/// Every unacknowledged message older than its epoch has its key among the held keys, with an epoch no
/// higher than its own. The value is immutable, so the epoch cannot be paired with another list.
/// Cloning takes constant time, and so does comparing after the first time.
#[derive(Clone, Deserialize)]
#[serde(try_from = "EncodedKeyWatermark")]
pub struct KeyWatermark {
    epoch: u64,
    held_keys: Arc<[HeldKey]>,
    derived: Arc<Derived>,
}

/// The values that are computed on first use. Most loads of a group need neither, while the group's actor
/// needs both for every member.
#[derive(Default)]
struct Derived {
    hash: OnceLock<String>,
    /// Copying this is much faster than escaping the long strings again.
    json: OnceLock<Box<RawValue>>,
}

/// A key that has an unacknowledged message from before a resize.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldKey {
    /// The key's [`key_hash`](crate::hash::key_hash).
    pub key_hash: u32,
    /// The highest `rsc-epoch` that may be processed for this key.
    pub epoch: u64,
}

impl KeyWatermark {
    /// Creates the value. A key that appears twice gets the lower epoch.
    #[must_use]
    pub fn new(epoch: u64, mut held_keys: Vec<HeldKey>) -> Self {
        held_keys.sort_unstable_by_key(|held| (held.key_hash, held.epoch));
        held_keys.dedup_by_key(|held| held.key_hash);
        KeyWatermark { epoch, held_keys: held_keys.into(), derived: Arc::default() }
    }

    /// Returns the highest `rsc-epoch` that may be processed for a key that is not held.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the keys that still have older messages, in the order of their hashes.
    #[must_use]
    pub fn held_keys(&self) -> &[HeldKey] {
        &self.held_keys
    }

    /// Returns the `keyWatermarkHash`, which identifies the epoch and the held keys by their content.
    #[must_use]
    pub fn hash(&self) -> &str {
        self.derived.hash.get_or_init(|| {
            let mut content = self.epoch.to_be_bytes().to_vec();
            for held in self.held_keys() {
                content.extend_from_slice(&held.key_hash.to_be_bytes());
                content.extend_from_slice(&held.epoch.to_be_bytes());
            }
            BASE64_STANDARD.encode(digest(&SHA256, &content))
        })
    }

    /// Returns the entry of a key, if it is held.
    #[must_use]
    pub fn find(&self, key_hash: u32) -> Option<&HeldKey> {
        let index = self.held_keys.binary_search_by_key(&key_hash, |held| held.key_hash).ok()?;
        self.held_keys.get(index)
    }

    /// Returns the highest `rsc-epoch` that may be processed for a key.
    #[must_use]
    pub fn epoch_of(&self, key_hash: u32) -> u64 {
        self.find(key_hash).map_or(self.epoch, |held| held.epoch)
    }
}

impl PartialEq for KeyWatermark {
    fn eq(&self, other: &Self) -> bool {
        self.held_keys.len() == other.held_keys.len() && self.hash() == other.hash()
    }
}

impl Eq for KeyWatermark {}

impl Serialize for KeyWatermark {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if let Some(json) = self.derived.json.get() {
            return json.serialize(serializer);
        }
        let json = to_raw_value(&EncodedKeyWatermark::from(self)).map_err(S::Error::custom)?;
        self.derived.json.get_or_init(|| json).serialize(serializer)
    }
}

/// Shows only the first keys, because there can be thousands.
impl fmt::Debug for KeyWatermark {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SHOWN_KEYS: usize = 32;
        formatter
            .debug_struct("KeyWatermark")
            .field("epoch", &self.epoch)
            .field("hash", &self.hash())
            .field("held_key_count", &self.held_keys.len())
            .field("held_keys", &self.held_keys.get(..SHOWN_KEYS).unwrap_or(&self.held_keys))
            .finish()
    }
}

/// A higher watermark for all but the held keys. A consumer must adopt both fields together.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = KeyWatermark))]
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EncodedKeyWatermark {
    /// The highest `rsc-epoch` that may be processed for a key that is not held.
    epoch: u64,
    /// The keys that still have older messages, by epoch.
    held_keys: Vec<HeldKeys>,
}

/// The keys that are held at one epoch.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HeldKeys {
    /// The highest `rsc-epoch` that may be processed for these keys.
    epoch: u64,
    /// Base64 of their hashes, each of which has four bytes in big-endian order.
    key_hashes: String,
}

/// The reason why `keyHashes` cannot be decoded.
#[derive(Debug, Error)]
pub(crate) enum KeyHashesError {
    #[error("keyHashes is not base64: {0}")]
    NotBase64(#[from] base64::DecodeError),
    #[error("keyHashes has {0} bytes: must be a multiple of 4")]
    Length(usize),
}

impl From<&KeyWatermark> for EncodedKeyWatermark {
    fn from(value: &KeyWatermark) -> Self {
        let mut by_epoch: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
        for held in value.held_keys() {
            by_epoch.entry(held.epoch).or_default().extend_from_slice(&held.key_hash.to_be_bytes());
        }
        let held_keys = by_epoch
            .into_iter()
            .map(|(epoch, bytes)| HeldKeys { epoch, key_hashes: BASE64_STANDARD.encode(bytes) });
        EncodedKeyWatermark { epoch: value.epoch, held_keys: held_keys.collect() }
    }
}

impl TryFrom<EncodedKeyWatermark> for KeyWatermark {
    type Error = KeyHashesError;

    fn try_from(encoded: EncodedKeyWatermark) -> Result<Self, KeyHashesError> {
        let mut held_keys = Vec::new();
        for HeldKeys { epoch, key_hashes } in encoded.held_keys {
            let bytes = BASE64_STANDARD.decode(key_hashes)?;
            let (hashes, []) = bytes.as_chunks::<4>() else {
                return Err(KeyHashesError::Length(bytes.len()));
            };
            held_keys
                .extend(hashes.iter().map(|hash| HeldKey { key_hash: u32::from_be_bytes(*hash), epoch }));
        }
        Ok(KeyWatermark::new(encoded.epoch, held_keys))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The example in the specification.
    #[test]
    fn encodes_keys_by_epoch_and_hashes_the_content() {
        let held = [(0xffff_fffe, 10), (2, 20), (1, 10), (1, 20)];
        let value = KeyWatermark::new(30, held.map(|(key_hash, epoch)| HeldKey { key_hash, epoch }).into());
        let lists =
            json!([{"epoch": 10, "keyHashes": "AAAAAf////4="}, {"epoch": 20, "keyHashes": "AAAAAg=="}]);
        let encoded = json!({"epoch": 30, "heldKeys": lists});
        assert_eq!(serde_json::to_value(&value).unwrap(), encoded);
        assert_eq!(serde_json::from_value::<KeyWatermark>(encoded).unwrap(), value);
        assert_eq!(value.hash(), "KgtkiPHuw06Kvh8XllSlw+M8YN2FMDxLpKGx8rXhbpM=");
    }

    #[test]
    fn rejects_a_damaged_list() {
        for key_hashes in ["AAAA", "not base64"] {
            let encoded = json!({"epoch": 30, "heldKeys": [{"epoch": 10, "keyHashes": key_hashes}]});
            assert!(serde_json::from_value::<KeyWatermark>(encoded).is_err(), "{key_hashes}");
        }
    }
}
