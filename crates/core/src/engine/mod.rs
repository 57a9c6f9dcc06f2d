//! Applies batches of commands to a group (protocol: "Heartbeat processing").
//!
//! Start with [`decide_with_long_polls`] for the order of the phases, and [`heartbeat`] for the
//! checks on one request.

pub(crate) mod migration;
pub mod anomalies;
pub mod long_poll;
pub mod response;
pub mod txn;
pub(crate) mod ownership;
pub(crate) mod membership;
pub(crate) mod expiry;
pub mod lifecycle;
pub(crate) mod holds;
pub(crate) mod reconcile;
pub mod eviction;
pub(crate) mod correction;

use std::sync::Arc;

use rsc_protocol::admin::GroupState;
use rsc_protocol::heartbeat::{EPOCH_JOIN, EPOCH_LEAVE};
use rsc_protocol::{ErrorCode, HeartbeatRequest, HeartbeatResponse, PROTOCOL_VERSION, Status};

use crate::engine::{eviction};
use crate::engine::eviction::{Evicted};
use crate::model::group::{Group};
use crate::model::member_map::{MemberIds};
use crate::model::{migration};
use crate::model::migration::{MigrationStep};
use crate::codec::load::{Loaded};
use crate::engine::txn::{Context, DecisionStats, GroupTxn, Transition};
use crate::engine::{long_poll};
use crate::engine::long_poll::{LongPolls};
use crate::engine::{anomalies};
use crate::engine::anomalies::{Anomaly, Warning, WarningKind};
use crate::codec::write::{Write, WriteKind};
use crate::engine::{correction, reconcile, holds, expiry, membership, ownership, response};
use crate::codec::{delta, changelog};

/// An input to the state machine.
#[derive(Clone, Debug)]
pub enum Command {
    /// A heartbeat that has passed [`HeartbeatRequest::check`].
    Heartbeat {
        /// The member id from the URL path.
        path_member_id: String,
        /// The body.
        request: Arc<HeartbeatRequest>,
    },
    /// Enforces deadlines without any other input.
    Tick,
    /// The coordinator found stored metadata older than its own last commit.
    LostWrites {
        /// The metadata version of that commit.
        observed_metadata_version: u64,
    },
    /// All shard streams have been created, so members may join.
    Provisioned,
    /// Stores warnings produced by an [`AnomalyTracker`](crate::AnomalyTracker).
    Warn(Vec<Warning>),
    /// Evicts a member at an operator's request.
    Evict {
        /// The member.
        member_id: String,
    },
    /// Applies one migration step.
    Migrate {
        /// The migration.
        resharding_id: String,
        /// The step.
        step: MigrationStep,
    },
}

/// The result of one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The response to a heartbeat.
    Heartbeat(Box<HeartbeatResponse>),
    /// The result of an eviction.
    Evicted(Evicted),
    /// The command was rejected and had no effect.
    Rejected {
        /// The code.
        code: ErrorCode,
        /// What happened, to what, and what to do.
        message: String,
    },
    /// The command succeeded.
    Done,
}

/// The result of a batch of commands.
///
/// The caller must persist `write` before it sends any reply or long poll response.
#[derive(Clone, Debug)]
pub struct Decision {
    /// The resulting state.
    pub group: Group,
    /// The change to persist, if any.
    pub write: Option<Write>,
    /// One reply per command, in order.
    pub replies: Vec<Reply>,
    /// Responses to the long polls that this batch completed.
    pub long_poll_responses: Vec<HeartbeatResponse>,
    /// Events for the log and the group history.
    pub transitions: Vec<Transition>,
    /// Client misbehaviour, to be passed to an [`AnomalyTracker`](crate::AnomalyTracker).
    pub anomalies: Vec<Anomaly>,
    /// Counters for metrics.
    pub stats: DecisionStats,
}

/// The intermediate result of a command, converted to a [`Reply`] after the whole batch has run.
pub(crate) enum Outcome {
    /// Respond with the member's assignment in the final state.
    Assignment,
    /// Respond with a status and reason, but no assignment.
    Status(Status, String),
    Rejected(ErrorCode, String),
    Evicted(Evicted),
}

impl Outcome {
    pub(crate) fn retry(reason: impl Into<String>) -> Self {
        Outcome::Status(Status::Retry, reason.into())
    }

    pub(crate) fn fenced(reason: impl Into<String>) -> Self {
        Outcome::Status(Status::FencedMemberEpoch, reason.into())
    }
}

/// Applies `commands` in order, reconciles once, and builds each reply from the final state.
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
    let mut txn = GroupTxn::new(scratch, context);
    txn.touched.reserve(commands.len());
    txn.only_heartbeats = commands.iter().all(|command| matches!(command, Command::Heartbeat { .. }));
    let correction_pending = correction::will_start(&txn, commands);
    expiry::run(&mut txn, correction_pending);
    let outcomes: Vec<Option<Outcome>> = commands
        .iter()
        .map(|command| match command {
            Command::Heartbeat { path_member_id, request } => {
                let outcome = heartbeat(&mut txn, path_member_id, request);
                if matches!(outcome, Outcome::Status(Status::FencedMemberEpoch | Status::UnknownMemberId, _))
                {
                    anomalies::report(&mut txn, WarningKind::Zombie, request);
                }
                Some(outcome)
            }
            Command::Warn(due) => {
                anomalies::record(&mut txn, due);
                None
            }
            Command::Tick => None,
            Command::LostWrites { observed_metadata_version } => {
                correction::start(&mut txn, *observed_metadata_version);
                None
            }
            Command::Provisioned => {
                txn.metadata_changed |= std::mem::take(&mut txn.group.provisioning_pending);
                None
            }
            Command::Evict { member_id } => Some(match eviction::evict(&mut txn, member_id) {
                Ok(evicted) => Outcome::Evicted(evicted),
                Err((code, message)) => Outcome::Rejected(code, message),
            }),
            Command::Migrate { resharding_id, step } => migration::apply(&mut txn, resharding_id, step)
                .err()
                .map(|(code, message)| Outcome::Rejected(code, message)),
        })
        .collect();
    reconcile::reconcile(&mut txn);
    correction::finish_if_complete(&mut txn);
    let (replies, long_poll_responses) = build_replies(&mut txn, commands, outcomes, long_polls);
    finish(txn, before, replies, long_poll_responses)
}

/// Runs the checks for one heartbeat. The protocol prescribes their order.
fn heartbeat(txn: &mut GroupTxn<'_>, path_member_id: &str, request: &HeartbeatRequest) -> Outcome {
    let id = request.member_id.as_str();
    if request.protocol_version != PROTOCOL_VERSION {
        let reason = format!(
            "protocolVersion {} is not supported; expected {PROTOCOL_VERSION}",
            request.protocol_version
        );
        return Outcome::Status(Status::UnsupportedProtocol, reason);
    }
    if path_member_id != id {
        return Outcome::Status(Status::InvalidRequest, "memberId in path and body differ".to_owned());
    }
    if request.member_epoch < EPOCH_LEAVE {
        let reason = format!("invalid memberEpoch {}: send 0 to join or -1 to leave", request.member_epoch);
        return Outcome::Status(Status::InvalidRequest, reason);
    }
    if txn.group.provisioning_pending {
        return Outcome::retry("the group's streams are still being created");
    }
    holds::lift_if_stopped(txn, request);
    if let Some(outcome) = membership::check_sequence(txn, request) {
        return outcome;
    }
    // Any sender can reveal lost writes, but its identity still determines the response.
    if correction::evidence(txn, request).is_some() {
        txn.stats.evidence_of_loss += 1;
        correction::start_for_request(txn, request);
    }
    if txn.member(id).is_none() {
        correction::hold_non_member_claims(txn, request);
        return membership::handle_unknown(txn, request);
    }
    if let Some(outcome) = membership::check_incarnation(txn, request) {
        correction::hold_non_member_claims(txn, request);
        return outcome;
    }
    if txn.member(id).is_some_and(|member| !member.is_live()) {
        correction::hold_non_member_claims(txn, request);
        return membership::handle_terminated(txn, request);
    }
    if request.member_epoch == EPOCH_JOIN {
        let outcome = membership::handle_live_member_join(txn, request);
        if matches!(outcome, Outcome::Assignment) {
            anomalies::report(txn, WarningKind::KeepsJoining, request);
        }
        return outcome;
    }
    if request.member_epoch == EPOCH_LEAVE {
        return membership::leave(txn, request);
    }
    if let Some(outcome) = membership::check_epoch(txn, request) {
        return outcome;
    }
    correction::clear_starter(txn, request);
    if correction::is_active(txn) {
        return correction::handle_report(txn, request);
    }
    ownership::check_and_accept(txn, request)
}

/// Builds the replies. Only a member's last heartbeat in the batch receives its assignment.
fn build_replies(
    txn: &mut GroupTxn<'_>,
    commands: &[Command],
    outcomes: Vec<Option<Outcome>>,
    long_polls: &LongPolls,
) -> (Vec<Reply>, Vec<HeartbeatResponse>) {
    let mut responded = MemberIds::with_capacity_and_hasher(commands.len(), Default::default());
    let mut replies: Vec<Reply> = commands
        .iter()
        .zip(outcomes)
        .rev()
        .map(|(command, outcome)| match (command, outcome) {
            (Command::Heartbeat { request, .. }, Some(Outcome::Assignment)) => {
                let id = request.member_id.as_str();
                // A later heartbeat in the batch may have fenced the member.
                let still_member = txn.member(id).is_some_and(|member| member.is_live() || member.has_left());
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
            (Command::Heartbeat { request, .. }, Some(Outcome::Status(status, reason))) => {
                Reply::Heartbeat(Box::new(response::with_status(txn, request, status, &reason)))
            }
            (_, Some(Outcome::Rejected(code, message))) => Reply::Rejected { code, message },
            (_, Some(Outcome::Evicted(evicted))) => Reply::Evicted(evicted),
            (_, _) => Reply::Done,
        })
        .collect();
    replies.reverse();
    let mut long_poll_responses = match long_polls.is_empty() {
        true => Vec::new(),
        false => long_poll::complete_ready(txn, long_polls, &responded),
    };
    // Building a response can grant shards and bump the version, so set the versions last.
    let responses = replies.iter_mut().filter_map(|reply| match reply {
        Reply::Heartbeat(response) => Some(response.as_mut()),
        Reply::Evicted(_) | Reply::Rejected { .. } | Reply::Done => None,
    });
    for response in responses.chain(&mut long_poll_responses).filter(|it| it.status != Status::Retry) {
        response::set_versions(txn, response);
        if matches!(response.status, Status::SyncMetadata | Status::RevokePending) {
            correction::record_response(txn, &response.member_id);
        }
    }
    (replies, long_poll_responses)
}

pub(crate) fn finish(
    mut txn: GroupTxn<'_>,
    before: &Loaded,
    replies: Vec<Reply>,
    long_poll_responses: Vec<HeartbeatResponse>,
) -> Decision {
    // If partial writes were disabled, compact the delta now: older instances cannot read it.
    txn.metadata_changed |= before.delta.is_some() && txn.context.settings.partial_writes.from_members == 0;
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
    }
    let has_new_events = txn.drop_repeated_regrants();
    txn.touched.sort_unstable();
    let write = changed.then(|| build_write(&txn, before, has_new_events));
    let GroupTxn { group, transitions, anomalies, stats, .. } = txn;
    Decision { group, write, replies, long_poll_responses, transitions, anomalies, stats }
}

fn build_write(txn: &GroupTxn<'_>, before: &Loaded, has_new_events: bool) -> Write {
    let group = &txn.group;
    let live = txn.touched.iter().filter_map(|id| {
        let live = group.members.get(id)?.lease.to_json()?;
        Some((id.clone(), live))
    });
    let kind = if txn.metadata_changed { delta::encode_change(before, txn) } else { WriteKind::LeaseOnly };
    // The store deletes fields after setting them, so keep the lease of a member that just joined.
    let stray_live: &[String] = if txn.metadata_changed { &before.orphaned_leases } else { &[] };
    let removed_live = txn.removed.iter().chain(stray_live);
    let removed_live = removed_live.filter(|id| !txn.touched.contains(*id));
    let add_history =
        (txn.version_bumped && has_new_events) || txn.transitions.iter().any(Transition::is_milestone);
    let is_large = |of: &Group| delta::is_large(of.members.len(), txn.context.settings.partial_writes);
    let mut write = Write {
        in_changelog: is_large(group),
        leases: live.collect(),
        removed_leases: removed_live.cloned().collect(),
        history: add_history.then(|| history_entry(group, &txn.transitions)),
        ..Write::new(kind, Some(before), group.updated_at)
    };
    if !write.in_changelog && (before.delta.is_some() || is_large(&before.group)) {
        write.obsolete_fields.extend(changelog::changelog_fields());
    }
    write
}

/// Encodes an entry of the group history. Protocol rules never read it.
pub(crate) fn history_entry(group: &Group, transitions: &[Transition]) -> String {
    let mut members = group.members.values();
    let mut entry = serde_json::json!({
        "at": group.updated_at,
        "metadataVersion": group.metadata_version,
        "groupEpoch": group.group_epoch,
        "assignmentEpoch": group.assignment_epoch,
        "state": group.state,
        "shardCount": group.shard_count,
        "transitions": transitions,
    });
    // Repeated regrants bump the version without a history entry (`drop_repeated_regrants`). Flag
    // this, so that recreating the group from its history does not reuse a version.
    if members.any(|member| member.unconfirmed.is_some_and(|unread| unread.told)) {
        entry["moreVersionsFollow"] = true.into();
    }
    entry.to_string()
}
