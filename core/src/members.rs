//! The members of a group: walked in the order of their ids, found by a hash.
//!
//! Each rule looks its member up anew, some twenty times for a heartbeat. In a tree that costs more the larger the group is (ADR 0028).

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Deref;

use foldhash::fast::RandomState;
use indexmap::map::{Iter, IterMut, ValuesMut};
use indexmap::{IndexMap, IndexSet};

use crate::member::Member;
use crate::shards::ShardSet;

/// Member ids in the order in which they were added.
pub(crate) type Ids<T = String> = IndexSet<T, RandomState>;

/// Members by id. Read as a map; changed only in ways that keep the ids ascending, which assignment and partial writes rely on.
#[derive(Clone, Debug, Default, Eq)]
pub struct Members(IndexMap<String, Member, RandomState>);

/// The order counts.
impl PartialEq for Members {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_slice() == other.0.as_slice()
    }
}

impl Members {
    /// Adds a member, or replaces the one of that id, which is returned.
    pub fn insert(&mut self, id: String, member: Member) -> Option<Member> {
        self.0.insert_sorted(id, member).1
    }

    /// Takes a member out.
    pub fn remove(&mut self, id: &str) -> Option<Member> {
        self.0.shift_remove(id)
    }

    /// Adds, replaces and (`None`) takes out many, each id once. One by one, each would move all that come behind it.
    pub(crate) fn apply(&mut self, changes: impl IntoIterator<Item = (String, Option<Member>)>) {
        let mut is_in_order = true;
        for (id, member) in changes {
            is_in_order &= match member {
                Some(member) => self.0.insert(id, member).is_some(),
                None => self.0.swap_remove(&id).is_none(),
            };
        }
        if !is_in_order {
            self.0.sort_by_cached_key(|id, _| id.clone());
        }
    }

    /// Takes many out, in one pass.
    pub fn retain(&mut self, keep: impl FnMut(&String, &mut Member) -> bool) {
        self.0.retain(keep);
    }

    /// One member, to be changed.
    pub fn get_mut(&mut self, id: &str) -> Option<&mut Member> {
        self.0.get_mut(id)
    }

    /// All with their ids, to be changed.
    pub fn iter_mut(&mut self) -> IterMut<'_, String, Member> {
        self.0.iter_mut()
    }

    /// All, to be changed.
    pub fn values_mut(&mut self) -> ValuesMut<'_, String, Member> {
        self.0.values_mut()
    }
}

impl Deref for Members {
    type Target = IndexMap<String, Member, RandomState>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<'m> IntoIterator for &'m Members {
    type Item = (&'m String, &'m Member);
    type IntoIter = Iter<'m, String, Member>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

/// Each of `members`, whose ids ascend, with its target: one walk along both instead of a search for each.
pub(crate) fn with_targets<'g, M>(
    members: impl Iterator<Item = (&'g String, M)>,
    targets: &'g BTreeMap<String, ShardSet>,
) -> impl Iterator<Item = (&'g String, M, Option<&'g ShardSet>)> {
    let mut targets = targets.iter().peekable();
    members.map(move |(id, member)| {
        loop {
            match targets.peek().map(|(of, _)| (*of).cmp(id)) {
                Some(Ordering::Less) => targets.next(),
                Some(Ordering::Equal) => return (id, member, targets.next().map(|(_, target)| target)),
                Some(Ordering::Greater) | None => return (id, member, None),
            };
        }
    })
}
