//! Consumers that do not do as they are told, and that only a person can stop (ADR 0030).
//!
//! A decision names [`Sign`]s and records nothing of them: one refused heartbeat is the ordinary end of a membership. [`Suspicions`] counts
//! them in an actor's memory. What goes on becomes a [`Warning`] in the record, so that every coordinator tells of it. No rule reads one.

use rsc_protocol::{HeartbeatRequest, Timestamp};
use serde::{Deserialize, Serialize};

use crate::group::{Group, Hold, HoldCause};
use crate::ownership;
use crate::settings::{Settings, millis};
use crate::shards::ShardSet;
use crate::turn::{GroupTxn, Transition};

/// Warnings of one kind in one record, at most: names are whatever a sender invents.
pub const MAX_WARNINGS_PER_KIND: usize = 6;
/// Shards that one of them names, at most: each write of the group carries them.
const MAX_WARNING_SHARDS: usize = 64;
/// Parties whose signs are counted, at most.
const MAX_TRACKED: usize = 256;
/// Members that a sentence names as the other readers.
const MAX_LISTED_READERS: usize = 4;

/// What a consumer does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum WarningKind {
    /// It is told that it is fenced or unknown, keeps its epoch, and goes on reporting shards.
    Zombie,
    /// It is fenced, comes back, and reports again what is not its own.
    FencedAgain,
    /// Processes with one member id take each other's place.
    DuplicateId,
    /// It reports shards with epoch 0 each time, where reports do not count.
    KeepsJoining,
    /// It is fenced by the rebalance timeout, comes back, and is fenced so again.
    NeverDrains,
}

/// Something that a consumer has done again and again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Warning {
    /// What.
    pub kind: WarningKind,
    /// Who.
    pub member_id: String,
    /// It has done so under other ids, too.
    #[serde(default)]
    pub has_other_ids: bool,
    /// The process that did it last, if it says which.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// What it reported, of the shards that are read.
    pub shards: ShardSet,
    /// How many more it reported.
    #[serde(default)]
    pub more_shards: usize,
    /// The first time.
    pub since: Timestamp,
    /// The last time that is on record.
    pub last: Timestamp,
    /// How often, at least.
    pub times: u64,
}

/// One heartbeat that is worth a warning if more of its kind follow.
#[derive(Clone, Debug)]
pub struct Anomaly {
    occurrence: Warning,
    /// The one that a zombie keeps; who comes back properly in between has another each time.
    epoch: Option<i64>,
}

impl Warning {
    /// For how long after the last sign it counts as going on, in milliseconds. Coming back and being fenced takes some heartbeats.
    fn lifetime(&self, settings: &Settings) -> i64 {
        let lease = settings.member_lease_ttl_ms.max(settings.heartbeat_interval_ms.saturating_mul(4));
        millis(match self.kind {
            WarningKind::NeverDrains => lease.saturating_mul(2).saturating_add(settings.rebalance_timeout_ms),
            _ => lease,
        })
    }

    /// When it is dropped unless it happens again.
    pub(crate) fn expires_at(&self, settings: &Settings) -> Timestamp {
        self.last.plus(self.lifetime(settings))
    }

    /// Whether such a hold is set anew for as long as this goes on: its end frees nothing.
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
        // Who takes a new id after each fence is known by its process, or by what it does not let go of.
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

    /// Whether these signs are to be recorded now.
    fn is_due(&self, group: &Group, settings: &Settings) -> bool {
        if let Some(stored) = group.warnings.iter().find(|stored| stored.same_source(self)) {
            // However often it happens, it costs a few writes in a lease.
            return self.last.since(stored.last) >= self.lifetime(settings) / 4;
        }
        // Less than that a lost answer, or one restart, explains.
        let persists =
            self.times >= 3 && self.last.since(self.since) >= millis(settings.heartbeat_interval_ms);
        self.fits_in(&group.warnings)
            && match self.kind {
                WarningKind::FencedAgain | WarningKind::NeverDrains => {
                    self.times >= 2 + u64::from(self.has_other_ids)
                }
                // Who hears no answer may read until its lease is over, and so long its shards are held.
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

    /// For people: who does what, what it means for `group`, and what helps.
    #[must_use]
    pub fn message(&self, group: &Group) -> String {
        let Warning { member_id: id, since, last, times, .. } = self;
        let instance =
            self.instance_id.as_ref().map(|it| format!(" (instance id {it:?})")).unwrap_or_default();
        let hint = format!("Neither waiting nor evicting it helps: end its process{instance}");
        let shards = match self.more_shards {
            _ if self.shards.is_empty() => "shards that there are not".to_owned(),
            0 => self.shards.describe(),
            more => format!("{}, and {more} above these", self.shards.describe()),
        };
        let other_ids = if self.has_other_ids { ", under this id and others" } else { "" };
        match self.kind {
            WarningKind::KeepsJoining => format!(
                "member {id:?} joins with every heartbeat (memberEpoch 0), {times} times from {since} to {last}, instead of sending the epoch \
                 that it was given: what it reports does not count. It reports that it reads {shards}{}. {hint}, and mend its client",
                self.other_readers(group)
            ),
            WarningKind::NeverDrains => format!(
                "member {id:?} was fenced {times} times from {since} to {last} because it did not give shards back in time: whenever it comes \
                 back it gets shards again, and the wait may begin anew. Look what its handlers hang in, or end its process{instance}"
            ),
            WarningKind::Zombie => format!(
                "a process of {id:?} is no member any more and does not stop: it was told so {times} times from {since} to {last}, and \
                 still reports that it reads {shards}{}. {hint}",
                self.other_readers(group)
            ),
            WarningKind::FencedAgain => format!(
                "member {id:?} was fenced {times} times since {since}{other_ids}, last at {last}: it comes back each time and reports again that it \
                 reads shards that are not its own. It may be reading {shards}{}. {hint}. If it stops, others read its shards when its \
                 last lease is over",
                self.other_readers(group)
            ),
            WarningKind::DuplicateId => format!(
                "member id {id:?} is used by more than one process, or its process crashes and starts again and again: {times} joins from \
                 {since} to {last} found another process in its place{instance}. Whenever one replaces the other, its shards are on hold \
                 for up to a lease. Neither waiting nor evicting it helps: give each process a member id of its own, or look why it crashes"
            ),
        }
    }

    fn other_readers(&self, group: &Group) -> String {
        // The member of a zombie's name is another process.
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
        format!("; {}{more}: two may be reading there", named.join(", "))
    }
}

/// The signs that one actor has seen lately.
#[derive(Debug, Default)]
pub struct AnomalyTracker {
    /// Oldest first, with a zombie's epoch. `times`: those that have not been handed on.
    seen: Vec<(Option<i64>, Warning)>,
    due: Vec<Warning>,
}

impl AnomalyTracker {
    /// Counts the signs of a decision that has left `group`.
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
                // Strangers can only pass for zombies: they push out nobody else.
                self.seen
                    .remove(self.seen.iter().position(|(_, it)| it.kind == WarningKind::Zombie).unwrap_or(0));
            }
            self.seen.push((epoch, seen));
        }
    }

    /// What is to be recorded by [`crate::Command::Warn`]. If that fails, further signs bring it up again.
    pub fn take_due(&mut self) -> Option<Vec<Warning>> {
        (!self.due.is_empty()).then(|| std::mem::take(&mut self.due))
    }
}

/// Everything about its consumers for which a group needs a person: its warnings, and who has been heard for a lease and does not read.
pub(crate) fn messages(group: &Group) -> Vec<String> {
    let idle = group.live_members().filter_map(|(id, member)| {
        let since = member.unconfirmed?.since;
        let is_idle = member.lease.last_heartbeat_at.since(since) >= millis(member.lease.member_lease_ttl_ms);
        (is_idle && group.warnings.iter().all(|warning| warning.member_id != *id)).then(|| {
            format!("member {id:?} sends heartbeats and does not read what it was granted, since {since}: look at that consumer")
        })
    });
    group
        .warnings
        .iter()
        .map(|warning| warning.message(group))
        .chain(idle.take(MAX_WARNINGS_PER_KIND))
        .collect()
}

/// Notes what `request` is a sign of.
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

/// Notes that a member is fenced by the rebalance timeout.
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

/// Records warnings; the history tells of each when it begins. No epoch and no version moves.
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

/// Drops those of whom there has been no sign for long enough.
pub(crate) fn remove_expired(txn: &mut GroupTxn<'_>) {
    let before = txn.group.warnings.len();
    txn.group.warnings.retain(|warning| warning.expires_at(&txn.context.settings) > txn.now);
    txn.metadata_changed |= txn.group.warnings.len() != before;
}

/// A zombie that joins has stopped (protocol 4.3).
pub(crate) fn clear_zombie_warning(txn: &mut GroupTxn<'_>, request: &HeartbeatRequest) {
    txn.group.warnings.retain(|it| {
        it.kind != WarningKind::Zombie
            || it.member_id != request.member_id
            || it.instance_id != request.instance_id
    });
}
