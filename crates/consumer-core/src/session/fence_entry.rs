//! A session's knowledge of its entry in its shard's [fence](super::fence).

/// A session's entry in the fence of its shard.
#[derive(Debug)]
pub(super) struct FenceEntry {
    pub(super) name: String,
    /// The highest count that Redis has confirmed. Zero until the session has taken over the shard.
    pub(super) confirmed_count: u64,
    /// The highest count that was sent. No count is sent twice, because Redis could otherwise keep the
    /// first write with it, and lose the second one unnoticed.
    pub(super) sent_count: u64,
    /// Whether the session has to start over, because Redis has lost writes.
    pub(super) has_lost_writes: bool,
}

impl FenceEntry {
    /// Creates an entry with a random number as its name.
    pub(super) fn new(number: u64) -> Self {
        let name = format!("{number:016x}");
        FenceEntry { name, confirmed_count: 0, sent_count: 0, has_lost_writes: false }
    }

    /// Returns whether a value of the owner's field has this entry's name and at least `count`.
    ///
    /// A missing field is not current. Another client may only have deleted it, but that looks the same as a
    /// failover that has lost the shard's first takeover, and every acknowledgement since.
    pub(super) fn is_current(&self, value: &[u8], count: u64) -> bool {
        let parts = std::str::from_utf8(value).ok().and_then(|value| value.split_once(':'));
        parts.is_some_and(|(name, stored)| {
            name == self.name && stored.parse().is_ok_and(|stored: u64| stored >= count)
        })
    }
}
