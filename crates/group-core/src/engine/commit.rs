//! Converts a finished transaction into the write that persists it.

use rsc_protocol::HeartbeatResponse;
use rsc_protocol::admin::GroupState;

use super::command::{Decision, Reply};
use super::event::{Transition, history_entry, is_milestone};
use super::txn::GroupTxn;
use super::{correction, reconcile};
use crate::codec::delta::Modified;
use crate::codec::routing::encode_routing;
use crate::codec::types::Loaded;
use crate::codec::write::{Write, WriteKind};
use crate::codec::{changelog, delta};
use crate::model::group::Group;

/// Updates derived state and builds the decision.
pub(crate) fn finish(
    mut txn: GroupTxn<'_>,
    before: &Loaded,
    replies: Vec<Reply>,
    long_poll_responses: Vec<HeartbeatResponse>,
) -> Decision {
    // If partial writes were disabled, compact the delta now.
    txn.metadata_changed |= before.delta.is_some() && txn.context.settings.partial_writes.from_members == 0;
    // The first write stores an adopted group in full, so that no hash mixes two schemas.
    txn.metadata_changed |= before.is_adopted && !txn.touched.is_empty();
    let changed = txn.metadata_changed || !txn.touched.is_empty();
    if txn.metadata_changed {
        reconcile::update_members(&mut txn);
        correction::update_acknowledged_members(&mut txn);
        let state = txn.group.derived_state();
        if state == GroupState::Stable && txn.group.state != state {
            txn.emit(Transition::GroupStable {});
        }
        txn.group.state = state;
        txn.group.store_revision += 1;
    }
    if changed {
        txn.group.updated_at = txn.now;
        // Store assumed leases, or they would move forward with `updated_at` at every load.
        txn.touched.extend(before.invalid_leases.iter().filter(|id| txn.group.is_live(id)).cloned());
    }
    let has_new_events = txn.drop_repeated_regrants();
    txn.touched.sort_unstable();
    let write = changed.then(|| build_write(&txn, before, has_new_events));
    let GroupTxn { group, transitions, anomalies, stats, .. } = txn;
    Decision { group, write, replies, long_poll_responses, transitions, anomalies, stats }
}

/// Builds the write. `has_new_events` is false if the only events were repeated regrants.
fn build_write(txn: &GroupTxn<'_>, before: &Loaded, has_new_events: bool) -> Write {
    let group = &txn.group;
    let leases =
        txn.touched.iter().filter_map(|id| Some((id.clone(), group.members.get(id)?.lease.to_json()?)));
    let kind = if txn.metadata_changed {
        let modified = Modified {
            group,
            touched: &txn.touched,
            only_touched: txn.only_touched_members_changed(),
            has_new_tokens: txn.issued_token.is_some(),
        };
        delta::encode_change(before, &modified, txn.context.settings.partial_writes)
    } else {
        WriteKind::LeaseOnly
    };
    // The store deletes fields after setting them, so keep the lease of a member that just joined.
    let invalid: &[String] = if txn.metadata_changed { &before.invalid_leases } else { &[] };
    let removed = txn.removed.iter().chain(invalid);
    let removed = removed.filter(|id| !txn.touched.contains(*id));
    // Thousands of held keys can finish one by one, which would push all other entries out of the history.
    let only_changes_held_keys =
        txn.transitions.is_empty() && group.ordering.key_watermark != before.group.ordering.key_watermark;
    let add_history = (txn.version_bumped && has_new_events && !only_changes_held_keys)
        || txn.transitions.iter().any(is_milestone);
    let is_large = |group: &Group| delta::is_large(group, txn.context.settings.partial_writes);
    let needs_routing = txn.metadata_changed || before.unrouted_snapshot_len.is_some();
    let mut write = Write {
        in_changelog: is_large(group),
        leases: leases.collect(),
        removed_leases: removed.cloned().collect(),
        history: add_history.then(|| history_entry(group, &txn.transitions)),
        routing: if needs_routing { encode_routing(group) } else { None },
        ..Write::new(kind, Some(before), group.updated_at)
    };
    if !write.in_changelog && (before.delta.is_some() || is_large(&before.group)) {
        write.obsolete_fields.extend(changelog::changelog_fields());
    }
    write
}
