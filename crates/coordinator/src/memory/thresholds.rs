//! Every percentage of `maxmemory`: trim first, then warn, then refuse (protocol: "Full shards").

use rsc_protocol::streams::DEFAULT_RETENTION_MEMORY_PERCENT;
use rsc_store::{MemoryUsage, NodeMemory};

/// The commands print this figure, which is 70.
const TRIM_PERCENT: u64 = DEFAULT_RETENTION_MEMORY_PERCENT;
/// Trimming goes this far, so that a busy node is not measured again every second.
pub(super) const TRIM_TARGET_PERCENT: u64 = 66;
const WARN_PERCENT: u64 = 75;
/// The rest is for the other streams, and for the pending entries of a backlog whose handlers fail.
pub(super) const REFUSE_PERCENT: u64 = 80;
const FILLING_PERCENT: u64 = 90;
/// This much always counts as free, so that a full node marks no stream that keeps up.
const MIN_ROOM_PERCENT: u64 = 2;
/// A node that evicts keys has little free memory at any time. A stream may use this much of it instead.
const EVICTING_ROOM_PERCENT: u64 = 75;

/// The action that a node's memory use calls for. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Normal,
    /// Default retention gives up acknowledged messages.
    Trim,
    /// The largest backlogs get a warning.
    Warn,
    /// Their shards refuse new messages.
    Refuse,
    /// The node gets a warning, whatever fills it.
    Filling,
    /// Redis itself rejects new messages.
    Full,
}

impl Level {
    pub(super) fn of(memory: &NodeMemory) -> Self {
        match percent_of_limit(memory) {
            _ if memory.is_full => Level::Full,
            Some(FILLING_PERCENT..) => Level::Filling,
            Some(REFUSE_PERCENT..) => Level::Refuse,
            Some(WARN_PERCENT..) => Level::Warn,
            Some(TRIM_PERCENT..) => Level::Trim,
            Some(_) | None => Level::Normal,
        }
    }
}

/// Returns whether default retention gives up messages on a node.
pub(super) fn is_short(memory: &NodeMemory) -> bool {
    Level::of(memory) >= Level::Trim
}

/// Returns the bytes that a stream may hold on a node before it is refused, or `None` if any amount is fine.
pub(super) fn room_bytes(memory: &NodeMemory) -> Option<u64> {
    room_without(memory, 0).filter(|_| Level::of(memory) >= Level::Refuse)
}

/// Like [`room_bytes`], for the warning. It keeps its distance from the refusal on a fuller node too.
pub(super) fn warning_room_bytes(memory: &NodeMemory) -> Option<u64> {
    room_without(memory, REFUSE_PERCENT - WARN_PERCENT).filter(|_| Level::of(memory) >= Level::Warn)
}

fn room_without(memory: &NodeMemory, margin_percent: u64) -> Option<u64> {
    let MemoryUsage::Limited { used_bytes, max_bytes } = memory.usage else { return None };
    let one_percent = max_bytes / 100;
    let room = if memory.evicts_keys {
        one_percent * EVICTING_ROOM_PERCENT
    } else {
        max_bytes.saturating_sub(used_bytes)
    };
    Some(room.saturating_sub(one_percent * margin_percent).max(one_percent * MIN_ROOM_PERCENT))
}

/// Returns whether freeing `bytes` would end the warning about a full node.
pub(super) fn would_relieve(memory: &NodeMemory, bytes: u64) -> bool {
    let MemoryUsage::Limited { max_bytes, .. } = memory.usage else { return false };
    percent(bytes, max_bytes) >= 100 - FILLING_PERCENT
}

/// Returns whether a node that refuses shards has gained 1% of its `maxmemory` since an `earlier` reading.
pub(super) fn is_still_filling(memory: &NodeMemory, earlier: &NodeMemory) -> bool {
    let MemoryUsage::Limited { used_bytes, max_bytes } = memory.usage else { return false };
    let MemoryUsage::Limited { used_bytes: earlier_bytes, .. } = earlier.usage else { return false };
    Level::of(memory) >= Level::Refuse && percent(used_bytes.saturating_sub(earlier_bytes), max_bytes) >= 1
}

/// Returns the share of its `maxmemory` that a node uses, if it has one and says so.
pub(super) fn percent_of_limit(memory: &NodeMemory) -> Option<u64> {
    let MemoryUsage::Limited { used_bytes, max_bytes } = memory.usage else { return None };
    Some(percent(used_bytes, max_bytes))
}

/// Rounds down.
pub(super) fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100) / whole.max(1)
}
