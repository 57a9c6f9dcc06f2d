//! Lists the largest streams of a node, and explains why their messages stay in Redis. Performs no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use rsc_protocol::memory::{LargeStream, MemoryHolder};
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::problems::{Action, NextStep};
use rsc_protocol::{format_bytes, pluralize};
use rsc_store::{MemoryUsage, NodeMemory};

use super::decision::{Cause, Holder};
use super::measurement::{Footprint, GroupBacklog, RetentionKind, Size};
use super::problems::next_step;
use super::thresholds::{percent, would_relieve};

/// The streams that are listed for one node.
const MAX_STREAMS: usize = 5;
/// The groups that the explanation of one stream names.
const MAX_NAMED_GROUPS: usize = 3;

/// A group's backlog in all shards of one node.
struct NodeBacklog {
    cause: Cause,
    count: u64,
    /// The start of the key that causes most of it, if one does.
    key: Option<FieldText>,
}

struct Explanation {
    holder: MemoryHolder,
    group: Option<String>,
    key: Option<FieldText>,
    description: String,
    next_step: NextStep,
}

impl Explanation {
    /// Of the result, only `key` has message data.
    fn of_stream(self, prefix: &str, Size { length, bytes }: Size) -> LargeStream {
        let size = bytes.map(|bytes| format!(" ({})", format_bytes(bytes))).unwrap_or_default();
        let count = pluralize(length, "message");
        LargeStream {
            stream_prefix: prefix.to_owned(),
            length,
            memory_bytes: bytes,
            held_by: self.holder,
            consumer_group: self.group,
            key: self.key,
            detail: format!("Stream {prefix:?} has {count}{size} on the node: {}.", self.description),
            next_step: self.next_step,
        }
    }
}

/// Returns the memory outside the streams of a node, if that is known to be most of it.
pub(super) fn other_bytes(memory: &NodeMemory, footprints: &BTreeMap<&str, &Footprint>) -> Option<u64> {
    let MemoryUsage::Limited { used_bytes, .. } = memory.usage else { return None };
    let mut sizes = Vec::new();
    for footprint in footprints.values() {
        sizes.push(shards_size(footprint));
        sizes.extend(footprint.dead_letters.values());
    }
    let in_streams = sum(sizes.into_iter()).bytes?;
    Some(used_bytes.saturating_sub(in_streams)).filter(|other| *other > in_streams)
}

/// Explains the largest of the `footprints` on a node. Each group's dead letters count separately.
pub(super) fn largest_streams(
    memory: &NodeMemory,
    footprints: &BTreeMap<&str, &Footprint>,
) -> Vec<LargeStream> {
    let mut streams = Vec::new();
    for (prefix, footprint) in footprints {
        let size = shards_size(footprint);
        // The advice for a key is to discard its messages, which must be worth the loss.
        let may_name_key = size.bytes.is_none_or(|bytes| would_relieve(memory, bytes));
        let behind = node_backlogs(footprint, may_name_key);
        streams.push(explain_shards(&behind, size.length, footprint.retention).of_stream(prefix, size));
        for (group, size) in &footprint.dead_letters {
            streams.push(explain_dead_letters(group).of_stream(prefix, *size));
        }
    }
    streams.retain(|stream| stream.length > 0);
    if let MemoryUsage::Limited { used_bytes, .. } = memory.usage
        && other_bytes(memory, footprints).is_some()
    {
        // Emptying a stream that rounds to 0% would not help.
        streams.retain(|stream| stream.memory_bytes.is_none_or(|bytes| percent(bytes, used_bytes) > 0));
    }
    streams.sort_by_key(|stream| Reverse((stream.memory_bytes, stream.length)));
    streams.truncate(MAX_STREAMS);
    streams
}

fn shards_size(footprint: &Footprint) -> Size {
    if footprint.shards.is_empty() && !footprint.routed.is_empty() {
        return Size { length: 0, bytes: None };
    }
    sum(footprint.shards.values().map(|usage| usage.size))
}

fn sum(sizes: impl Iterator<Item = Size>) -> Size {
    sizes.fold(Size { length: 0, bytes: Some(0) }, |sum, size| Size {
        length: sum.length.saturating_add(size.length),
        bytes: sum.bytes.zip(size.bytes).map(|(sum, bytes)| sum.saturating_add(bytes)),
    })
}

/// Returns the groups that are behind, largest backlog first.
fn node_backlogs(footprint: &Footprint, may_name_key: bool) -> Vec<NodeBacklog> {
    let mut by_group: BTreeMap<&String, Vec<&GroupBacklog>> = BTreeMap::new();
    for (group, backlog) in footprint.shards.values().flat_map(|usage| &usage.backlogs) {
        by_group.entry(group).or_default().push(backlog);
    }
    let mut behind = Vec::new();
    for (group, backlogs) in by_group {
        let count = backlogs.iter().map(|backlog| backlog.count()).fold(0, u64::saturating_add);
        // A key that comes from a field can be in several shards.
        let mut by_key: HashMap<&FieldText, u64> = HashMap::new();
        for (key, waiting) in backlogs.iter().filter_map(|backlog| backlog.largest_key.as_ref()) {
            let sum = by_key.entry(key).or_default();
            *sum = sum.saturating_add(*waiting);
        }
        let largest = by_key.into_iter().find(|(_, waiting)| *waiting > count / 2);
        let key = largest.filter(|_| may_name_key).map(|(key, _)| key.clone());
        let holder = Holder::of_backlog(backlogs.iter().any(|backlog| backlog.is_managed), key.is_some());
        behind.push(NodeBacklog { cause: Cause { group: group.clone(), holder }, count, key });
    }
    behind.retain(|backlog| backlog.count > 0);
    behind.sort_by_key(|backlog| Reverse(backlog.count));
    behind
}

/// Names the groups that have not acknowledged most of a stream's `length` messages, or else its retention.
fn explain_shards(behind: &[NodeBacklog], length: u64, retention: RetentionKind) -> Explanation {
    let setting = explain_setting(retention);
    let holding: Vec<_> = behind.iter().filter(|backlog| backlog.count >= length / 2).collect();
    let Some((largest, others)) = holding.split_first() else {
        // Default retention leaves little but the backlogs.
        return setting.or_else(|| behind.first().map(explain_backlog)).unwrap_or_else(|| Explanation {
            holder: MemoryHolder::Nothing,
            group: None,
            key: None,
            description: "nothing is known to hold them back".to_owned(),
            next_step: NextStep::new(
                "If the stream does not shrink, check its retention",
                Action::SetRetention,
            ),
        });
    };
    let mut explanation = explain_backlog(largest);
    // If only the first group caught up, these would still keep the messages.
    for other in others.iter().take(MAX_NAMED_GROUPS - 1) {
        explanation.description += &format!(", and {}", explain_backlog(other).description);
    }
    if holding.len() > MAX_NAMED_GROUPS {
        let more = pluralize((holding.len() - MAX_NAMED_GROUPS) as u64, "more group");
        explanation.description += &format!(", as well as {more}");
    }
    if let Some(setting) = setting {
        explanation.description += &format!(", and {}", setting.description);
    }
    explanation
}

fn explain_backlog(NodeBacklog { cause, count, key }: &NodeBacklog) -> Explanation {
    let count = pluralize(*count, "unprocessed message");
    let description = match cause.holder {
        Holder::Unmanaged => format!("group {:?} holds back retention with about {count}", cause.group),
        Holder::Key => format!("group {:?} has about {count}, mostly because of one key", cause.group),
        Holder::Backlog | Holder::DeadLetters => format!("group {:?} has about {count}", cause.group),
    };
    let group = Some(cause.group.clone());
    Explanation {
        holder: MemoryHolder::Backlog,
        group,
        key: key.clone(),
        description,
        next_step: next_step(cause),
    }
}

fn explain_dead_letters(group: &str) -> Explanation {
    Explanation {
        holder: MemoryHolder::DeadLetters,
        group: Some(group.to_owned()),
        key: None,
        description: format!("they are dead letters of group {group:?}"),
        next_step: next_step(&Cause { group: group.to_owned(), holder: Holder::DeadLetters }),
    }
}

/// Returns the setting that keeps acknowledged messages although Redis is short of memory.
fn explain_setting(retention: RetentionKind) -> Option<Explanation> {
    let (holder, description, step) = match retention {
        RetentionKind::Default | RetentionKind::Unknown => return None,
        RetentionKind::Window => (
            MemoryHolder::RetentionWindow,
            "its retention window keeps acknowledged messages",
            "Shorten the stream's retention window",
        ),
        RetentionKind::Off => (
            MemoryHolder::NoRetention,
            "it has no retention, so acknowledged messages stay",
            "Turn the stream's retention on",
        ),
    };
    let next_step = NextStep::new(step, Action::SetRetention);
    Some(Explanation { holder, group: None, key: None, description: description.to_owned(), next_step })
}

#[cfg(test)]
mod tests {
    use super::super::measurement::ShardUsage;
    use super::*;

    #[test]
    fn names_a_key_only_in_a_stream_that_is_worth_discarding() {
        let usage = MemoryUsage::Limited { used_bytes: 950, max_bytes: 1_000 };
        let memory = NodeMemory {
            usage,
            is_full: false,
            rejected_commands: 0,
            evicts_keys: false,
            evicting_policy: None,
            persistence_gap: None,
        };
        for (bytes, is_named) in [(99, false), (100, true)] {
            let largest_key = Some((FieldText(b"acme".to_vec()), 10));
            let backlog = GroupBacklog { unread: 0, pending: 10, largest_key, is_managed: true };
            let backlogs = BTreeMap::from([("billing".to_owned(), backlog)]);
            let shard = ShardUsage { size: Size { length: 10, bytes: Some(bytes) }, backlogs };
            let footprint = Footprint { shards: BTreeMap::from([(0, shard)]), ..Footprint::default() };
            let streams = largest_streams(&memory, &BTreeMap::from([("orders", &footprint)]));
            assert_eq!(streams[0].key.is_some(), is_named, "{bytes} bytes");
        }
    }

    /// Explains 1,000 messages, of which `slow` has not acknowledged `lag`, and `fast` half as many.
    fn explained(lag: u64, retention: RetentionKind) -> Explanation {
        let group = |name: &str, count| {
            let cause = Cause { group: name.to_owned(), holder: Holder::Backlog };
            NodeBacklog { cause, count, key: None }
        };
        let mut behind = vec![group("slow", lag), group("fast", lag / 2)];
        behind.retain(|backlog| backlog.count > 0);
        explain_shards(&behind, 1_000, retention)
    }

    #[test]
    fn names_what_holds_most_of_a_stream() {
        for (lag, retention, holder, group) in [
            (900, RetentionKind::Default, MemoryHolder::Backlog, Some("slow")),
            (900, RetentionKind::Off, MemoryHolder::Backlog, Some("slow")),
            (1, RetentionKind::Default, MemoryHolder::Backlog, Some("slow")),
            (1, RetentionKind::Window, MemoryHolder::RetentionWindow, None),
            (1, RetentionKind::Off, MemoryHolder::NoRetention, None),
            (0, RetentionKind::Default, MemoryHolder::Nothing, None),
        ] {
            let stream = explained(lag, retention);
            assert_eq!((stream.holder, stream.group.as_deref()), (holder, group), "{}", stream.description);
        }
        assert!(explained(900, RetentionKind::Off).description.contains("no retention"));
    }

    #[test]
    fn names_every_group_that_holds_most_of_a_stream() {
        let names_both = |lag| explained(lag, RetentionKind::Default).description.contains("\"fast\"");
        assert_eq!([900, 1_000].map(names_both), [false, true]);
    }
}
