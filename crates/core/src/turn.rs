//! One turn: what is being changed, what has moved, and what is told about it.

use std::collections::BTreeSet;

use rsc_protocol::Timestamp;
use rsc_protocol::resharding::MigrationState;
use serde::Serialize;

use crate::group::Group;
use crate::member::{Member, Termination};
use crate::members::{MemberIds, Targets};
use crate::settings::Settings;
use crate::warnings::{Anomaly, WarningKind};

/// What a turn knows about the world outside the record.
#[derive(Clone, Debug)]
pub struct Context {
    /// Redis `TIME` as *enter* returned it. A value behind the record's `updatedAt` is clamped to it.
    pub now: Timestamp,
    /// Timing and limits.
    pub settings: Settings,
    /// This instance has been in service for one lease: it may expire, fence for slowness, and prune
    /// (protocol 4.1.1).
    pub may_expire: bool,
    /// Redis time has not jumped within the last lease: new grants may be made (protocol 2).
    pub may_grant: bool,
    /// Nothing but time may be waited for: replicas have what was recorded (protocol 12, `wait-replicas`). Without it
    /// nothing new is handed out, and everything else goes on.
    pub replicas_in_sync: bool,
    /// The `metadataToken` to use if the version moves in this turn: random, drawn for this turn.
    pub metadata_token: String,
    /// How long this instance has used its present routing cache lease, in milliseconds (protocol 7).
    pub routing_ttl_age_ms: u64,
    /// The group is as a decision has left it, or differs from that by leases that were renewed, and this is what [`Group::quiet_until`] said then:
    /// its members need not be looked through before. `None`: look.
    pub idle_until: Option<Timestamp>,
}

/// Something that happened, for the history and the log; never read back as truth.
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
    /// A member that had expired, left or been fenced came back.
    MemberRejoined {
        /// The member.
        member_id: String,
    },
    /// A live member's process started over, having stopped everything.
    MemberRestarted {
        /// The member.
        member_id: String,
    },
    /// Another incarnation took a live member's place; what the former one held is on hold.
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
    /// A member is gone: expired, left, fenced.
    MemberGone {
        /// The member.
        member_id: String,
        /// Why.
        cause: Termination,
        /// The shards it held.
        held: String,
    },
    /// The target was computed anew.
    TargetChanged {
        /// Shards whose owner changed.
        moved: usize,
        /// Members the shards are spread over.
        members: usize,
    },
    /// An `OK` allows a member to read shards.
    Granted {
        /// The member.
        member_id: String,
        /// The shards.
        shards: String,
    },
    /// Redis lost writes: everybody is brought back to what it still has.
    CorrectionBegun {
        /// The highest version that anybody spoke from.
        observed_metadata_version: u64,
        /// One was on already: it begins anew.
        again: bool,
    },
    /// Everybody is on Redis's metadata again.
    CorrectionEnded {},
    /// Shards are on hold for somebody who speaks from a lost future.
    Held {
        /// The party's member id.
        member_id: String,
        /// The shards.
        shards: String,
    },
    /// A step of a migration was recorded (protocol 6).
    MigrationStep {
        /// The migration.
        resharding_id: String,
        /// The step.
        step: &'static str,
        /// Where the migration is with it.
        state: MigrationState,
        /// The count producers route with.
        shard_count: u32,
    },
    /// A consumer does not do as it is told.
    Warning {
        /// The member.
        member_id: String,
        /// What it does.
        kind: WarningKind,
        /// The same for people, with what helps.
        message: String,
    },
    /// An operator put an older record back (protocol 3).
    Restored {},
    /// The group became `STABLE`: a rebalance is over.
    GroupStable {},
    /// A member gave shards back.
    Released {
        /// The member.
        member_id: String,
        /// The shards.
        shards: String,
    },
}

impl Transition {
    /// Whether people are told of it although no version moves: what has begun or ended for the whole group. Once each, with a
    /// commit that writes the record in any case; further signs of one loss are not told one by one.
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

/// What happened in a turn, as numbers for metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DecisionStats {
    /// Requests that showed that Redis lost writes (protocol 5).
    pub evidence_of_loss: u64,
    /// Progress rows of shards that the member did not report (protocol 4.1.9).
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
    /// Shards given back.
    pub releases: u64,
    /// Correction rounds begun or begun anew.
    pub corrections_started: u64,
    /// Those of them that were on already.
    pub corrections_restarted: u64,
    /// Holds lifted before their time.
    pub holds_lifted: u64,
}

/// The state under change and what is known about the change so far.
pub(crate) struct GroupTxn<'c> {
    pub(crate) group: Group,
    pub(crate) context: &'c Context,
    /// `context.now`, never behind the record.
    pub(crate) now: Timestamp,
    /// The version the record had when the turn began: what a client can have seen.
    pub(crate) stored_version: u64,
    pub(crate) stored_token: String,
    pub(crate) metadata_changed: bool,
    pub(crate) version_bumped: bool,
    pub(crate) membership_changed: bool,
    /// Every command is a heartbeat.
    pub(crate) only_heartbeats: bool,
    /// The former targets of members that come back in this turn.
    pub(crate) returning: Targets,
    pub(crate) touched: MemberIds,
    pub(crate) removed: Vec<String>,
    pub(crate) transitions: Vec<Transition>,
    /// Members that have answered again without what they were granted: the history has told it before.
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

    /// Something a client can observe changed: the version moves, once per turn (protocol 1).
    pub(crate) fn bump_version(&mut self) {
        self.metadata_changed = true;
        if !self.version_bumped {
            self.version_bumped = true;
            self.group.metadata_version += 1;
            self.group.metadata_token.clone_from(&self.context.metadata_token);
        }
    }

    /// The shard set changed: as if membership had.
    pub(crate) fn change_shard_set(&mut self) {
        self.change_membership();
    }

    /// Membership changed: a new group epoch, a new version, a target to compute (protocol 1).
    pub(crate) fn change_membership(&mut self) -> u64 {
        self.membership_changed = true;
        self.group.group_epoch += 1;
        self.bump_version();
        self.group.group_epoch
    }

    /// Whether it is known that no member is due and the target is a legal one.
    pub(crate) fn is_idle(&self) -> bool {
        self.context.idle_until.is_some_and(|until| self.now < until)
    }

    /// Whether nothing has changed of targets, and of members but those that are `touched`: the others need not be looked through.
    pub(crate) fn only_touched_members_changed(&self) -> bool {
        self.is_idle() && self.only_heartbeats && !self.membership_changed
    }

    pub(crate) fn member(&self, id: &str) -> Option<&Member> {
        self.group.members.get(id)
    }

    /// A member to change its live part only.
    pub(crate) fn touch(&mut self, id: &str) -> Option<&mut Member> {
        let member = self.group.members.get_mut(id)?;
        if !self.touched.contains(id) {
            self.touched.insert(id.to_owned());
        }
        Some(member)
    }

    /// A member to change what the aggregate says of it.
    pub(crate) fn change(&mut self, id: &str) -> Option<&mut Member> {
        self.metadata_changed = true;
        self.touch(id)
    }

    /// Whether a live member other than `id` holds `shard`.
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

    /// Takes out what the history has told before: that a member has given back, unread, what it is granted again. Whether there is
    /// anything else to tell of this turn.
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
