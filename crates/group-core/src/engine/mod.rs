//! Applies batches of commands to a group (protocol: "Heartbeat processing").
//!
//! Start with [`decide_with_long_polls`] for the order of the phases, and [`heartbeat`] for the
//! checks on one request.
//!
//! The rule modules `membership`, `ownership`, `reconcile`, `correction` and `anomalies` form one
//! layer and call each other.

pub(crate) mod anomalies;
mod clock;
pub(crate) mod command;
mod commit;
pub(crate) mod controls;
mod correction;
pub(crate) mod error;
pub(crate) mod event;
mod eviction;
mod expiry;
mod heartbeat;
mod holds;
pub mod lifecycle;
pub(crate) mod long_poll;
mod longest_lease;
mod membership;
mod migration;
mod ordering;
mod ownership;
pub(crate) mod plan;
mod reconcile;
pub(crate) mod response;
mod txn;
mod will;

use rsc_protocol::{HeartbeatResponse, Status};

use self::command::{Command, Context, Decision, Outcome, Reply};
use self::long_poll::LongPolls;
use self::txn::GroupTxn;
use crate::codec::types::Loaded;
use crate::model::group::Group;
use crate::model::member_map::MemberIds;

/// Applies `commands` in order, updates the target once, and builds replies from the final state.
#[must_use]
pub fn decide(before: &Loaded, commands: &[Command], context: &Context) -> Decision {
    decide_with_long_polls(before, before.group.clone(), commands, &LongPolls::default(), context)
}

/// Like [`decide`], but also completes long polls that are due or whose assignment changed.
///
/// `scratch` must equal `before.group`. Passing it in lets the caller avoid a clone; see
/// [`catch_up`](crate::catch_up).
#[must_use]
pub fn decide_with_long_polls(
    before: &Loaded,
    scratch: Group,
    commands: &[Command],
    long_polls: &LongPolls,
    context: &Context,
) -> Decision {
    let group_context = (!scratch.controls.is_empty())
        .then(|| Context { settings: scratch.settings(&context.settings), ..context.clone() });
    let mut txn = GroupTxn::new(scratch, group_context.as_ref().unwrap_or(context));
    txn.defaults = &context.settings;
    txn.touched.reserve(commands.len());
    txn.only_heartbeats = commands.iter().all(|command| matches!(command, Command::Heartbeat { .. }));
    clock::reset_if_behind(&mut txn);
    let correction_pending = correction::will_start(&txn, commands);
    longest_lease::update(&mut txn, correction_pending);
    expiry::run(&mut txn, correction_pending);
    let outcomes = commands.iter().map(|command| apply(&mut txn, command)).collect();
    controls::end_pauses(&mut txn);
    reconcile::update_target_assignment(&mut txn);
    correction::finish_if_complete(&mut txn);
    reconcile::resume_rebalance(&mut txn);
    let (replies, long_poll_responses) =
        build_replies(&mut txn, &before.group, commands, outcomes, long_polls);
    longest_lease::store_if_absent(&mut txn);
    commit::finish(txn, before, replies, long_poll_responses)
}

fn apply(txn: &mut GroupTxn<'_>, command: &Command) -> Outcome {
    match command {
        Command::Heartbeat { path_member_id, request } => {
            return heartbeat::handle(txn, path_member_id, request);
        }
        Command::Evict { member_id } => {
            return Outcome::Ready(
                eviction::evict(txn, member_id).map_or_else(Reply::Rejected, Reply::Evicted),
            );
        }
        Command::ProcessEnded { member_id, instance_id } => will::execute(txn, member_id, instance_id),
        Command::Migrate { resharding_id, step } => {
            if let Err(error) = migration::apply(txn, resharding_id, step) {
                return Outcome::Ready(Reply::Rejected(error));
            }
        }
        Command::Control(change) => {
            if let Err(error) = controls::apply(txn, change) {
                return Outcome::Ready(Reply::Rejected(error));
            }
        }
        Command::Confirmed { plan, command } => {
            return match plan::check(txn, plan, command) {
                Ok(()) => apply(txn, command),
                Err(error) => Outcome::Ready(Reply::Rejected(error)),
            };
        }
        Command::RaiseWatermark(raise) => {
            if let Err(error) = ordering::raise_watermark(txn, raise) {
                return Outcome::Ready(Reply::Rejected(error));
            }
        }
        Command::LostWrites { observed_metadata_version, longest_lease_ms } => {
            longest_lease::raise(txn, *longest_lease_ms);
            correction::start_for_known_loss(txn, *observed_metadata_version);
        }
        Command::Provisioned => {
            if txn.group.provisioning_pending {
                txn.group.provisioning_pending = false;
                txn.metadata_changed = true;
            }
        }
        Command::Warn(warnings) => anomalies::record(txn, warnings),
        Command::Tick => {}
    }
    Outcome::Ready(Reply::Done)
}

/// Builds the replies. Only a member's last heartbeat in the batch receives its assignment.
fn build_replies(
    txn: &mut GroupTxn<'_>,
    before: &Group,
    commands: &[Command],
    outcomes: Vec<Outcome>,
    long_polls: &LongPolls,
) -> (Vec<Reply>, Vec<HeartbeatResponse>) {
    let mut responded = MemberIds::with_capacity_and_hasher(commands.len(), Default::default());
    let mut replies: Vec<Reply> = commands
        .iter()
        .zip(outcomes)
        .rev()
        .map(|(command, outcome)| match (command, outcome) {
            (Command::Heartbeat { request, .. }, Outcome::Assignment) => {
                let id = request.member_id.as_str();
                // A later heartbeat in the batch may have fenced the member.
                let still_member = txn
                    .member(id)
                    .is_some_and(|member| member.is_live() || membership::has_left(member, request));
                let response = if responded.insert(id) && still_member {
                    response::with_assignment(txn, request)
                } else {
                    response::with_status(
                        txn,
                        request,
                        Status::Retry,
                        "superseded by a newer heartbeat from this member",
                    )
                };
                Reply::Heartbeat(Box::new(response))
            }
            (Command::Heartbeat { request, .. }, Outcome::Status(status, reason)) => {
                Reply::Heartbeat(Box::new(response::with_status(txn, request, status, &reason)))
            }
            (_, Outcome::Ready(reply)) => reply,
            (_, _) => Reply::Done,
        })
        .collect();
    replies.reverse();
    let mut long_poll_responses = if long_polls.is_empty() {
        Vec::new()
    } else {
        long_poll::complete_ready(txn, before, long_polls, &responded)
    };
    // Building a response can grant shards and bump the version, so set the versions last.
    let responses = replies.iter_mut().filter_map(|reply| match reply {
        Reply::Heartbeat(response) => Some(response.as_mut()),
        Reply::Evicted(_) | Reply::Rejected(_) | Reply::Done => None,
    });
    for response in
        responses.chain(&mut long_poll_responses).filter(|response| response.status != Status::Retry)
    {
        response::set_versions(txn, response);
        if matches!(response.status, Status::SyncMetadata | Status::RevokePending) {
            correction::record_response(txn, &response.member_id);
        }
    }
    (replies, long_poll_responses)
}
