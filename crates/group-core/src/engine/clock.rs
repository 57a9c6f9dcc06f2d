//! Moves the stored times back when the Redis clock is far behind them (protocol: "Clocks").
//!
//! The real time since the last write is unknown, so a reset assumes that none has passed. Timers
//! can therefore end late, but never early.

use rsc_protocol::Timestamp;

use super::txn::GroupTxn;
use crate::config::millis;
use crate::model::member::Member;

/// Resets the group's times if its last write is more than half a lease in the future.
///
/// A smaller offset only pauses the timers until Redis time has caught up.
pub(crate) fn reset_if_behind(txn: &mut GroupTxn<'_>) {
    let reset = Reset { now: txn.context.now, last_write: txn.group.updated_at, lease: txn.longest_lease() };
    if reset.last_write.since(reset.now) <= millis(txn.context.settings.member_lease_ttl_ms / 2) {
        return;
    }
    txn.now = reset.now;
    txn.metadata_changed = true;
    let group = &mut txn.group;
    group.clock_resets = group.clock_resets.wrapping_add(1);
    for (id, member) in group.members.iter_mut() {
        reset.member(member);
        txn.touched.insert(id.clone());
    }
    for hold in &mut group.holds {
        reset.past([&mut hold.since]);
        reset.deadline([&mut hold.until], reset.lease);
    }
    reset.deadline(&mut group.grants_from, reset.lease);
    for pause in &mut group.controls.pauses {
        reset.deadline(&mut pause.until, 0);
        reset.past([&mut pause.since]);
    }
    group.correction_penalty_until = None;
    reset.past([&mut group.updated_at]);
    if let Some(correction) = &mut group.metadata_correction {
        reset.past([&mut correction.requested_at, &mut correction.updated_at]);
    }
    reset.past(group.correction_initiators.iter_mut().map(|initiator| &mut initiator.started_at));
    reset.past(group.warnings.iter_mut().flat_map(|warning| [&mut warning.since, &mut warning.last]));
    reset.past(group.longest_lease.iter_mut().map(|longest| &mut longest.since));
    reset.past(group.routing_cap.iter_mut().map(|cap| &mut cap.since));
    // Creation times stay, because they order the groups and migrations of a stream.
    if let Some(migration) = group.active_resharding_id.as_ref().and_then(|id| group.migrations.get_mut(id)) {
        reset.past(migration.activated_at.iter_mut().chain(&mut migration.draining_since));
        txn.bump_version();
    }
}

struct Reset {
    now: Timestamp,
    last_write: Timestamp,
    /// The longest member lease, in milliseconds.
    lease: i64,
}

impl Reset {
    /// Moves times of past events back to the present.
    fn past<'t>(&self, times: impl IntoIterator<Item = &'t mut Timestamp>) {
        times.into_iter().for_each(|time| *time = self.now.min(*time));
    }

    /// Limits deadlines to `timeout` from now, or to their remaining time if that was longer.
    ///
    /// Subtracting the offset instead would expire valid leases if only `last_write` is wrong.
    fn deadline<'t>(&self, deadlines: impl IntoIterator<Item = &'t mut Timestamp>, timeout: i64) {
        for deadline in deadlines {
            let remaining = deadline.since(self.last_write);
            let latest = self.now.plus(timeout.max(remaining));
            *deadline = latest.min(*deadline);
        }
    }

    fn member(&self, member: &mut Member) {
        let rebalance_timeout = member.timeout_ms();
        self.deadline(&mut member.rebalance_deadline_at, rebalance_timeout);
        self.deadline([&mut member.lease.member_lease_expires_at], self.lease);
        self.past([&mut member.lease.last_heartbeat_at]);
        self.past(&mut member.terminated_at);
        self.past(member.superseded.iter_mut().map(|former| &mut former.superseded_at));
        self.past(member.unconfirmed.iter_mut().map(|grants| &mut grants.since));
        // These identify a correction by its start time, which a later one could now repeat.
        member.lease.synchronised_in_correction.take_if(|started_at| *started_at > self.now);
        member.lease.sent_in_correction.take_if(|started_at| *started_at > self.now);
    }
}
