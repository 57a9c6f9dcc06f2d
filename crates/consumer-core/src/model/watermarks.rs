//! Decides which messages may start after a resize (protocol: "Held keys").

use std::sync::Arc;

use rsc_protocol::hash::key_hash;
use rsc_protocol::ordering::KeyWatermark;

/// The effect of the watermarks on one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The message may start once the earlier messages of its key in its shard have finished.
    Start,
    /// The key still has older messages. Other keys of the shard continue.
    KeyHeld,
    /// Neither this message nor any later one of its shard may start.
    ShardWaits,
}

/// The `watermark` and `keyWatermark` of one heartbeat response. The default has no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Watermarks {
    plain: Option<u64>,
    /// The held keys are sorted by hash, and then by epoch.
    by_key: Option<Arc<KeyWatermark>>,
}

impl Watermarks {
    /// Combines the two values of a response.
    #[must_use]
    pub fn new(watermark: Option<u64>, mut key_watermark: Option<KeyWatermark>) -> Self {
        if let Some(key_watermark) = &mut key_watermark {
            key_watermark.held_keys.sort_unstable_by_key(|held| (held.key_hash, held.epoch));
        }
        Watermarks { plain: watermark, by_key: key_watermark.map(Arc::new) }
    }

    /// Returns the highest epoch that every message may start with, or `None` if there is no limit.
    #[must_use]
    pub fn plain(&self) -> Option<u64> {
        self.plain
    }

    /// Decides about a message with this `rsc-key` and epoch.
    #[must_use]
    pub fn admit(&self, key: Option<&[u8]>, epoch: u64) -> Admission {
        // Most messages pass here, without the cost of a hash.
        if self.passes_all_keys(epoch) {
            return Admission::Start;
        }
        self.admit_hash(key.map(key_hash), epoch)
    }

    /// Like [`admit`](Self::admit), but takes the [`key_hash`] of the key.
    #[must_use]
    pub fn admit_hash(&self, key_hash: Option<u32>, epoch: u64) -> Admission {
        if self.passes_all_keys(epoch) {
            return Admission::Start;
        }
        let (Some(key_hash), Some(by_key)) = (key_hash, &self.by_key) else {
            return Admission::ShardWaits;
        };
        if epoch > by_key.epoch {
            return Admission::ShardWaits;
        }
        let index = by_key.held_keys.partition_point(|held| held.key_hash < key_hash);
        match by_key.held_keys.get(index) {
            Some(held) if held.key_hash == key_hash && epoch > held.epoch => Admission::KeyHeld,
            _ => Admission::Start,
        }
    }

    /// Returns whether a message of this epoch may start whatever its key is.
    #[must_use]
    pub fn passes_all_keys(&self, epoch: u64) -> bool {
        self.plain.is_none_or(|watermark| epoch <= watermark)
    }
}
