//! Describes how a scale request affects key order (protocol: "Ordered streams").

use rsc_core::{Group, KeyOrder};
use rsc_protocol::resize::MigrationKind;
use rsc_protocol::shell_quote;

use super::preconditions::is_ordered;

/// A warning names at most this many members of a group.
const MAX_MEMBERS: usize = 10;

/// Returns the kind of a new migration after which the stream's mode is `ordered`.
pub(super) fn kind(groups: &[Group], ordered: bool) -> MigrationKind {
    match (is_ordered(groups), ordered) {
        (false, true) => MigrationKind::OrderingOn,
        (true, false) => MigrationKind::OrderingOff,
        _ => MigrationKind::Resize,
    }
}

/// Lists the ways in which a resize can reorder keys. `groups` are from before it starts.
pub(super) fn warnings(prefix: &str, groups: &[Group], kind: MigrationKind, resizes: bool) -> Vec<String> {
    match kind {
        MigrationKind::OrderingOff => groups.iter().filter_map(abandoned_wait).collect(),
        MigrationKind::OrderingOn => groups.iter().filter_map(unordered_members).collect(),
        _ if !resizes => Vec::new(),
        _ if is_ordered(groups) => groups.iter().filter_map(unordered_members).collect(),
        _ => vec![format!(
            "stream {prefix} is not ordered, so a resize can reorder the messages of a key; to prevent \
             that, run rsc scale {} --ordered true --reason TEXT --wait before resizing",
            shell_quote(prefix)
        )],
    }
}

fn abandoned_wait(group: &Group) -> Option<String> {
    group.ordering.as_ref().is_some_and(KeyOrder::is_waiting).then(|| {
        let name = group.key.consumer_group();
        format!("group {name:?} has not finished the messages from before a resize, and gives up their order")
    })
}

fn unordered_members(group: &Group) -> Option<String> {
    let mut members = group.unordered_members();
    let mut names: Vec<String> = members.by_ref().take(MAX_MEMBERS).map(|id| format!("{id:?}")).collect();
    let unnamed = members.count();
    if unnamed > 0 {
        names.push(format!("and {unnamed} more"));
    }
    (!names.is_empty()).then(|| {
        format!(
            "group {:?} has members whose client does not keep key order across a resize: {}; \
             producers cannot be listed, so check their clients too",
            group.key.consumer_group(),
            names.join(", ")
        )
    })
}
