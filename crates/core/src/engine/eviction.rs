//! Eviction of a member by an operator.

use rsc_protocol::ShardSet;
use rsc_protocol::admin::MemberState;

use super::command::Evicted;
use super::error::CommandError;
use super::txn::GroupTxn;
use super::{holds, membership};
use crate::model::group::HoldCause;
use crate::model::member::Termination;

/// Fences a member immediately. Does nothing if it is already terminated.
///
/// The member keeps reading until its next heartbeat, so all of its shards are put on hold.
pub(crate) fn evict(txn: &mut GroupTxn<'_>, id: &str) -> Result<Evicted, CommandError> {
    let key = &txn.group.key;
    if txn.group.is_correcting() {
        return Err(CommandError::EvictDuringCorrection { group: key.clone(), member_id: id.to_owned() });
    }
    let Some(member) = txn.member(id) else {
        return Err(CommandError::MemberNotFound { group: key.clone(), member_id: id.to_owned() });
    };
    let previous_state = member.state;
    let others =
        txn.group.members.iter().filter(|(other, member)| *other != id && member.state.is_assignable());
    let remaining_members = others.count();
    if !member.is_live() {
        return Ok(Evicted {
            previous_state,
            state: previous_state,
            held: ShardSet::new(),
            remaining_members,
        });
    }
    let held = member.ownership();
    if !mutant!(EvictedNotHeld) {
        holds::set(txn, id, &held, HoldCause::Evicted, None);
    }
    membership::terminate(txn, id, MemberState::Fenced, Termination::Evicted);
    txn.stats.evictions += 1;
    Ok(Evicted { previous_state, state: MemberState::Fenced, held, remaining_members })
}
