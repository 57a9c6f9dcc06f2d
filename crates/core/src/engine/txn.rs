//! The working state of one batch of commands.

use std::collections::BTreeSet;

use rsc_protocol::Timestamp;
use rsc_protocol::resharding::MigrationState;
use serde::Serialize;

use crate::model::group::{Group};
use crate::model::member::{Member, Termination};
use crate::model::member_map::{MemberIds, Targets};
use crate::config::{Settings};
use crate::engine::anomalies::{Anomaly, WarningKind};

/// The inputs to a decision other than the group and the commands.
#[derive(Clone, Debug)]
pub struct Context {
    /// Redis `TIME`. Clamped to be no earlier than the group's `updated_at`.
    pub now: Timestamp,
    /// Timing and limits.
    pub settings: Settings,
    /// False during the instance's expiry grace period, which suspends expiry, timeout fencing and
    /// pruning.
    pub may_expire: bool,
    /// False for one lease after a Redis clock jump. Suspends grants, keeps corrections open and
    /// restarts waits for routing leases.
    pub may_grant: bool,
    /// False while replicas lag (`wait-replicas`). Suspends only grants.
    pub replicas_in_sync: bool,
    /// A fresh random token, used if the metadata version changes.
    pub metadata_token: String,
    /// How long this instance has used its current routing lease setting, in milliseconds.
    pub routing_ttl_age_ms: u64,
    /// Skips scans of all members before this time. `None` is always safe.
    ///
    /// Must come from [`Group::idle_until`] on the result of an earlier decision, with only lease
    /// renewals since.
    pub idle_until: Option<Timestamp>,
}

/// An event for the log and the group history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "SCREAMING_SNAKE_CASE", rename_all_fields = "camelCase")]
pub enum Transition {
    /// The group was created.
    GroupCreated {
        /// Its shard count.
        shard_count: u32,
    },
    /// A new member joined.
    MemberJoined {
        /// The member.
        member_id: String,
    },
    /// A terminated member joined again.
    MemberRejoined {
        /// The member.
        member_id: String,
    },
    /// A live incarnation stopped all reading and joined again.
    MemberRestarted {
        /// The member.
        member_id: String,
    },
    /// A new incarnation replaced a live one.
    MemberSuperseded {
        /// The member.
        member_id: String,
        /// The shards on hold.
        held: String,
    },
    /// A member began to leave.
    MemberLeaving {
        /// The member.
        member_id: String,
    },
    /// A member expired, left or was fenced.
    MemberGone {
        /// The member.
        member_id: String,
        /// The cause.
        cause: Termination,
        /// The shards it owned.
        held: String,
    },
    /// The target assignment changed.
    TargetChanged {
        /// The number of reassigned shards.
        moved: usize,
        /// The number of assignable members.
        members: usize,
    },
    /// Shards were granted to a member.
    Granted {
        /// The member.
        member_id: String,
        /// The shards.
        shards: String,
    },
    /// A metadata correction started.
    CorrectionBegun {
        /// The highest version seen from a client or coordinator.
        observed_metadata_version: u64,
        /// Whether this restarted an active correction.
        again: bool,
    },
    /// The metadata correction ended.
    CorrectionEnded {},
    /// Shards claimed by a divergent client were put on hold.
    Held {
        /// The claiming member.
        member_id: String,
        /// The shards.
        shards: String,
    },
    /// A migration step was applied.
    MigrationStep {
        /// The migration.
        resharding_id: String,
        /// The step.
        step: &'static str,
        /// The resulting state.
        state: MigrationState,
        /// The resulting shard count.
        shard_count: u32,
    },
    /// A consumer is repeatedly misbehaving.
    Warning {
        /// The member.
        member_id: String,
        /// The kind of misbehaviour.
        kind: WarningKind,
        /// A description with advice.
        message: String,
    },
    /// An operator restored a backup.
    Restored {},
    /// A rebalance completed.
    GroupStable {},
    /// A member released shards.
    Released {
        /// The member.
        member_id: String,
        /// The shards.
        shards: String,
    },
}

impl Transition {
    /// Returns whether the event gets a history entry even without a new metadata version.
    pub(crate) fn is_milestone(&self) -> bool {
        matches!(
            self,
            Transition::GroupStable {}
                | Transition::CorrectionBegun { again: false, .. }
                | Transition::CorrectionEnded {}
                | Transition::Warning { .. }
        )
    }
}

/// Counters from one decision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DecisionStats {
    /// Requests that revealed lost writes.
    pub evidence_of_loss: u64,
    /// Progress rows dropped as duplicates or for unreported shards.
    pub progress_rows_dropped: u64,
    /// Members fenced by the ownership check.
    pub ownership_violations: u64,
    /// Members fenced by the rebalance timeout.
    pub rebalance_timeouts: u64,
    /// Members that an operator evicted.
    pub evictions: u64,
    /// Members whose lease ran out.
    pub leases_expired: u64,
    /// Incarnations superseded.
    pub superseded: u64,
    /// Shards granted.
    pub grants: u64,
    /// Shards released.
    pub releases: u64,
    /// Corrections started, including restarts.
    pub corrections_started: u64,
    /// Restarts of an active correction.
    pub corrections_restarted: u64,
    /// Holds lifted early.
    pub holds_lifted: u64,
}

/// A group being modified, with tracking of the changes to persist.
pub(crate) struct GroupTxn<'c> {
    pub(crate) group: Group,
    pub(crate) context: &'c Context,
    /// `context.now`, clamped to the group's last write.
    pub(crate) now: Timestamp,
    /// The metadata version before this transaction: the newest a client can have seen.
    pub(crate) stored_version: u64,
    pub(crate) stored_token: String,
    pub(crate) metadata_changed: bool,
    pub(crate) version_bumped: bool,
    pub(crate) membership_changed: bool,
    /// Every command is a heartbeat.
    pub(crate) only_heartbeats: bool,
    /// The former targets of members that rejoin in this transaction.
    pub(crate) returning: Targets,
    pub(crate) touched: MemberIds,
    pub(crate) removed: Vec<String>,
    pub(crate) transitions: Vec<Transition>,
    /// Members that again omitted their grants, after the history already showed this once.
    pub(crate) still_unconfirmed: BTreeSet<String>,
    pub(crate) anomalies: Vec<Anomaly>,
    pub(crate) stats: DecisionStats,
}

impl<'c> GroupTxn<'c> {
    pub(crate) fn new(group: Group, context: &'c Context) -> Self {
        GroupTxn {
            now: context.now.max(group.updated_at),
            stored_version: group.metadata_version,
            stored_token: group.metadata_token.clone(),
            group,
            context,
            metadata_changed: false,
            version_bumped: false,
            membership_changed: false,
            only_heartbeats: false,
            returning: Targets::default(),
            touched: MemberIds::default(),
            removed: Vec::new(),
            transitions: Vec::new(),
            still_unconfirmed: BTreeSet::new(),
            anomalies: Vec::new(),
            stats: DecisionStats::default(),
        }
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
    pub(crate) fn change_shard_set(&mut self) {
        self.change_membership();
    }

    /// Schedules a reassignment and returns the new group epoch.
    pub(crate) fn change_membership(&mut self) -> u64 {
        self.membership_changed = true;
        self.group.group_epoch += 1;
        self.bump_version();
        self.group.group_epoch
    }

    /// Returns whether the caller guarantees valid targets and no passed deadline.
    pub(crate) fn is_idle(&self) -> bool {
        self.context.idle_until.is_some_and(|until| self.now < until)
    }

    /// Returns whether the targets and all members outside `touched` are known to be unchanged.
    pub(crate) fn only_touched_members_changed(&self) -> bool {
        self.is_idle() && self.only_heartbeats && !self.membership_changed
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

    pub(crate) fn is_owned_by_another(&self, id: &str, shard: u32) -> bool {
        self.group.live_members().any(|(other, member)| {
            let owns = if planted!(GrantIgnoresGranted) {
                member.current.contains(shard) || member.revoking.contains_key(&shard)
            } else {
                member.owns(shard)
            };
            owns && other != id
        })
    }

    /// Drops repeated release/grant event pairs, which would otherwise flood the history.
    ///
    /// Returns false if those were the only events.
    pub(crate) fn drop_repeated_regrants(&mut self) -> bool {
        let all = self.transitions.len();
        for id in std::mem::take(&mut self.still_unconfirmed) {
            let shards_of = |select: fn(&Transition) -> Option<(&String, &String)>| {
                let mut found = self.transitions.iter().filter_map(select).filter(|(of, _)| **of == id);
                found.next().map(|(_, shards)| shards.clone())
            };
            let released = shards_of(|one| match one {
                Transition::Released { member_id, shards } => Some((member_id, shards)),
                _ => None,
            });
            let granted = shards_of(|one| match one {
                Transition::Granted { member_id, shards } => Some((member_id, shards)),
                _ => None,
            });
            if released == granted {
                self.transitions.retain(|one| {
                    !matches!(one, Transition::Released { member_id, .. } | Transition::Granted { member_id, .. } if *member_id == id)
                });
            }
        }
        all == self.transitions.len() || !self.transitions.is_empty()
    }

    pub(crate) fn emit(&mut self, transition: Transition) {
        self.transitions.push(transition);
    }
}
