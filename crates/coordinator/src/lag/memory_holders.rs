//! Explains why a large stream's messages stay in Redis, with a hint. Performs no I/O.

use rsc_protocol::lag::Backlog;
use rsc_protocol::memory::{LargeStream, MemoryHolder};
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::streams::RetentionHolder;
use rsc_protocol::{GroupKey, format_bytes, pluralize, shell_quote};
use rsc_store::StreamSettings;

use crate::stream::shell_arguments;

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
    hint: String,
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
            hint: format!("run rsc dlq list {}, then redrive or purge them", shell_arguments(key)),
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
        message: format!("stream {stream_prefix:?} has {count}{size} on the node: {}", cause.description),
        hint: cause.hint,
    }
}

fn shard_cause(
    usage: &Usage,
    backlogs: &[GroupBacklog],
    retention: RetentionKind,
    holders: &[RetentionHolder],
) -> Cause {
    let stream = shell_quote(&usage.stream_prefix);
    let setting = setting_cause(&stream, retention);
    let behind = backlogs.iter().filter(|group| group.backlog.lag > 0);
    let largest = behind.max_by_key(|group| group.backlog.lag);
    if let Some(largest) = largest
        && (largest.backlog.lag_is_at_least || largest.backlog.lag >= usage.length / 2)
    {
        let mut cause = backlog_cause(largest);
        // Catching up would not free the memory.
        if let Some(setting) = setting {
            cause.description += &format!(", and {}", setting.description);
            cause.hint += &format!("; also {}", setting.hint);
        }
        return cause;
    }
    // Only retention sees a seek, or a group that the coordinator does not manage.
    if let Some(RetentionHolder { consumer_group, oldest_id, unmanaged, .. }) = holders.first() {
        let hint = if *unmanaged {
            let group = shell_quote(consumer_group);
            format!("if nothing reads it, run rsc delete {stream} {group} --from-redis --reason TEXT")
        } else {
            format!("run rsc describe {stream} {} to see why", shell_quote(consumer_group))
        };
        return Cause {
            holder: MemoryHolder::Backlog,
            group: Some(consumer_group.clone()),
            key: None,
            description: format!("group {consumer_group:?} holds back retention at message {oldest_id}"),
            hint,
        };
    }
    if let Some(setting) = setting {
        return setting;
    }
    // Default retention leaves little but the backlogs.
    match largest {
        Some(largest) => backlog_cause(largest),
        None => Cause {
            holder: MemoryHolder::Nothing,
            group: None,
            key: None,
            description: "nothing is known to hold them back".to_owned(),
            hint: format!("if the stream does not shrink, run rsc retention {stream}"),
        },
    }
}

fn backlog_cause(GroupBacklog { group, backlog, key }: &GroupBacklog) -> Cause {
    let name = group.consumer_group();
    let names = shell_arguments(group);
    let mut description = format!("group {name:?} has {}", backlog.describe());
    let hint = if key.is_some() {
        description += ", mostly because of one key";
        format!(
            "get that key moving (see rsc pending {names}), or drop its messages with rsc skip {names} \
             --key KEY --backlog --discard --reason TEXT; without --discard they become dead letters, \
             which take as much memory"
        )
    } else {
        format!("let the group catch up (see rsc describe {names}), or delete it if it is no longer needed")
    };
    Cause { holder: MemoryHolder::Backlog, group: Some(name.to_owned()), key: key.clone(), description, hint }
}

/// Returns the setting that keeps acknowledged messages although Redis is short of memory.
fn setting_cause(stream: &str, retention: RetentionKind) -> Option<Cause> {
    let (holder, description, action) = match retention {
        RetentionKind::Default | RetentionKind::Unknown => return None,
        RetentionKind::Window => (
            MemoryHolder::RetentionWindow,
            "its retention window keeps acknowledged messages",
            "shorten the window",
        ),
        RetentionKind::Off => (
            MemoryHolder::NoRetention,
            "it has no retention, so acknowledged messages stay",
            "turn retention on",
        ),
    };
    let hint = format!("{action} with rsc retention {stream} --window DURATION");
    Some(Cause { holder, group: None, key: None, description: description.to_owned(), hint })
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
        assert!(explained(900, RetentionKind::Off, &[]).message.contains("no retention"));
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
