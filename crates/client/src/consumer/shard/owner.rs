//! The name and count that a session stores in its shard's [fence](super::fence).

/// A session's entry in the fence of its shard, as far as Redis has confirmed it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Owner {
    /// Changes when the session starts over.
    pub(super) id: u64,
    /// Zero until the session has taken over the shard.
    pub(super) count: u64,
}

/// How the value in a fence compares to an [`Owner`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    Current,
    /// Another client has deleted the fence, or Redis has lost everything since the first takeover.
    Missing,
    /// It has another owner or a lower count.
    Outdated,
}

impl Owner {
    pub(super) fn new() -> Self {
        Owner { id: rand::random(), count: 0 }
    }

    pub(super) fn name(self) -> String {
        format!("{:016x}", self.id)
    }

    /// Compares the value of the owner's field, which is empty if there is none.
    pub(super) fn compare(self, value: &[u8]) -> Entry {
        if value.is_empty() {
            return Entry::Missing;
        }
        let parts = std::str::from_utf8(value).ok().and_then(|value| value.split_once(':'));
        let is_current = parts.is_some_and(|(name, count)| {
            name == self.name() && count.parse().is_ok_and(|count: u64| count >= self.count)
        });
        if is_current { Entry::Current } else { Entry::Outdated }
    }
}
