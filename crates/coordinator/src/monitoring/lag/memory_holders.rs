//! Explains why a large stream's messages stay in Redis, with a next step. Performs no I/O.

use std::cmp::Reverse;

use rsc_protocol::lag::Backlog;
use rsc_protocol::memory::{LargeStream, MemoryHolder};
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::problems::{Action, NextStep};
use rsc_protocol::streams::RetentionHolder;
use rsc_protocol::{GroupKey, format_bytes, pluralize};
use rsc_store::StreamSettings;

/// The groups that the explanation of one stream names.
const MAX_NAMED_GROUPS: usize = 3;

/// The size of some of a stream's keys on one node.
pub(super) struct Usage {
    pub(super) stream_prefix: String,
    pub(super) length: u64,
    pub(super) memory_bytes: Option<u64>,
    pub(super) contents: Contents,
}

impl Usage {
    /// Keeps the explanation from blaming a key, and thus from suggesting that its messages be discarded.
    pub(super) fn forget_keys(&mut self) {
        if let Contents::Shards(backlogs) = &mut self.contents {
            for backlog in backlogs {
                backlog.key = None;
            }
        }
    }
}

pub(super) enum Contents {
    /// The shards, with the backlog of each group in them.
    Shards(Vec<GroupBacklog>),
    DeadLetters(GroupKey),
}

/// A group's backlog in the shards of one node.
pub(super) struct GroupBacklog {
    pub(super) group: GroupKey,
    pub(super) backlog: Backlog,
    /// The start of the key that causes most of it, if one does.
    pub(super) key: Option<FieldText>,
}

/// A stream's setting for acknowledged messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetentionKind {
    Default,
    Window,
    Off,
    /// The settings could not be read.
    Unknown,
}

impl RetentionKind {
    pub(super) fn of(settings: Option<&StreamSettings>) -> Self {
        match settings.filter(|settings| settings.retention_window_ms.is_some()) {
            None => RetentionKind::Off,
            Some(settings) if settings.is_default_retention => RetentionKind::Default,
            Some(_) => RetentionKind::Window,
        }
    }
}

struct Cause {
    holder: MemoryHolder,
    group: Option<String>,
    key: Option<FieldText>,
    description: String,
    next_step: NextStep,
}

/// Describes `usage`. `holders` are the groups that hold back the stream's retention.
///
/// Of the result, only `key` has message data.
pub(super) fn explain(usage: &Usage, retention: RetentionKind, holders: &[RetentionHolder]) -> LargeStream {
    let Usage { stream_prefix, length, memory_bytes, contents } = usage;
    let cause = match contents {
        Contents::Shards(backlogs) => shard_cause(usage, backlogs, retention, holders),
        Contents::DeadLetters(key) => Cause {
            holder: MemoryHolder::DeadLetters,
            group: Some(key.consumer_group().to_owned()),
            key: None,
            description: format!("they are dead letters of group {:?}", key.consumer_group()),
            next_step: NextStep::new("Redrive or purge the dead letters", Action::ShowDeadLetters),
        },
    };
    let size = memory_bytes.map(|bytes| format!(" ({})", format_bytes(bytes))).unwrap_or_default();
    let count = pluralize(*length, "message");
    LargeStream {
        stream_prefix: stream_prefix.clone(),
        length: *length,
        memory_bytes: *memory_bytes,
        held_by: cause.holder,
        consumer_group: cause.group,
        key: cause.key,
        detail: format!("Stream {stream_prefix:?} has {count}{size} on the node: {}.", cause.description),
        next_step: cause.next_step,
    }
}

fn shard_cause(
    usage: &Usage,
    backlogs: &[GroupBacklog],
    retention: RetentionKind,
    holders: &[RetentionHolder],
) -> Cause {
    let setting = setting_cause(retention);
    let mut behind: Vec<_> = backlogs.iter().filter(|group| group.backlog.lag > 0).collect();
    behind.sort_by_key(|group| Reverse(group.backlog.lag));
    let holds_most =
        |group: &&GroupBacklog| group.backlog.lag_is_at_least || group.backlog.lag >= usage.length / 2;
    let holding: Vec<_> = behind.iter().copied().filter(holds_most).collect();
    if let Some((largest, others)) = holding.split_first() {
        let mut cause = backlog_cause(largest);
        // If only the first group caught up, these would still keep the messages.
        for other in others.iter().take(MAX_NAMED_GROUPS - 1) {
            cause.description += &format!(", and {}", describe_backlog(other));
        }
        if holding.len() > MAX_NAMED_GROUPS {
            let more = pluralize((holding.len() - MAX_NAMED_GROUPS) as u64, "more group");
            cause.description += &format!(", as well as {more}");
        }
        if let Some(setting) = setting {
            cause.description += &format!(", and {}", setting.description);
        }
        return cause;
    }
    // Only retention sees a seek, or a group that the coordinator does not manage.
    if let Some(RetentionHolder { consumer_group, oldest_id, unmanaged, .. }) = holders.first() {
        let next_step = if *unmanaged {
            let action = Action::RemoveFromRedis { consumer_group: consumer_group.clone() };
            NextStep::new("If nothing reads that group, remove it from Redis", action)
        } else {
            NextStep::new("See why the group does not advance", Action::ShowLag)
        };
        return Cause {
            holder: MemoryHolder::Backlog,
            group: Some(consumer_group.clone()),
            key: None,
            description: format!("group {consumer_group:?} holds back retention at message {oldest_id}"),
            next_step,
        };
    }
    if let Some(setting) = setting {
        return setting;
    }
    // Default retention leaves little but the backlogs.
    match behind.first() {
        Some(largest) => backlog_cause(largest),
        None => Cause {
            holder: MemoryHolder::Nothing,
            group: None,
            key: None,
            description: "nothing is known to hold them back".to_owned(),
            next_step: NextStep::new(
                "If the stream does not shrink, check its retention",
                Action::SetRetention,
            ),
        },
    }
}

fn describe_backlog(GroupBacklog { group, backlog, key }: &GroupBacklog) -> String {
    let cause = if key.is_some() { ", mostly because of one key" } else { "" };
    format!("group {:?} has {}{cause}", group.consumer_group(), backlog.describe())
}

fn backlog_cause(backlog: &GroupBacklog) -> Cause {
    let next_step = match backlog.key {
        Some(_) => {
            NextStep::new("Get the key with most messages moving, or discard its backlog", Action::ShowKeys)
        }
        None => {
            NextStep::new("Let the group catch up, or delete it if it is no longer needed", Action::ShowLag)
        }
    };
    Cause {
        holder: MemoryHolder::Backlog,
        group: Some(backlog.group.consumer_group().to_owned()),
        key: backlog.key.clone(),
        description: describe_backlog(backlog),
        next_step,
    }
}

/// Returns the setting that keeps acknowledged messages although Redis is short of memory.
fn setting_cause(retention: RetentionKind) -> Option<Cause> {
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
    Some(Cause { holder, group: None, key: None, description: description.to_owned(), next_step })
}

#[cfg(test)]
mod tests {
    use rsc_protocol::monitoring::EntryId;

    use rsc_protocol::streams::RetentionHoldReason;

    use super::*;

    /// Explains 1,000 messages, of which `slow` has not acknowledged `lag`, and `fast` half as many.
    fn explained(lag: u64, retention: RetentionKind, holders: &[RetentionHolder]) -> LargeStream {
        let group = |name, lag| {
            let backlog = Backlog { lag, ..Backlog::default() };
            GroupBacklog { group: GroupKey::new("orders", name).unwrap(), backlog, key: None }
        };
        let contents = Contents::Shards(vec![group("slow", lag), group("fast", lag / 2)]);
        let usage = Usage { stream_prefix: "orders".to_owned(), length: 1_000, memory_bytes: None, contents };
        explain(&usage, retention, holders)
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
            let stream = explained(lag, retention, &[]);
            assert_eq!((stream.held_by, stream.consumer_group.as_deref()), (holder, group), "{stream:?}");
        }
        assert!(explained(900, RetentionKind::Off, &[]).detail.contains("no retention"));
    }

    #[test]
    fn names_every_group_that_holds_most_of_a_stream() {
        let names_both = |lag| explained(lag, RetentionKind::Default, &[]).detail.contains("\"fast\"");
        assert_eq!([900, 1_000].map(names_both), [false, true]);
    }

    #[test]
    fn names_an_unmanaged_group_that_holds_memory() {
        let holder = RetentionHolder {
            consumer_group: "legacy".to_owned(),
            reason: RetentionHoldReason::Undelivered,
            oldest_id: EntryId::MIN,
            overdue_ms: 1,
            unmanaged: true,
            seek_to: None,
            shards: Vec::new(),
        };
        assert_eq!(explained(1, RetentionKind::Default, &[holder]).consumer_group.as_deref(), Some("legacy"));
    }
}
