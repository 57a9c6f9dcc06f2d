//! Tracks the longest member lease among the instances (protocol: "Mixed lease settings").

use super::txn::GroupTxn;
use crate::config::millis;
use crate::model::group::LongestLease;
use crate::model::member::Member;

/// An instance that has run this long may lower the value during its expiry grace period. A wrong
/// value would otherwise suspend expiry for as long as it says.
const MAX_STARTUP_WAIT_MS: u64 = 600_000;

/// Raises the stored value to this instance's lease, or lowers it once no instance needs it.
///
/// An instance with a longer lease raises the value again in its next transaction.
pub(crate) fn update(txn: &mut GroupTxn<'_>, correction_pending: bool) {
    let settings = &txn.context.settings;
    let own = settings.member_lease_ttl_ms;
    let now = txn.now;
    let in_use = |member: &Member| {
        let remaining = member.lease.member_lease_expires_at.since(now);
        member.lease.member_lease_ttl_ms.max(u64::try_from(remaining).unwrap_or(0))
    };
    let Some(stored) = txn.group.longest_lease else {
        // Metadata from another implementation is rewritten early only if its leases differ.
        let ttls = || txn.group.live_members().map(|(_, member)| member.lease.member_lease_ttl_ms);
        if !txn.is_idle() && ttls().any(|ttl| ttl != own) {
            store(txn, ttls().fold(own, u64::max));
        }
        return;
    };
    // After a failure, longer leases may exist that the stored metadata does not show.
    let is_settled = txn.context.may_expire
        || (txn.context.may_grant && txn.context.routing_ttl_age_ms >= MAX_STARTUP_WAIT_MS);
    let is_healthy = is_settled && !txn.group.is_correcting() && !correction_pending;
    let is_unused = || {
        now.since(stored.since) >= millis(settings.stale_member_retention_ms)
            && txn.group.live_members().all(|(_, member)| in_use(member) <= own)
    };
    if own > stored.ttl_ms || (own < stored.ttl_ms && is_healthy && is_unused()) {
        store(txn, own);
    }
}

/// Raises the stored value to at least `ttl_ms`.
pub(crate) fn raise(txn: &mut GroupTxn<'_>, ttl_ms: u64) {
    let own = txn.context.settings.member_lease_ttl_ms;
    if ttl_ms > txn.group.longest_lease.map_or(own, |stored| stored.ttl_ms) {
        store(txn, ttl_ms);
    }
}

/// Adds the value to metadata that lacks it, if that metadata is being rewritten anyway.
pub(crate) fn store_if_absent(txn: &mut GroupTxn<'_>) {
    if txn.metadata_changed && txn.group.longest_lease.is_none() {
        store(txn, txn.context.settings.member_lease_ttl_ms);
    }
}

fn store(txn: &mut GroupTxn<'_>, ttl_ms: u64) {
    txn.group.longest_lease = Some(LongestLease { ttl_ms, since: txn.now });
    txn.metadata_changed = true;
}
