//! An operator ends a membership (protocol 8, `DELETE …/members/{m}`).

use rsc_protocol::ErrorCode;
use rsc_protocol::admin::MemberState;

use crate::group::HoldCause;
use crate::member::{Member, Termination};
use crate::shards::ShardSet;
use crate::turn::GroupTxn;
use crate::{holds, membership};

/// A member before it was evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evicted {
    /// What it was.
    pub previous_state: MemberState,
    /// What it is now: `FENCED`, or what it was where its membership was over already.
    pub state: MemberState,
    /// Every shard it might have been touching; on hold until its lease would have run out.
    pub held: ShardSet,
    /// Live members that its shards can go to. None: nobody reads them until one joins.
    pub remaining_members: usize,
}

/// Fences `id` at once. It may still be reading and learns of it with its next heartbeat only, so **all** it holds goes on
/// hold until its lease would have run out, as for one that is fenced by the rebalance timeout (protocol 4.2).
///
/// A member whose membership is over is left as it is: whoever asks twice gets the same answer.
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
