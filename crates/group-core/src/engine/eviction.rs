//! Eviction of a member by an operator.

use rsc_protocol::ShardSet;
use rsc_protocol::admin::MemberState;

use super::command::Evicted;
use super::error::CommandError;
use super::txn::GroupTxn;
use super::{holds, membership};
use crate::model::group::{Group, HoldCause};
use crate::model::member::Termination;

impl Evicted {
    /// Returns the result that evicting member `id` from `group` would have.
    ///
    /// # Errors
    /// The member is unknown, or a metadata correction is in progress.
    pub fn preview(group: &Group, id: &str) -> Result<Self, CommandError> {
        let key = &group.key;
        if group.is_correcting() {
            return Err(CommandError::EvictDuringCorrection { group: key.clone(), member_id: id.to_owned() });
        }
        let Some(member) = group.members.get(id) else {
            return Err(CommandError::MemberNotFound { group: key.clone(), member_id: id.to_owned() });
        };
        let others =
            group.members.iter().filter(|(other, member)| *other != id && member.state.is_assignable());
        Ok(Evicted {
            previous_state: member.state,
            state: if member.is_live() { MemberState::Fenced } else { member.state },
            held: if member.is_live() { member.ownership() } else { ShardSet::new() },
            remaining_members: others.count(),
        })
    }
}

/// Fences a member immediately. Does nothing if it is already terminated.
///
/// The member keeps reading until its next heartbeat, so all of its shards are put on hold.
pub(crate) fn evict(txn: &mut GroupTxn<'_>, id: &str) -> Result<Evicted, CommandError> {
    let evicted = Evicted::preview(&txn.group, id)?;
    if !evicted.previous_state.is_live() {
        return Ok(evicted);
    }
    if !mutant!(EvictedNotHeld) {
        holds::set(txn, id, &evicted.held, HoldCause::Evicted, None);
    }
    membership::terminate(txn, id, MemberState::Fenced, Termination::Evicted);
    txn.stats.evictions += 1;
    Ok(evicted)
}
