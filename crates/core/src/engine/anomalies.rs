//! Detects consumers that keep violating the protocol (ADR 0030).
//!
//! A single rejected heartbeat is normal, so a decision only returns it as an [`Anomaly`].
//! [`AnomalyTracker`] counts these in memory and promotes persistent ones to a stored [`Warning`],
//! which every instance can report.

use rsc_protocol::{HeartbeatRequest, Timestamp};
use serde::{Deserialize, Serialize};

use crate::model::group::{Group, Hold, HoldCause};
use crate::engine::{ownership};
use crate::config::{Settings, millis};
use crate::model::shard_set::{ShardSet};
use crate::engine::txn::{GroupTxn, Transition};

/// Limits stored warnings, since clients can send arbitrary member ids.
pub const MAX_WARNINGS_PER_KIND: usize = 6;
/// Limits the shards per warning, since every metadata write includes them.
const MAX_WARNING_SHARDS: usize = 64;
/// The maximum number of sources an [`AnomalyTracker`] tracks.
const MAX_TRACKED: usize = 256;
/// The maximum number of conflicting readers named in a message.
const MAX_LISTED_READERS: usize = 4;

/// A kind of consumer misbehaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum WarningKind {
    /// Keeps reporting shards with its old epoch after being fenced or removed.
    Zombie,
    /// Is repeatedly fenced for reporting shards it does not own.
    FencedAgain,
    /// Several processes share a member id and supersede each other.
    DuplicateId,
    /// Keeps reporting shards with epoch 0, where reports are ignored.
    KeepsJoining,
    /// Repeatedly exceeds the rebalance timeout.
    NeverDrains,
}

/// Repeated misbehaviour by one consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Warning {
    /// The kind of misbehaviour.
    pub kind: WarningKind,
    /// The most recent member id.
    pub member_id: String,
    /// Whether the consumer also used other member ids.
    #[serde(default)]
    pub has_other_ids: bool,
    /// The most recent incarnation, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// The reported shards that are in the read set, possibly truncated.
    pub shards: ShardSet,
    /// The number of shards omitted from `shards`.
    #[serde(default)]
    pub more_shards: usize,
    /// The first occurrence.
    pub since: Timestamp,
    /// The last stored occurrence.
    pub last: Timestamp,
    /// A lower bound on the number of occurrences.
    pub times: u64,
}

/// One occurrence of misbehaviour.
#[derive(Clone, Debug)]
pub struct Anomaly {
    occurrence: Warning,
    /// A zombie's epoch. A client that rejoins properly has a different one each time.
    epoch: Option<i64>,
}

impl Warning {
    /// Milliseconds until the warning expires; long enough for a rejoin and another fence.
    fn lifetime(&self, settings: &Settings) -> i64 {
        let lease = settings.member_lease_ttl_ms.max(settings.heartbeat_interval_ms.saturating_mul(4));
        millis(match self.kind {
            WarningKind::NeverDrains => lease.saturating_mul(2).saturating_add(settings.rebalance_timeout_ms),
            _ => lease,
        })
    }

    pub(crate) fn expires_at(&self, settings: &Settings) -> Timestamp {
        self.last.plus(self.lifetime(settings))
    }

    /// Returns whether this misbehaviour keeps recreating `hold`, so that waiting will not help.
    #[must_use]
    pub fn renews(&self, hold: &Hold) -> bool {
        let same_member = hold.member_id == self.member_id;
        match self.kind {
            WarningKind::FencedAgain => {
                same_member || (self.has_other_ids && hold.cause == HoldCause::OwnershipViolation)
            }
            WarningKind::DuplicateId | WarningKind::KeepsJoining => same_member,
            WarningKind::Zombie | WarningKind::NeverDrains => false,
        }
    }

    fn same_source(&self, other: &Warning) -> bool {
        // Recognise a client that changes its member id by its instance id or its shards.
        let is_renamed = || {
            (self.instance_id.is_some()
                && self.instance_id == other.instance_id
                && self.shards.iter().any(|it| other.shards.contains(it)))
                || (!self.shards.is_empty() && self.shards == other.shards)
        };
        self.kind == other.kind
            && (self.member_id == other.member_id || (self.kind == WarningKind::FencedAgain && is_renamed()))
    }

    fn fits_in(&self, stored: &[Warning]) -> bool {
        stored.iter().filter(|other| other.kind == self.kind).count() < MAX_WARNINGS_PER_KIND
    }

    /// Returns whether the accumulated occurrences should be stored now.
    fn is_due(&self, group: &Group, settings: &Settings) -> bool {
        if let Some(stored) = group.warnings.iter().find(|stored| stored.same_source(self)) {
            // Limit updates to four writes per lifetime.
            return self.last.since(stored.last) >= self.lifetime(settings) / 4;
        }
        // A lost response or a single restart can explain fewer occurrences.
        let persists =
            self.times >= 3 && self.last.since(self.since) >= millis(settings.heartbeat_interval_ms);
        self.fits_in(&group.warnings)
            && match self.kind {
                WarningKind::FencedAgain | WarningKind::NeverDrains => {
                    self.times >= 2 + u64::from(self.has_other_ids)
                }
                // A client whose responses are lost may legitimately read until its holds expire.
                WarningKind::Zombie => {
                    persists && !group.holds.iter().any(|hold| hold.member_id == self.member_id)
                }
                WarningKind::DuplicateId | WarningKind::KeepsJoining => persists,
            }
    }

    fn merge(&mut self, later: Warning) {
        let times = self.times.saturating_add(later.times);
        let has_other_ids = self.has_other_ids || later.has_other_ids || self.member_id != later.member_id;
        *self = Warning {
            since: self.since.min(later.since),
            last: self.last.max(later.last),
            times,
            has_other_ids,
            ..later
        };
    }

    /// Describes the misbehaviour, its effect on `group`, and how to stop it.
    #[must_use]
    pub fn message(&self, group: &Group) -> String {
        let Warning { member_id: id, since, last, times, .. } = self;
        let instance =
            self.instance_id.as_ref().map(|it| format!(" (instance id {it:?})")).unwrap_or_default();
        let hint = format!("Waiting or evicting will not help: stop its process{instance}");
        let shards = match self.more_shards {
            _ if self.shards.is_empty() => "nonexistent shards".to_owned(),
            0 => self.shards.describe(),
            more => format!("{}, and {more} more", self.shards.describe()),
        };
        let other_ids = if self.has_other_ids { ", under this id and others" } else { "" };
        match self.kind {
            WarningKind::KeepsJoining => format!(
                "member {id:?} joins with every heartbeat (memberEpoch 0) instead of sending its assigned epoch, so its reports are ignored ({times} times from {since} to {last}). It reports reading {shards}{}. {hint} and fix the client",
                self.other_readers(group)
            ),
            WarningKind::NeverDrains => format!(
                "member {id:?} was fenced {times} times from {since} to {last} for not releasing shards in time, and may block rebalancing again after each rejoin. Check for hung handlers or stop its process{instance}"
            ),
            WarningKind::Zombie => format!(
                "a process of {id:?} is no longer a member but has not stopped: it was rejected {times} times from {since} to {last} and still reports reading {shards}{}. {hint}",
                self.other_readers(group)
            ),
            WarningKind::FencedAgain => format!(
                "member {id:?} was fenced {times} times since {since}{other_ids}, last at {last}, for reporting shards it does not own. It may be reading {shards}{}. {hint}. Other members take over when its lease expires",
                self.other_readers(group)
            ),
            WarningKind::DuplicateId => format!(
                "member id {id:?} is used by more than one process, or its process is in a crash loop: {times} joins from {since} to {last} conflicted with another process{instance}. Each takeover puts its shards on hold for up to one lease. Waiting or evicting will not help: give each process a unique member id, or fix the crash"
            ),
        }
    }

    fn other_readers(&self, group: &Group) -> String {
        // A live member with the zombie's id is a different process.
        let others =
            group.live_members().filter(|(id, _)| self.kind == WarningKind::Zombie || **id != self.member_id);
        let mut shared = others.filter_map(|(id, member)| {
            let shards: ShardSet =
                member.iter_ownership().filter(|shard| self.shards.contains(*shard)).collect();
            (!shards.is_empty()).then(|| format!("{} granted to {id:?}", shards.describe_with_verb()))
        });
        let named: Vec<String> = shared.by_ref().take(MAX_LISTED_READERS).collect();
        if named.is_empty() {
            return String::new();
        }
        let more = if shared.next().is_some() { ", and more to others" } else { "" };
        format!("; {}{more}, so two consumers may be reading", named.join(", "))
    }
}

/// Counts recent anomalies of one group and decides when to store a warning.
#[derive(Debug, Default)]
pub struct AnomalyTracker {
    /// Zombie epoch and accumulated warning, oldest first. `times` counts unreported occurrences.
    seen: Vec<(Option<i64>, Warning)>,
    due: Vec<Warning>,
}

impl AnomalyTracker {
    /// Counts the anomalies of the decision that produced `group`.
    pub fn observe(&mut self, anomalies: Vec<Anomaly>, group: &Group, settings: &Settings) {
        let Some(now) = anomalies.first().map(|anomaly| anomaly.occurrence.last) else { return };
        self.seen.retain(|(_, seen)| seen.expires_at(settings) > now);
        for Anomaly { occurrence, epoch } in anomalies {
            let existing = self
                .seen
                .iter()
                .position(|(_, seen)| seen.same_source(&occurrence))
                .map(|at| self.seen.remove(at));
            let mut seen = match existing {
                Some((of, mut seen)) if of == epoch => {
                    seen.merge(occurrence);
                    seen
                }
                _ => occurrence,
            };
            if seen.is_due(group, settings) {
                self.due.push(seen.clone());
                seen.times = 0;
            }
            if self.seen.len() >= MAX_TRACKED {
                // Evict zombies first: any sender can create those entries without joining.
                self.seen
                    .remove(self.seen.iter().position(|(_, it)| it.kind == WarningKind::Zombie).unwrap_or(0));
            }
            self.seen.push((epoch, seen));
        }
    }

    /// Takes the warnings to submit as [`crate::Command::Warn`]. If that fails, later anomalies
    /// retry it.
    pub fn take_due(&mut self) -> Option<Vec<Warning>> {
        (!self.due.is_empty()).then(|| std::mem::take(&mut self.due))
    }
}

/// Describes the stored warnings, and members that have ignored their grants for a full lease.
pub(crate) fn messages(group: &Group) -> Vec<String> {
    let idle = group.live_members().filter_map(|(id, member)| {
        let since = member.unconfirmed?.since;
        let is_idle = member.lease.last_heartbeat_at.since(since) >= millis(member.lease.member_lease_ttl_ms);
        (is_idle && group.warnings.iter().all(|warning| warning.member_id != *id)).then(|| {
            format!("member {id:?} sends heartbeats but has not read its granted shards since {since}: check that consumer")
        })
    });
    group
        .warnings
        .iter()
        .map(|warning| warning.message(group))
        .chain(idle.take(MAX_WARNINGS_PER_KIND))
        .collect()
}

/// Reports an anomaly caused by `request`.
pub(crate) fn report(txn: &mut GroupTxn<'_>, kind: WarningKind, request: &HeartbeatRequest) {
    let read_set = txn.group.read_set();
    let shards: ShardSet =
        ownership::claims(request).iter().filter(|shard| read_set.contains(*shard)).collect();
    let epoch = (kind == WarningKind::Zombie).then_some(request.member_epoch);
    if shards.is_empty() && matches!(kind, WarningKind::Zombie | WarningKind::KeepsJoining) {
        return;
    }
    let more_shards = shards.len().saturating_sub(MAX_WARNING_SHARDS);
    let shards = shards.iter().take(MAX_WARNING_SHARDS).collect();
    let occurrence = Warning {
        instance_id: request.instance_id.clone(),
        shards,
        more_shards,
        ..first_occurrence(txn, kind, &request.member_id)
    };
    txn.anomalies.push(Anomaly { occurrence, epoch });
}

pub(crate) fn report_rebalance_timeout(txn: &mut GroupTxn<'_>, id: &str) {
    txn.anomalies
        .push(Anomaly { occurrence: first_occurrence(txn, WarningKind::NeverDrains, id), epoch: None });
}

fn first_occurrence(txn: &GroupTxn<'_>, kind: WarningKind, id: &str) -> Warning {
    Warning {
        kind,
        member_id: id.to_owned(),
        has_other_ids: false,
        instance_id: txn.member(id).and_then(|member| member.instance_id.clone()),
        shards: ShardSet::new(),
        more_shards: 0,
        since: txn.now,
        last: txn.now,
        times: 1,
    }
}

/// Stores warnings and emits an event for each new one. Epochs and the metadata version stay
/// unchanged.
pub(crate) fn record(txn: &mut GroupTxn<'_>, warnings: &[Warning]) {
    for warning in warnings {
        let stored = &mut txn.group.warnings;
        if let Some(existing) = stored.iter_mut().find(|existing| existing.same_source(warning)) {
            existing.merge(warning.clone());
        } else if warning.fits_in(stored) {
            stored.push(warning.clone());
            let (member_id, message) = (warning.member_id.clone(), warning.message(&txn.group));
            txn.emit(Transition::Warning { member_id, kind: warning.kind, message });
        } else {
            continue;
        }
        txn.metadata_changed = true;
    }
}

pub(crate) fn remove_expired(txn: &mut GroupTxn<'_>) {
    let before = txn.group.warnings.len();
    txn.group.warnings.retain(|warning| warning.expires_at(&txn.context.settings) > txn.now);
    txn.metadata_changed |= txn.group.warnings.len() != before;
}

/// Clears the sender's zombie warning, since a join proves that it stopped reading.
pub(crate) fn clear_zombie_warning(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    txn.group.warnings.retain(|it| {
        it.kind != WarningKind::Zombie
            || it.member_id != request.member_id
            || it.instance_id != request.instance_id
    });
}
