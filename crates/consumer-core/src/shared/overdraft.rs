//! Limits the dead letters that are stored in a full Redis (protocol: "Retries").

/// This releases the key behind a bad message, but cannot copy a whole backlog.
const MAX_OVERDRAFT_BYTES: u64 = 4 << 20;

/// The dead letters that were stored past `maxmemory` since Redis last had room for one.
///
/// Failures, skipped messages and skipped backlogs each have their own, so that none can block another.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Overdraft {
    bytes: u64,
    /// The memory that the dead letters' server used when it began to reject them.
    baseline: Option<u64>,
}

impl Overdraft {
    /// Lowers the overdraft to what the server has grown by, because retention trims the originals.
    ///
    /// No letter that was charged may still be on its way.
    ///
    /// Only the server can tell. The originals may be on another one, and Redis frees a trimmed message only
    /// together with its neighbours.
    pub(crate) fn observe_memory(&mut self, used: u64) {
        let baseline = *self.baseline.get_or_insert(used);
        self.bytes = self.bytes.min(used.saturating_sub(baseline));
    }

    /// Adds `bytes` unless the limit is reached, and returns whether it did.
    pub(crate) fn try_charge(&mut self, bytes: u64) -> bool {
        let has_room = self.bytes < MAX_OVERDRAFT_BYTES;
        if has_room {
            self.bytes += bytes;
        }
        has_room
    }
}
