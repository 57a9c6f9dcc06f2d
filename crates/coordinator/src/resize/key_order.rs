//! Describes how a scale request affects key order (protocol: "Key order").

use rsc_group_core::Group;

/// A warning names at most this many members of a group.
const MAX_MEMBERS: usize = 10;

/// Names the members that can reorder keys in a resize. `groups` are from before it starts.
pub(super) fn warnings(groups: &[Group]) -> Vec<String> {
    groups.iter().filter_map(unordered_members).collect()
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
