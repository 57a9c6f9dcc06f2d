//! The times at which a group changes without any request.

use rsc_protocol::Timestamp;

use super::controls::pause_ends;
use super::group::{Correction, CorrectionInitiator, Group};
use super::member::Member;
use super::member_map::with_targets;
use super::routing::MAX_INDEX_AGE;
use crate::config::{Settings, millis};

impl Group {
    /// Returns the earliest time at which a lease, hold or other timer expires.
    #[must_use]
    pub fn next_deadline(&self, settings: &Settings) -> Option<Timestamp> {
        self.next_deadline_with(self.members.values(), settings)
    }

    fn next_deadline_with<'m>(
        &self,
        members: impl Iterator<Item = &'m Member>,
        settings: &Settings,
    ) -> Option<Timestamp> {
        let settings = &self.settings(settings);
        let retention = millis(settings.stale_member_retention_ms);
        let member_deadlines = members.filter_map(|member| {
            if member.is_live() {
                let lease = member.lease.member_lease_expires_at;
                Some(member.rebalance_deadline_at.map_or(lease, |deadline| deadline.min(lease)))
            } else {
                member.terminated_at.map(|at| at.plus(retention))
            }
        });
        let initiator_deadlines = self
            .correction_initiators
            .iter()
            .filter_map(|initiator| self.initiator_expires_at(initiator, settings));
        member_deadlines
            .chain(initiator_deadlines)
            .chain(self.holds.iter().map(|hold| self.hold_end(hold)))
            .chain(self.warnings.iter().map(|warning| warning.expires_at(settings)))
            .chain(self.grants_from)
            .chain(pause_ends(&self.controls))
            .chain(self.longer_routing_leases_end())
            .chain(self.correction_deadlines(settings))
            .min()
    }

    /// Returns a time before which no deadline needs checking, or `None` if there is no such
    /// guarantee.
    #[must_use]
    pub fn idle_until(&self, settings: &Settings) -> Option<Timestamp> {
        if self.is_correcting() || self.has_excess_terminated_members() {
            return None;
        }
        self.next_deadline(settings)
    }

    /// Updates an earlier [`Group::idle_until`] result by checking only the `changed` members.
    ///
    /// The result may be too early, but never too late. Returns `None` if a full scan is needed.
    #[must_use]
    pub fn idle_until_after<'m>(
        &self,
        until: Timestamp,
        changed: impl Iterator<Item = &'m String>,
        settings: &Settings,
    ) -> Option<Timestamp> {
        if self.is_correcting() {
            return None;
        }
        // A newly terminated member may exceed the limits on terminated members.
        let live = changed.map(|id| self.members.get(id).filter(|member| member.is_live()));
        let next = self.next_deadline_with(live.collect::<Option<Vec<_>>>()?.into_iter(), settings);
        Some(next.map_or(until, |next| next.min(until)))
    }

    /// Returns the end of a correction's grace period, when every lease issued before it has ended.
    pub(crate) fn grace_period_end(&self, correction: &Correction, settings: &Settings) -> Timestamp {
        correction.requested_at.plus(millis(self.longest_lease_ms(settings)))
    }

    /// Returns whether a metadata correction started less than one lease ago.
    #[must_use]
    pub fn in_correction_grace_period(&self, now: Timestamp, settings: &Settings) -> bool {
        self.metadata_correction
            .as_ref()
            .is_some_and(|correction| self.grace_period_end(correction, settings) > now)
    }

    /// Returns when the last routing lease above the current cap expires, if there may be one.
    pub(crate) fn longer_routing_leases_end(&self) -> Option<Timestamp> {
        let cap = self.routing_cap.filter(|cap| cap.cache_ttl_ms < self.max_routing_cache_ttl_ms)?;
        // An instance that has not found a new group yet does not obey its cap.
        let known_from = self.created_at.plus(MAX_INDEX_AGE.as_millis() as i64);
        Some(cap.since.max(known_from).plus(millis(self.max_routing_cache_ttl_ms)))
    }

    /// Returns the deadlines of the active correction: the grace period and the members' timeouts.
    ///
    /// The end of the grace period is omitted once a later write exists; whatever still keeps the
    /// correction open then has its own deadline.
    fn correction_deadlines(&self, settings: &Settings) -> Vec<Timestamp> {
        let Some(correction) = &self.metadata_correction else {
            return Vec::new();
        };
        let grace_period_end = self.grace_period_end(correction, settings);
        let mut deadlines = Vec::new();
        if grace_period_end > self.updated_at {
            deadlines.push(grace_period_end);
        }
        for (_, member) in self.live_members() {
            if !member.has_synchronised(correction) {
                deadlines.push(correction.requested_at.plus(member.timeout_ms()));
            }
        }
        for hold in &self.holds {
            if let Some(member) = self.lease_followed_by(hold) {
                deadlines.push(hold.since.plus(member.timeout_ms()));
            }
        }
        deadlines
    }

    /// Returns when an initiator entry expires, or `None` if it is only removed with its member.
    ///
    /// The accepted incarnation's entry does not expire, or a broken client could start one
    /// correction per retention period.
    pub(crate) fn initiator_expires_at(
        &self,
        initiator: &CorrectionInitiator,
        settings: &Settings,
    ) -> Option<Timestamp> {
        let member = self.members.get(&initiator.member_id);
        let is_accepted = member.is_some_and(|member| member.instance_id == initiator.instance_id);
        (!is_accepted).then(|| initiator.started_at.plus(millis(settings.stale_member_retention_ms)))
    }

    /// Returns whether the next transaction must prune terminated members.
    pub(crate) fn has_excess_terminated_members(&self) -> bool {
        !self.excess_terminated_members().is_empty()
    }

    /// Sets a deadline for each member that must release shards, and clears the others.
    ///
    /// An existing deadline is kept when the target changes. Only a mutant passes `restart`.
    pub(crate) fn update_rebalance_deadlines(&mut self, now: Timestamp, restart: bool) {
        for (_, member, target) in with_targets(self.members.iter_mut(), &self.targets) {
            member.update_rebalance_deadline(target, now, restart);
        }
    }
}
