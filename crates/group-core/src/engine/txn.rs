//! The working state of one batch of commands.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use rsc_protocol::{Epoch, FencingToken, MetadataVersion, ShardSet, Timestamp};

use super::command::Context;
use super::event::{DecisionStats, Transition};
use crate::config::{Settings, millis};
use crate::model::group::Group;
use crate::model::member::Member;
use crate::model::member_map::{MemberIds, Targets, with_targets};
use crate::model::size::LiveSize;
use crate::model::warning::Anomaly;

/// A group being modified, with tracking of the changes to persist.
pub(crate) struct GroupTxn<'c> {
    pub(crate) group: Group,
    /// Its settings include the group's own timing, as it was before this transaction.
    pub(crate) context: &'c Context,
    /// The instance's settings.
    pub(crate) defaults: &'c Settings,
    /// `context.now`, clamped to the group's last write.
    pub(crate) now: Timestamp,
    /// The metadata version before this transaction: the newest a client can have seen.
    pub(crate) stored_version: MetadataVersion,
    pub(crate) stored_token: String,
    /// Whether anything other than lease state changed, which requires a new store revision.
    pub(crate) metadata_changed: bool,
    pub(crate) version_bumped: bool,
    pub(crate) membership_changed: bool,
    /// Whether a measurement has found a backlog of an older layout, or progress through one.
    pub(crate) backlog_changed: bool,
    /// The one fencing token that this transaction issues, once it has needed one.
    pub(crate) issued_token: Option<FencingToken>,
    /// Every command is a heartbeat.
    pub(crate) only_heartbeats: bool,
    /// The former targets of members that rejoin in this transaction.
    pub(crate) returning: Targets,
    /// The members whose lease field must be written.
    pub(crate) touched: MemberIds,
    /// The pruned members, whose lease field must be deleted.
    pub(crate) removed: Vec<String>,
    pub(crate) transitions: Vec<Transition>,
    /// Members that again omitted their grants, after the history already showed this once.
    pub(crate) still_unconfirmed: BTreeSet<String>,
    pub(crate) anomalies: Vec<Anomaly>,
    pub(crate) stats: DecisionStats,
    live_size: Option<LiveSize>,
    /// See [`Self::awaits_release`].
    unreleased: OnceCell<ShardSet>,
    /// See [`Self::awaits_hold`].
    on_hold: OnceCell<ShardSet>,
}

impl<'c> GroupTxn<'c> {
    pub(crate) fn new(group: Group, context: &'c Context) -> Self {
        GroupTxn {
            now: context.now.max(group.updated_at),
            stored_version: group.metadata_version,
            stored_token: group.metadata_token.clone(),
            group,
            context,
            defaults: &context.settings,
            metadata_changed: false,
            version_bumped: false,
            membership_changed: false,
            backlog_changed: false,
            issued_token: None,
            only_heartbeats: false,
            returning: Targets::default(),
            touched: MemberIds::default(),
            removed: Vec::new(),
            transitions: Vec::new(),
            still_unconfirmed: BTreeSet::new(),
            anomalies: Vec::new(),
            stats: DecisionStats::default(),
            live_size: None,
            unreleased: OnceCell::new(),
            on_hold: OnceCell::new(),
        }
    }

    /// Returns the size of the live members, which the caller must update when it admits one.
    ///
    /// It is measured once, so members that are terminated later in the batch still count.
    pub(crate) fn live_size(&mut self) -> &mut LiveSize {
        self.live_size.get_or_insert_with(|| self.group.live_size())
    }

    /// Marks a client-visible change. The version increases once per transaction.
    pub(crate) fn bump_version(&mut self) {
        self.metadata_changed = true;
        if !self.version_bumped {
            self.version_bumped = true;
            self.group.metadata_version += 1;
            self.group.metadata_token.clone_from(&self.context.metadata_token);
        }
    }

    /// Marks a change of the read set, which has the same effects as a membership change.
    pub(crate) fn change_read_set(&mut self) {
        self.change_membership();
    }

    /// Schedules a reassignment and returns the new group epoch.
    pub(crate) fn change_membership(&mut self) -> Epoch {
        self.membership_changed = true;
        self.next_epoch()
    }

    /// Returns a new group epoch for a change that leaves the same members, and so the same targets.
    pub(crate) fn next_epoch_with_same_targets(&mut self) -> Epoch {
        if self.group.assignment_epoch < self.group.group_epoch {
            return self.change_membership();
        }
        self.group.assignment_epoch += 1;
        self.next_epoch()
    }

    fn next_epoch(&mut self) -> Epoch {
        self.group.group_epoch += 1;
        self.bump_version();
        self.group.group_epoch
    }

    /// Returns a fencing token above all that earlier transactions issued, for any shard.
    ///
    /// [Fencing tokens](https://martin.kleppmann.com/2016/02/08/how-to-do-distributed-locking.html) are usually
    /// counters. Ours is at least the time in milliseconds, so it increases even if Redis lost earlier tokens.
    pub(crate) fn next_fencing_token(&mut self) -> FencingToken {
        *self.issued_token.get_or_insert_with(|| {
            let now = FencingToken(u64::try_from(self.now.as_millis()).unwrap_or(0));
            let highest = self.group.fencing_tokens.values().max();
            highest.map_or(now, |highest| now.max(*highest + 1))
        })
    }

    /// Raises the fencing token of every shard, because keys are about to continue on other shards.
    pub(crate) fn renew_fencing_tokens(&mut self) {
        self.bump_version();
        let renewed = self.next_fencing_token();
        for token in self.group.fencing_tokens.values_mut() {
            *token = renewed;
        }
    }

    /// Returns whether the caller guarantees valid targets, and that no member is due to expire.
    pub(crate) fn is_idle(&self) -> bool {
        self.context.idle_until.is_some_and(|until| self.now < until || !self.context.may_expire)
    }

    /// Returns whether the targets and all members outside `touched` are known to be unchanged.
    pub(crate) fn only_touched_members_changed(&self) -> bool {
        self.is_idle() && self.only_heartbeats && !self.membership_changed
    }

    /// Returns the longest lease that a client can have, in milliseconds.
    pub(crate) fn longest_lease(&self) -> i64 {
        millis(self.group.longest_lease_ms(&self.context.settings))
    }

    pub(crate) fn member(&self, id: &str) -> Option<&Member> {
        self.group.members.get(id)
    }

    /// Borrows a member to change only its lease state.
    pub(crate) fn touch(&mut self, id: &str) -> Option<&mut Member> {
        let member = self.group.members.get_mut(id)?;
        if !self.touched.contains(id) {
            self.touched.insert(id.to_owned());
        }
        Some(member)
    }

    /// Borrows a member to change any of its fields.
    pub(crate) fn change(&mut self, id: &str) -> Option<&mut Member> {
        self.metadata_changed = true;
        self.touch(id)
    }

    /// Returns whether [`Group::grants_from`] blocks every grant.
    pub(crate) fn is_every_shard_on_hold(&self) -> bool {
        self.group.grants_from.is_some_and(|from| self.now < from)
    }

    pub(crate) fn is_owned_by_another(&self, id: &str, shard: u32) -> bool {
        self.group.live_members().any(|(other, member)| blocks_grant(member, shard) && other != id)
    }

    /// Returns whether a member owns `shard` although it is not in that member's target.
    ///
    /// The members are scanned only once, so call this only while building responses. By then the
    /// targets are final, and a member gains no shard outside its target.
    pub(crate) fn awaits_release(&self, shard: u32) -> bool {
        let scan = || {
            let mut unreleased = Vec::new();
            let members = with_targets(self.group.live_members(), &self.group.targets);
            for (_, member, target) in
                members.filter(|(_, member, target)| member.owns_beyond_target(*target))
            {
                let is_in_target = |shard: u32| target.is_some_and(|target| target.contains(shard));
                let beyond_target = member.iter_ownership().filter(|shard| !is_in_target(*shard));
                unreleased.extend(beyond_target.filter(|shard| blocks_grant(member, *shard)));
            }
            ShardSet::from_iter(unreleased)
        };
        self.unreleased.get_or_init(scan).contains(shard)
    }

    /// Like [`Group::is_on_hold`], but scans the holds only once. Building a response adds none.
    pub(crate) fn awaits_hold(&self, shard: u32) -> bool {
        let scan = || {
            let active = self.group.holds.iter().filter(|hold| self.group.is_hold_active(hold, self.now));
            active.map(|hold| hold.shard_index).collect()
        };
        self.on_hold.get_or_init(scan).contains(shard)
    }

    /// Drops repeated release/grant event pairs, which would otherwise flood the history.
    ///
    /// Returns false if those were the only events.
    pub(crate) fn drop_repeated_regrants(&mut self) -> bool {
        let all = self.transitions.len();
        for id in std::mem::take(&mut self.still_unconfirmed) {
            let released = self.transitions.iter().find_map(|event| match event {
                Transition::Released { member_id, shards } if *member_id == id => Some(shards),
                _ => None,
            });
            let granted = self.transitions.iter().find_map(|event| match event {
                Transition::Granted { member_id, shards } if *member_id == id => Some(shards),
                _ => None,
            });
            if released == granted {
                self.transitions.retain(|event| match event {
                    Transition::Released { member_id, .. } | Transition::Granted { member_id, .. } => {
                        *member_id != id
                    }
                    _ => true,
                });
            }
        }
        all == self.transitions.len() || !self.transitions.is_empty()
    }

    pub(crate) fn emit(&mut self, transition: Transition) {
        self.transitions.push(transition);
    }
}

/// Returns whether `member` keeps `shard` from being granted to another.
fn blocks_grant(member: &Member, shard: u32) -> bool {
    if mutant!(GrantIgnoresGranted) {
        member.current.contains(shard) || member.revoking.contains_key(&shard)
    } else {
        member.owns(shard)
    }
}
