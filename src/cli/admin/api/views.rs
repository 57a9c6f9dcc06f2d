//! What the coordinator answers, as far as the commands read it. A newer one may say more, and other words.

use std::collections::BTreeMap;

use rsc_core::ShardSet;
use rsc_protocol::{ShardRef, Timestamp};
use serde::Deserialize;

use crate::diagnostics::deadlines::is_idle;

/// `GET …/members`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Members {
    updated_at: Timestamp,
    /// The store's time then; `None`: an older coordinator, which counts leases from the last write.
    #[serde(default)]
    read_at: Option<Timestamp>,
    #[serde(default)]
    pub(crate) expires_nobody_before: Option<Timestamp>,
    /// Why nothing can be recorded of the group.
    #[serde(default)]
    pub(crate) blocked: Option<String>,
    #[serde(default)]
    pub(crate) served_elsewhere: bool,
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
    pub(crate) members: Vec<Member>,
}

impl Members {
    /// Leases are counted from here.
    pub(crate) fn now(&self) -> Timestamp {
        self.read_at.unwrap_or(self.updated_at)
    }
}

/// Below times that say how long something lasts, where it can last longer than usual.
pub(crate) fn out_of_service(until: Option<Timestamp>, is_served_elsewhere: bool) -> Option<String> {
    let reason = match is_served_elsewhere {
        true => {
            "another coordinator served the group and has recorded nothing for a while; if it has ended, the one that answered takes over, and"
        }
        false => {
            "the coordinator that answered has begun to serve the group, or was interrupted, less than a lease ago: it"
        }
    };
    until.map(|until| format!("{reason} expires and fences nobody before {until}"))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Member {
    pub(crate) member_id: String,
    #[serde(default)]
    pub(crate) member_name: Option<String>,
    pub(crate) state: String,
    pub(crate) member_epoch: u64,
    #[serde(default)]
    pub(crate) target_shards: ShardSet,
    #[serde(default)]
    pub(crate) assigned_shards: ShardSet,
    #[serde(default)]
    pub(crate) pending_shards: ShardSet,
    #[serde(default)]
    pub(crate) current_shards: ShardSet,
    #[serde(default)]
    pub(crate) granted_shards: Vec<ShardRef>,
    /// What it was granted and does not report to read.
    #[serde(default)]
    pub(crate) unread_shards: ShardSet,
    #[serde(default)]
    pub(crate) unread_since: Option<Timestamp>,
    #[serde(default)]
    pub(crate) revoking_shards: Vec<Revoking>,
    pub(crate) last_heartbeat_at: Timestamp,
    pub(crate) member_lease_expires_at: Timestamp,
    pub(crate) lease_remaining_ms: i64,
    #[serde(default)]
    pub(crate) rebalance_deadline_at: Option<Timestamp>,
    #[serde(default)]
    pub(crate) rebalance_timeout_ms: Option<i64>,
    #[serde(default)]
    pub(crate) terminated_at: Option<Timestamp>,
    #[serde(default)]
    pub(crate) termination: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Revoking {
    pub(crate) shard_index: u32,
    pub(crate) state: String,
    pub(crate) in_flight: u64,
}

impl Member {
    pub(crate) fn is_live(&self) -> bool {
        matches!(self.state.as_str(), "STARTING" | "ACTIVE" | "LEAVING")
    }

    /// Whether shards can go to it.
    pub(crate) fn is_assignable(&self) -> bool {
        self.is_live() && self.state != "LEAVING"
    }

    /// Since when it sends heartbeats and does not read what it was granted, if it does not just take its time.
    pub(crate) fn idle_since(&self, now: Timestamp) -> Option<Timestamp> {
        let lease = self.member_lease_expires_at.since(self.last_heartbeat_at).max(0);
        let is_silent = now.since(self.last_heartbeat_at) > lease / 2;
        self.unread_since.filter(|since| self.is_live() && !is_silent && is_idle(*since, lease, now))
    }

    /// Every shard that it might be touching.
    pub(crate) fn holding(&self) -> ShardSet {
        let mut holding = self.current_shards.clone();
        holding.extend(self.granted_shards.iter().map(|shard| shard.shard_index));
        holding.extend(self.revoking_shards.iter().map(|revoking| revoking.shard_index));
        holding
    }
}

/// `GET …/assignments`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Assignments {
    pub(crate) state: String,
    pub(crate) group_epoch: u64,
    pub(crate) assignment_epoch: u64,
    pub(crate) shard_count: u32,
    updated_at: Timestamp,
    #[serde(default)]
    read_at: Option<Timestamp>,
    #[serde(default)]
    pub(crate) expires_nobody_before: Option<Timestamp>,
    #[serde(default)]
    pub(crate) blocked: Option<String>,
    #[serde(default)]
    pub(crate) served_elsewhere: bool,
    #[serde(default)]
    target_assignment: BTreeMap<String, ShardSet>,
    #[serde(default)]
    pub(crate) current_assignments: BTreeMap<String, ShardSet>,
    #[serde(default)]
    granted_assignments: BTreeMap<String, ShardSet>,
    #[serde(default)]
    pub(crate) holds: Vec<Hold>,
    #[serde(default)]
    pub(crate) revoke_progress: Vec<Revoke>,
    #[serde(default)]
    pending_shards: Vec<Pending>,
    #[serde(default)]
    unowned_shards: Vec<Unowned>,
    /// `None`: an older coordinator.
    #[serde(default)]
    pub(crate) reasons: Option<Vec<Reason>>,
    #[serde(default)]
    pub(crate) invariant_violations: Vec<Violation>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Hold {
    pub(crate) shard_index: u32,
    pub(crate) member_id: String,
    pub(crate) cause: String,
    pub(crate) until: Timestamp,
    #[serde(default)]
    pub(crate) renewed: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Revoke {
    pub(crate) member_id: String,
    pub(crate) shard_index: u32,
    pub(crate) state: Option<String>,
    pub(crate) in_flight: Option<u64>,
    deadline: Option<Timestamp>,
    /// When others may read; an older coordinator does not say.
    #[serde(default)]
    until: Option<Timestamp>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Pending {
    shard_index: u32,
    waits_for: String,
    #[serde(default)]
    held_by: Option<String>,
    #[serde(default)]
    until: Option<Timestamp>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Unowned {
    shard_index: u32,
    waits_for: String,
    #[serde(default)]
    until: Option<Timestamp>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Reason {
    #[serde(default)]
    pub(crate) reason: String,
    #[serde(default)]
    member_id: Option<String>,
    #[serde(default)]
    pub(crate) shard_indexes: Vec<u32>,
    pub(crate) message: String,
}

impl Reason {
    /// Whether it is about a consumer that does not do as it is told: no wait ends that.
    pub(crate) fn is_warning(&self) -> bool {
        matches!(
            self.reason.as_str(),
            "FENCED_AGAIN" | "ZOMBIE" | "DUPLICATE_ID" | "KEEPS_JOINING" | "NEVER_DRAINS"
        )
    }

    pub(crate) fn is_about(&self, member: &str) -> bool {
        self.member_id.as_deref() == Some(member)
    }
}

impl Assignments {
    /// What is to be said of a member that is fenced again and again: no wait for it ends.
    pub(crate) fn fenced_again(&self, member: &str) -> Option<&str> {
        self.warnings()
            .find(|row| row.reason == "FENCED_AGAIN" && row.is_about(member))
            .map(|row| row.message.as_str())
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = &Reason> {
        self.reasons.iter().flatten().filter(|row| row.is_warning())
    }

    /// Those about one member, to go behind a sentence.
    pub(crate) fn warnings_of(&self, member: &str) -> String {
        self.warnings().filter(|row| row.is_about(member)).map(|row| format!("; {}", row.message)).collect()
    }
}

#[derive(Deserialize)]
pub(crate) struct Violation {
    pub(crate) invariant: String,
    pub(crate) detail: String,
}

/// How it is with one shard.
#[derive(Default)]
pub(crate) struct Shard<'a> {
    pub(crate) target: Option<&'a str>,
    pub(crate) holder: Option<&'a str>,
    /// The holder reports that it reads it.
    pub(crate) is_reported: bool,
    pub(crate) waits_for: Option<&'a str>,
    /// Whom a hold is about.
    pub(crate) held_by: Option<&'a str>,
    pub(crate) until: Option<Timestamp>,
    /// What its holder says about giving it back.
    pub(crate) revoke: Option<&'a Revoke>,
}

impl Shard<'_> {
    /// The states of `GET /monitoring/grafana/assignments`.
    pub(crate) fn state(&self) -> &'static str {
        match (self.target, self.holder) {
            (_, Some(_)) if self.target != self.holder => "DRAINING",
            (_, Some(_)) if self.waits_for.is_some() => "PENDING",
            (_, Some(_)) => "OWNED",
            (_, None) if self.waits_for == Some("HOLD") => "HELD",
            (Some(_), None) => "PENDING",
            (None, None) => "UNOWNED",
        }
    }
}

impl Assignments {
    /// The store's time when this was so, as far as it is known.
    pub(crate) fn now(&self) -> Timestamp {
        self.read_at.unwrap_or(self.updated_at)
    }

    /// Every shard that consumers read, or may be reading.
    pub(crate) fn shards(&self) -> BTreeMap<u32, Shard<'_>> {
        let mut shards: BTreeMap<u32, Shard<'_>> = BTreeMap::new();
        for (member, target) in &self.target_assignment {
            for shard in target.iter() {
                shards.entry(shard).or_default().target = Some(member);
            }
        }
        for (member, granted) in &self.granted_assignments {
            for shard in granted.iter() {
                shards.entry(shard).or_default().holder = Some(member);
            }
        }
        for (member, current) in &self.current_assignments {
            for shard in current.iter() {
                let row = shards.entry(shard).or_default();
                (row.holder, row.is_reported) = (Some(member.as_str()), true);
            }
        }
        for revoke in &self.revoke_progress {
            let row = shards.entry(revoke.shard_index).or_default();
            row.holder = Some(&revoke.member_id);
            row.revoke = Some(revoke);
            row.until = revoke.until.or(revoke.deadline);
        }
        for unowned in &self.unowned_shards {
            let row = shards.entry(unowned.shard_index).or_default();
            (row.waits_for, row.until) = (Some(unowned.waits_for.as_str()), unowned.until);
        }
        for pending in &self.pending_shards {
            let row = shards.entry(pending.shard_index).or_default();
            (row.waits_for, row.until) = (Some(pending.waits_for.as_str()), pending.until);
            row.held_by = pending.held_by.as_deref();
        }
        for hold in &self.holds {
            // A hold may outlast a shard that was removed.
            let Some(row) = shards.get_mut(&hold.shard_index) else { continue };
            if row.holder.is_none() && row.held_by.is_none() {
                row.held_by = Some(&hold.member_id);
            }
        }
        shards
    }

    /// What a member should own.
    pub(crate) fn target(&self, member: &str) -> ShardSet {
        self.target_assignment.get(member).cloned().unwrap_or_default()
    }
}
