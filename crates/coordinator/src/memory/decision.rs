//! Decides which shards are full, and which warnings are due (protocol: "Full shards"). Performs no I/O.

use std::collections::{BTreeMap, HashSet};

use rsc_protocol::memory::MemoryCondition;
use rsc_protocol::{GroupKey, ShardSet};
use rsc_store::{MemoryUsage, NodeMemory};

use super::Reading;
use super::measurement::{Footprint, Footprints, GroupBacklog, RetentionKind, ShardUsage};
use super::thresholds::{Level, room_bytes, warning_room_bytes, would_relieve};

/// The memory of an entry in the pending lists of a group and its consumer.
const PENDING_ENTRY_BYTES: u64 = 200;
/// Redis frees a stream's messages only in whole blocks, which have up to this size by default.
const BLOCK_BYTES: u64 = 4_096;

/// The result for the routed shards of one stream. Those that it does not list have room.
pub(super) struct Decision {
    pub(super) full: BTreeMap<u32, Overflow>,
    pub(super) nearly_full: BTreeMap<u32, Overflow>,
    pub(super) unmeasured: ShardSet,
}

/// The reason why a shard exceeds the room of a node.
#[derive(Clone)]
pub(super) struct Overflow {
    /// On a cluster, dead letters can be on another node than the shard.
    pub(super) node: String,
    pub(super) cause: Cause,
}

/// The group that keeps the memory in use, and how it does so.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cause {
    pub(super) group: String,
    pub(super) holder: Holder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    Backlog,
    /// A backlog that mostly waits for one key.
    Key,
    /// The backlog of a group that the coordinator does not manage.
    Unmanaged,
    DeadLetters,
}

impl Holder {
    pub(super) fn of_backlog(is_managed: bool, waits_for_one_key: bool) -> Self {
        match (is_managed, waits_for_one_key) {
            (false, _) => Holder::Unmanaged,
            (true, true) => Holder::Key,
            (true, false) => Holder::Backlog,
        }
    }
}

/// Applies the rule twice: with the room for the marks, and with the smaller one for the warning.
pub(super) fn decide(nodes: &Reading, footprints: &Footprints) -> Decision {
    let full = overflows(nodes, footprints, room_bytes);
    let mut nearly_full = overflows(nodes, footprints, warning_room_bytes);
    nearly_full.retain(|shard, _| !full.contains_key(shard));

    let mut unmeasured = ShardSet::new();
    for (node, footprint) in footprints {
        let Some(memory) = nodes.get(node) else { continue };
        // Each shard's result depends on the stream's whole backlog.
        let has_size = |shard| footprint.shards.get(&shard).is_some_and(|usage| usage.size.bytes.is_some());
        let is_incomplete = room_bytes(memory).is_some() && !footprint.routed.iter().all(has_size);
        if memory.usage == MemoryUsage::Hidden || is_incomplete {
            unmeasured.extend(footprint.routed.iter());
        }
        // Dead letters can fill the shards of every node.
        if room_bytes(memory).is_some() && footprint.dead_letters.values().any(|size| size.bytes.is_none()) {
            unmeasured.extend(footprints.values().flat_map(|footprint| footprint.routed.iter()));
        }
    }
    let unmeasured = unmeasured.minus(&full.keys().copied().collect());
    Decision { full, nearly_full, unmeasured }
}

/// Returns the shards of a stream that exceed the room which `room_of` gives each node.
fn overflows(
    nodes: &Reading,
    footprints: &Footprints,
    room_of: fn(&NodeMemory) -> Option<u64>,
) -> BTreeMap<u32, Overflow> {
    let mut overflows = BTreeMap::new();
    for (node, footprint) in footprints {
        let Some(memory) = nodes.get(node) else { continue };
        let Some(room) = room_of(memory) else { continue };
        let overflow = |share: &Share| Overflow { node: node.clone(), cause: share.cause.clone() };

        let backlogs: BTreeMap<u32, Share> =
            footprint.shards.iter().filter_map(|(shard, usage)| Some((*shard, backlog(usage)?))).collect();
        let whole_backlog = backlogs.values().map(|share| share.bytes).fold(0, u64::saturating_add);
        let dead_letters = dead_letters(footprint);
        if let Some(dead_letters) = dead_letters.as_ref().filter(|share| share.bytes > room) {
            // A larger backlog is what has left so little room, and purging would not end the refusals.
            let largest_backlog = backlogs.values().max_by_key(|share| share.bytes);
            let holder =
                largest_backlog.filter(|_| whole_backlog > dead_letters.bytes).unwrap_or(dead_letters);
            // On a cluster, the shards of every node add to the same dead letters.
            let all_shards = footprints.values().flat_map(|footprint| footprint.routed.iter());
            return all_shards.map(|shard| (shard, overflow(holder))).collect();
        }
        let backlog_room = room - dead_letters.as_ref().map_or(0, |share| share.bytes);
        if whole_backlog <= backlog_room && !memory.evicts_keys {
            continue;
        }
        // Refuse only the shards above their fair share, so that keys in the others go on.
        // With 120 MB free and 12 shards, that is a backlog above 10 MB.
        let shard_count = footprint.routed.len().max(1) as u64;
        let fair_share = backlog_room / shard_count;
        for (shard, backlog) in backlogs.iter().filter(|(shard, _)| footprint.routed.contains(**shard)) {
            if backlog.bytes > fair_share {
                // The dead letters are the cause if they take more from each shard than this backlog does.
                let larger = dead_letters.as_ref().filter(|share| share.bytes / shard_count > backlog.bytes);
                overflows.insert(*shard, overflow(larger.unwrap_or(backlog)));
            }
        }
    }
    overflows
}

/// Some of a node's memory.
struct Share {
    bytes: u64,
    cause: Cause,
}

/// Returns the dead letters of all groups, with the group that has most.
fn dead_letters(footprint: &Footprint) -> Option<Share> {
    let (group, _) = footprint.dead_letters.iter().max_by_key(|(_, size)| size.bytes)?;
    let bytes = footprint.dead_letters.values().filter_map(|size| size.bytes).fold(0, u64::saturating_add);
    Some(Share { bytes, cause: Cause { group: group.clone(), holder: Holder::DeadLetters } })
}

/// Returns the memory of a group's `backlog` in a shard, taking all messages to have the same size.
fn backlog_bytes(usage: &ShardUsage, backlog: &GroupBacklog) -> Option<u64> {
    let fraction = backlog.count().min(usage.size.length) as f64 / usage.size.length.max(1) as f64;
    Some((usage.size.bytes? as f64 * fraction) as u64)
}

/// Returns the groups that fill a node: their backlog, once parked, and their dead letters take so much of
/// it that freeing them would help.
pub(super) fn filling_groups(
    memory: &NodeMemory,
    footprints: &BTreeMap<&str, &Footprint>,
) -> HashSet<GroupKey> {
    let mut filling = HashSet::new();
    for (prefix, footprint) in footprints {
        let mut bytes_by_group: BTreeMap<&String, u64> =
            footprint.dead_letters.iter().map(|(group, size)| (group, size.bytes.unwrap_or(0))).collect();
        for usage in footprint.shards.values() {
            for (group, backlog) in &usage.backlogs {
                let message_bytes = backlog_bytes(usage, backlog).unwrap_or(0);
                let entry_bytes = backlog.count().saturating_mul(PENDING_ENTRY_BYTES);
                let sum = bytes_by_group.entry(group).or_default();
                *sum = sum.saturating_add(message_bytes).saturating_add(entry_bytes);
            }
        }
        bytes_by_group.retain(|_, bytes| would_relieve(memory, *bytes));
        filling.extend(bytes_by_group.into_keys().filter_map(|group| GroupKey::new(*prefix, group).ok()));
    }
    filling
}

/// Returns the backlog of a shard's slowest group.
fn backlog(usage: &ShardUsage) -> Option<Share> {
    let (group, slowest) = usage.backlogs.iter().max_by_key(|(_, backlog)| backlog.count())?;
    let bytes = backlog_bytes(usage, slowest)?;
    let waits_for_one_key =
        slowest.largest_key.as_ref().is_some_and(|(_, waiting)| *waiting > slowest.count() / 2);
    let holder = Holder::of_backlog(slowest.is_managed, waits_for_one_key);
    Some(Share { bytes, cause: Cause { group: group.clone(), holder } })
}

/// Returns whether a node is full or filling up, whatever it holds. `has_rejected` says that it has
/// rejected a command lately.
pub(super) fn shortage(memory: &NodeMemory, has_rejected: bool) -> Option<MemoryCondition> {
    match Level::of(memory) {
        Level::Full => Some(MemoryCondition::Full),
        Level::Filling if has_rejected => Some(MemoryCondition::Full),
        Level::Filling => Some(MemoryCondition::Filling),
        Level::Normal | Level::Trim | Level::Warn | Level::Refuse => None,
    }
}

/// Returns the memory that a node would need if consumers parked `unread` messages and retention freed
/// `freeable_bytes`, if that is more than its `maxmemory`. A parked message is pending, which takes memory.
pub(super) fn bytes_if_parked(memory: &NodeMemory, unread: u64, freeable_bytes: u64) -> Option<u64> {
    let MemoryUsage::Limited { used_bytes, max_bytes } = memory.usage else { return None };
    let with_entries = used_bytes.saturating_add(unread.saturating_mul(PENDING_ENTRY_BYTES));
    Some(with_entries.saturating_sub(freeable_bytes)).filter(|needed| unread > 0 && *needed > max_bytes)
}

/// Returns [`bytes_if_parked`] for the `footprints` on a node.
pub(super) fn outgrowing_bytes(memory: &NodeMemory, footprints: &BTreeMap<&str, &Footprint>) -> Option<u64> {
    let mut unread: u64 = 0;
    let mut freeable: u64 = 0;
    for footprint in footprints.values() {
        for usage in footprint.shards.values() {
            let managed = usage.backlogs.values().filter(|backlog| backlog.is_managed);
            unread = managed.map(|backlog| backlog.unread).fold(unread, u64::saturating_add);
            if footprint.retention == RetentionKind::Default {
                freeable = freeable.saturating_add(freeable_bytes(usage));
            }
        }
    }
    bytes_if_parked(memory, unread, freeable)
}

/// Returns the memory that default retention can be relied on to free. It gains nothing from the
/// acknowledged neighbours of a pending message.
fn freeable_bytes(usage: &ShardUsage) -> u64 {
    let shard_bytes = usage.size.bytes.unwrap_or(0);
    let message_bytes = shard_bytes.div_ceil(usage.size.length.max(1));
    let most_unread = usage.backlogs.values().map(|backlog| backlog.unread).max().unwrap_or(0);
    let all_pending = usage.backlogs.values().map(|backlog| backlog.pending).fold(0, u64::saturating_add);
    let unread_bytes = most_unread.saturating_mul(message_bytes);
    let pending_bytes = all_pending.saturating_mul(message_bytes.max(BLOCK_BYTES));
    shard_bytes.saturating_sub(unread_bytes).saturating_sub(pending_bytes)
}

#[cfg(test)]
mod tests {
    use super::super::measurement::Size;
    use super::*;

    /// With this limit, a megabyte is a percent.
    const MAX_MEGABYTES: f64 = 100.0;
    const MESSAGE_BYTES: u64 = 1_000;

    fn bytes(megabytes: f64) -> u64 {
        (megabytes * 1e6) as u64
    }

    fn node(used_percent: u32) -> NodeMemory {
        let usage =
            MemoryUsage::Limited { used_bytes: bytes(used_percent.into()), max_bytes: bytes(MAX_MEGABYTES) };
        NodeMemory {
            usage,
            is_full: false,
            rejected_commands: 0,
            evicts_keys: false,
            evicting_policy: None,
            persistence_gap: None,
        }
    }

    fn evicting_node(used_percent: u32) -> NodeMemory {
        NodeMemory { evicts_keys: true, ..node(used_percent) }
    }

    fn size(megabytes: f64) -> Size {
        Size { length: bytes(megabytes) / MESSAGE_BYTES, bytes: Some(bytes(megabytes)) }
    }

    fn shard(history_megabytes: f64, backlog_megabytes: f64) -> ShardUsage {
        let unread = size(backlog_megabytes).length;
        let backlog = GroupBacklog { unread, is_managed: true, ..GroupBacklog::default() };
        let backlogs = BTreeMap::from([("billing".to_owned(), backlog)]);
        ShardUsage { size: size(history_megabytes + backlog_megabytes), backlogs }
    }

    /// Returns a stream of empty shards.
    fn stream(shard_count: u32) -> Footprint {
        let shards = (0..shard_count).map(|index| (index, shard(0.0, 0.0))).collect();
        Footprint { routed: ShardSet::from(0..shard_count), shards, ..Footprint::default() }
    }

    impl Footprint {
        /// Spreads a backlog evenly over the first `shard_count` shards.
        fn backlog(mut self, megabytes: f64, shard_count: u32) -> Self {
            let each = megabytes / f64::from(shard_count);
            self.shards.extend((0..shard_count).map(|index| (index, shard(0.0, each))));
            self
        }

        fn with_shard(mut self, index: u32, usage: ShardUsage) -> Self {
            self.shards.insert(index, usage);
            self
        }

        fn dead_letters(mut self, megabytes: f64) -> Self {
            self.dead_letters.insert("billing".to_owned(), size(megabytes));
            self
        }
    }

    fn decide_on(memory: NodeMemory, footprint: Footprint) -> Decision {
        decide(&Reading::from([("a".to_owned(), memory)]), &Footprints::from([("a".to_owned(), footprint)]))
    }

    #[derive(Debug, PartialEq)]
    enum Outcome {
        Accepts,
        /// With the number of shards.
        Warns(usize),
        Refuses(usize),
    }

    #[test]
    fn warns_first_and_refuses_only_a_stream_that_exceeds_the_room() {
        use Outcome::{Accepts, Refuses, Warns};
        for (case, memory, footprint, expected) in [
            ("a new group makes the history a backlog", node(70), stream(12).backlog(68.0, 12), Accepts),
            ("it grows by 4%", node(74), stream(12).backlog(72.0, 12), Accepts),
            ("it grows by 5%", node(75), stream(12).backlog(73.0, 12), Warns(12)),
            ("it grows by 9%", node(79), stream(12).backlog(77.0, 12), Warns(12)),
            ("it grows by 10%", node(80), stream(12).backlog(78.0, 12), Refuses(12)),
            ("a backlog that would fit at 80%", node(75), stream(12).backlog(19.0, 12), Accepts),
            ("one that would not", node(75), stream(12).backlog(21.0, 12), Warns(12)),
            ("a backlog grows beside 70% of other data", node(83), stream(12).backlog(13.0, 12), Warns(12)),
            ("it outgrows the free memory", node(86), stream(12).backlog(16.0, 12), Refuses(12)),
            ("a failing key holds little", node(87), stream(12).backlog(1.5, 1), Accepts),
            ("the key outgrows the free memory", node(87), stream(12).backlog(14.0, 1), Refuses(1)),
            ("a small backlog after a resize from 12 shards", node(85), stream(48).backlog(5.0, 12), Accepts),
            ("64 shards of 300 kB messages keep up", node(85), stream(64).backlog(4.8, 16), Accepts),
            ("history is no backlog", node(89), stream(1).with_shard(0, shard(80.0, 1.0)), Accepts),
            ("a stream keeps up on a full node", node(100), stream(12).backlog(1.9, 12), Accepts),
            ("a removed shard has the backlog", node(85), stream(1).with_shard(1, shard(0.0, 80.0)), Accepts),
            ("dead letters grow", node(76), stream(12).dead_letters(74.0), Warns(12)),
            ("they exceed the room", node(85), stream(12).dead_letters(16.0), Refuses(12)),
            ("they do with a backlog", node(85), stream(12).dead_letters(8.0).backlog(8.0, 1), Refuses(1)),
            ("a backlog beside a full cache", evicting_node(100), stream(12).backlog(60.0, 12), Accepts),
            ("it nears the cache's room", evicting_node(100), stream(12).backlog(72.0, 12), Warns(12)),
            ("a key has over a sixteenth", evicting_node(100), stream(12).backlog(6.5, 1), Refuses(1)),
        ] {
            let Decision { full, nearly_full, unmeasured } = decide_on(memory, footprint);
            let outcome = match (full.len(), nearly_full.len()) {
                (0, 0) => Accepts,
                (0, count) => Warns(count),
                (count, _) => Refuses(count),
            };
            assert_eq!((outcome, unmeasured), (expected, ShardSet::new()), "{case}");
        }
    }

    #[test]
    fn a_shard_without_a_size_leaves_its_siblings_undecided() {
        let mut without_size = shard(0.0, 0.0);
        without_size.size.bytes = None;
        let decision = decide_on(node(85), stream(2).backlog(10.0, 1).with_shard(1, without_size));
        assert!(decision.full.is_empty());
        assert_eq!(decision.unmeasured, ShardSet::from(0..2));
    }

    #[test]
    fn dead_letters_without_a_size_leave_the_shards_undecided_unless_they_are_full() {
        let mut footprint = stream(2).backlog(20.0, 1);
        footprint.dead_letters.insert("billing".to_owned(), Size { length: 0, bytes: None });
        let decision = decide_on(node(85), footprint);
        assert_eq!(Vec::from_iter(decision.full.into_keys()), [0]);
        assert_eq!(decision.unmeasured, ShardSet::from(1..2));
    }

    #[test]
    fn names_what_holds_a_full_shard() {
        for (is_managed, waiting_for_key, expected) in
            [(true, 40_000, Holder::Backlog), (true, 40_001, Holder::Key), (false, 0, Holder::Unmanaged)]
        {
            let mut usage = shard(80.0, 0.0);
            let largest_key = Some((rsc_protocol::monitoring::FieldText(b"acme".to_vec()), waiting_for_key));
            let slowest = GroupBacklog { unread: 30_000, pending: 50_000, largest_key, is_managed };
            usage.backlogs.insert("mail".to_owned(), slowest);
            let decision = decide_on(node(85), stream(12).with_shard(3, usage));
            assert_eq!(decision.full[&3].cause, Cause { group: "mail".to_owned(), holder: expected });
        }
    }

    #[test]
    fn names_the_larger_of_a_backlog_and_dead_letters_that_exceed_the_room() {
        for (backlog_megabytes, expected) in [(12.0, Holder::DeadLetters), (60.0, Holder::Backlog)] {
            let decision = decide_on(node(85), stream(12).dead_letters(16.0).backlog(backlog_megabytes, 12));
            assert_eq!(decision.full[&0].cause.holder, expected);
        }
    }

    #[test]
    fn a_pending_message_keeps_its_neighbours_in_memory() {
        let freeable = |unread, pending| {
            let backlog = GroupBacklog { unread, pending, ..GroupBacklog::default() };
            let size = Size { length: 10_000, bytes: Some(1_000_000) };
            freeable_bytes(&ShardUsage { size, backlogs: BTreeMap::from([("billing".to_owned(), backlog)]) })
        };
        assert_eq!(
            [freeable(0, 0), freeable(100, 0), freeable(0, 100), freeable(0, 250)],
            [1_000_000, 990_000, 590_400, 0]
        );
    }
}
