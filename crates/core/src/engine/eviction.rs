//! Eviction of a member by an operator.

use rsc_protocol::ErrorCode;
use rsc_protocol::admin::MemberState;

use crate::model::group::{HoldCause};
use crate::model::member::{Member, Termination};
use crate::model::shard_set::{ShardSet};
use crate::engine::txn::{GroupTxn};
use crate::engine::{holds, membership};

/// The result of evicting a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evicted {
    /// The member's state before the eviction.
    pub previous_state: MemberState,
    /// `FENCED`, or the previous state if the member was already terminated.
    pub state: MemberState,
    /// The shards put on hold until the member's lease would have expired.
    pub held: ShardSet,
    /// The number of members that can take over the shards.
    pub remaining_members: usize,
}

/// Fences a member immediately. Does nothing if it is already terminated.
///
/// The member keeps reading until its next heartbeat, so all of its shards are put on hold.
pub(crate) fn evict(txn: &mut GroupTxn<'_>, id: &str) -> Result<Evicted, (ErrorCode, String)> {
    let key = &txn.group.key;
    if txn.group.metadata_correction.is_some() {
        let message = format!(
            "redis has lost writes of group {key}, its members are being brought back: evict {id} once that is over \
             (GET …/monitoring/groups says so)"
        );
        return Err((ErrorCode::MetadataSyncInProgress, message));
    }
    let Some(member) = txn.member(id) else {
        let message = format!(
            "group {key} has no member {id}: GET …/members lists those it has, and those it had until a while ago"
        );
        return Err((ErrorCode::NotFound, message));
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
    let held = Member::ownership(member);
    if !planted!(EvictedNotHeld) {
        holds::set(txn, id, &held, HoldCause::Evicted, None);
    }
    membership::terminate(txn, id, MemberState::Fenced, Termination::Evicted);
    txn.stats.evictions += 1;
    Ok(Evicted { previous_state, state: MemberState::Fenced, held, remaining_members })
}
