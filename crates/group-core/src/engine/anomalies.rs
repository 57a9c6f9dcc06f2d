//! Detects consumers that keep violating the protocol.
//!
//! A single rejected heartbeat is normal, so a decision only returns it as an [`Anomaly`].
//! [`AnomalyTracker`] counts these in memory and promotes persistent ones to a stored [`Warning`],
//! which every instance can report.

use rsc_protocol::{HeartbeatEpoch, HeartbeatRequest, ShardSet};

use super::event::Transition;
use super::ownership;
use super::txn::GroupTxn;
use crate::config::{Settings, millis};
use crate::model::group::Group;
use crate::model::warning::{Anomaly, MAX_WARNINGS_PER_KIND, Warning, WarningKind};

/// Limits the shards per warning, since every metadata write includes them.
const MAX_WARNING_SHARDS: usize = 64;
/// The maximum number of sources an [`AnomalyTracker`] tracks.
const MAX_TRACKED: usize = 256;

impl Warning {
    /// Returns whether both warnings describe the same misbehaviour of the same consumer.
    fn same_source(&self, other: &Warning) -> bool {
        if self.kind != other.kind {
            return false;
        }
        self.member_id == other.member_id || (self.kind == WarningKind::FencedAgain && self.is_renamed(other))
    }

    /// Recognises a client that changes its member id by its instance id or its shards.
    fn is_renamed(&self, other: &Warning) -> bool {
        let same_instance = self.instance_id.is_some() && self.instance_id == other.instance_id;
        let shares_a_shard = self.shards.iter().any(|shard| other.shards.contains(shard));
        shares_a_shard && (same_instance || self.shards == other.shards)
    }

    /// Returns whether `stored` has room for another warning of this kind.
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
                    let required_times = if self.has_other_ids { 3 } else { 2 };
                    self.times >= required_times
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
}

/// Counts recent anomalies of one group and decides when to store a warning.
#[derive(Debug, Default)]
pub struct AnomalyTracker {
    /// Zombie epoch and accumulated warning, oldest first. `times` counts unreported occurrences.
    seen: Vec<(Option<HeartbeatEpoch>, Warning)>,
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
                Some((seen_epoch, mut seen)) if seen_epoch == epoch => {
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
                let oldest_zombie =
                    self.seen.iter().position(|(_, warning)| warning.kind == WarningKind::Zombie);
                self.seen.remove(oldest_zombie.unwrap_or(0));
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

/// Reports an anomaly caused by `request`.
pub(crate) fn report(txn: &mut GroupTxn<'_>, kind: WarningKind, request: &HeartbeatRequest) {
    let read_set = txn.group.read_set();
    let shards: ShardSet =
        ownership::reported_shards(request).iter().filter(|shard| read_set.contains(*shard)).collect();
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
            let member_id = warning.member_id.clone();
            let message = warning.message(&txn.group);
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
    let is_about_sender = |warning: &Warning| {
        warning.member_id == request.member_id && warning.instance_id == request.instance_id
    };
    txn.group.warnings.retain(|warning| warning.kind != WarningKind::Zombie || !is_about_sender(warning));
}
