//! What is done with commands: the list of protocol 4.1, in its order.

use std::sync::Arc;

use rsc_protocol::admin::GroupState;
use rsc_protocol::heartbeat::{EPOCH_JOIN, EPOCH_LEAVE};
use rsc_protocol::{ErrorCode, HeartbeatRequest, HeartbeatResponse, PROTOCOL_VERSION, Status};

use crate::eviction::{self, Evicted};
use crate::group::Group;
use crate::members::MemberIds;
use crate::migration::{self, MigrationStep};
use crate::record::Loaded;
use crate::turn::{Context, DecisionStats, GroupTxn, Transition};
use crate::waiting::{self, LongPolls};
use crate::warnings::{self, Anomaly, Warning, WarningKind};
use crate::write::{Write, WriteKind};
use crate::{correction, handover, holds, maintenance, membership, ownership, partial, recent, view};

/// Something to do to a group.
#[derive(Clone, Debug)]
pub enum Command {
    /// A member's heartbeat (protocol 4). `path_member_id` is the id in the path; the request passed
    /// [`HeartbeatRequest::check`].
    Heartbeat {
        /// The id the path names.
        path_member_id: String,
        /// The body.
        request: Arc<HeartbeatRequest>,
    },
    /// Time has passed: maintenance only (protocol 4.1.1).
    Tick,
    /// The actor found a record that is no successor of its own last commit (protocol 5).
    LostWrites {
        /// The version it had committed.
        observed_metadata_version: u64,
    },
    /// Every shard's stream exists now: members may be admitted.
    Provisioned,
    /// Consumers have done again and again what they must not.
    Warn(Vec<Warning>),
    /// An operator ends a membership (protocol 8).
    Evict {
        /// The member.
        member_id: String,
    },
    /// One step of a migration (protocol 6).
    Migrate {
        /// The migration.
        resharding_id: String,
        /// The step.
        step: MigrationStep,
    },
}

/// What a command is answered with, once the decision it is part of is recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The answer to a heartbeat.
    Heartbeat(Box<HeartbeatResponse>),
    /// A membership was ended by an operator.
    Evicted(Evicted),
    /// The command was refused and changed nothing.
    Rejected {
        /// The code.
        code: ErrorCode,
        /// What happened, to what, and what to do.
        message: String,
    },
    /// Done, nothing to say.
    Done,
}

/// What comes out of a turn. `replies` may leave only after `write`, if there is one, is recorded.
#[derive(Clone, Debug)]
pub struct Decision {
    /// The group after the turn.
    pub group: Group,
    /// What to record; `None` when nothing changed.
    pub write: Option<Write>,
    /// One reply per command, in order.
    pub replies: Vec<Reply>,
    /// The answers of those that wait no longer (protocol 4.5); `memberId` says whose.
    pub long_poll_responses: Vec<HeartbeatResponse>,
    /// What happened, for people.
    pub transitions: Vec<Transition>,
    /// What is worth a warning if it goes on.
    pub anomalies: Vec<Anomaly>,
    /// What happened, for metrics.
    pub stats: DecisionStats,
}

/// How one heartbeat is to be answered once the whole batch is applied.
pub(crate) enum Outcome {
    /// By the member's view of the final state.
    Assignment,
    /// By a status that says nothing about the assignment.
    Status(Status, String),
    /// By an error.
    Rejected(ErrorCode, String),
    /// By what was ended.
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

/// Applies `commands` in order to one loaded state, reconciles once, and computes each reply from the final
/// state (protocol 4.1).
#[must_use]
pub fn decide(before: &Loaded, commands: &[Command], context: &Context) -> Decision {
    decide_with_long_polls(before, before.group.clone(), commands, &LongPolls::default(), context)
}

/// As [`decide`], while heartbeats wait: those whose member's view is another one then are answered, too, from the same
/// state and recorded by the same write (protocol 4.5). `copy` is one of `before`'s group.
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
    maintenance::run(&mut txn, correction_pending);
    let outcomes: Vec<Option<Outcome>> = commands
        .iter()
        .map(|command| match command {
            Command::Heartbeat { path_member_id, request } => {
                let outcome = heartbeat(&mut txn, path_member_id, request);
                if matches!(outcome, Outcome::Status(Status::FencedMemberEpoch | Status::UnknownMemberId, _))
                {
                    warnings::report(&mut txn, WarningKind::Zombie, request);
                }
                Some(outcome)
            }
            Command::Warn(due) => {
                warnings::record(&mut txn, due);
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
    handover::reconcile(&mut txn);
    correction::finish_if_complete(&mut txn);
    let (replies, long_poll_responses) = build_replies(&mut txn, commands, outcomes, long_polls);
    finish(txn, before, replies, long_poll_responses)
}

/// The decision list for one heartbeat. The numbers are those of protocol 4.1.
fn heartbeat(txn: &mut GroupTxn<'_>, path_member_id: &str, request: &HeartbeatRequest) -> Outcome {
    let id = request.member_id.as_str();
    // 2: protocol, names, order of messages.
    if request.protocol_version != PROTOCOL_VERSION {
        let reason = format!(
            "protocolVersion {} is not supported: this coordinator speaks {PROTOCOL_VERSION}",
            request.protocol_version
        );
        return Outcome::Status(Status::UnsupportedProtocol, reason);
    }
    if path_member_id != id {
        return Outcome::Status(Status::InvalidRequest, "memberId in path and body differ".to_owned());
    }
    if request.member_epoch < EPOCH_LEAVE {
        let reason =
            format!("memberEpoch {} means nothing: send 0 to join, -1 to leave", request.member_epoch);
        return Outcome::Status(Status::InvalidRequest, reason);
    }
    if txn.group.provisioning_pending {
        return Outcome::retry("the group's streams are still being created");
    }
    holds::lift_if_stopped(txn, request);
    if let Some(outcome) = membership::check_sequence(txn, request) {
        return outcome;
    }
    // 3: evidence of lost metadata; identity comes first.
    if correction::evidence(txn, request).is_some() {
        txn.stats.evidence_of_loss += 1;
        correction::start_for_request(txn, request);
    }
    // 3a to 6: who is it?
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
            warnings::report(txn, WarningKind::KeepsJoining, request);
        }
        return outcome;
    }
    // 7: leaving.
    if request.member_epoch == EPOCH_LEAVE {
        return membership::leave(txn, request);
    }
    // 8: the epoch.
    if let Some(outcome) = membership::check_epoch(txn, request) {
        return outcome;
    }
    correction::clear_starter(txn, request);
    if correction::is_active(txn) {
        return correction::handle_report(txn, request);
    }
    // 9, 10: ownership.
    ownership::check_and_accept(txn, request)
}

/// 11: of several heartbeats of one member only the newest is answered with the outcome.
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
                // A newer one may also have got its member fenced.
                let still_member = txn.member(id).is_some_and(|member| member.is_live() || member.has_left());
                let response = if responded.insert(id) && still_member {
                    view::with_assignment(txn, request)
                } else {
                    view::with_status(
                        txn,
                        request,
                        Status::Retry,
                        "a newer heartbeat of this member came with it",
                    )
                };
                Reply::Heartbeat(Box::new(response))
            }
            (Command::Heartbeat { request, .. }, Some(Outcome::Status(status, reason))) => {
                Reply::Heartbeat(Box::new(view::with_status(txn, request, status, &reason)))
            }
            (_, Some(Outcome::Rejected(code, message))) => Reply::Rejected { code, message },
            (_, Some(Outcome::Evicted(evicted))) => Reply::Evicted(evicted),
            (_, _) => Reply::Done,
        })
        .collect();
    replies.reverse();
    let mut long_poll_responses = match long_polls.is_empty() {
        true => Vec::new(),
        false => waiting::complete_ready(txn, long_polls, &responded),
    };
    // A version that moved while a later command was answered is the version of every answer.
    let responses = replies.iter_mut().filter_map(|reply| match reply {
        Reply::Heartbeat(response) => Some(response.as_mut()),
        Reply::Evicted(_) | Reply::Rejected { .. } | Reply::Done => None,
    });
    for response in responses.chain(&mut long_poll_responses).filter(|it| it.status != Status::Retry) {
        view::set_versions(txn, response);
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
    // Switched off for the sake of instances that do not know them: they must not have to wait for a change.
    txn.metadata_changed |= before.delta.is_some() && txn.context.settings.partial_writes.from_members == 0;
    let changed = txn.metadata_changed || !txn.touched.is_empty();
    if txn.metadata_changed {
        handover::update_members(&mut txn);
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
    let kind = if txn.metadata_changed { partial::encode_change(before, txn) } else { WriteKind::LeaseOnly };
    // What a join in this turn rewrites stays: the store removes after it has set.
    let stray_live: &[String] = if txn.metadata_changed { &before.orphaned_leases } else { &[] };
    let removed_live = txn.removed.iter().chain(stray_live);
    let removed_live = removed_live.filter(|id| !txn.touched.contains(*id));
    let add_history =
        (txn.version_bumped && has_new_events) || txn.transitions.iter().any(Transition::is_milestone);
    let is_large = |of: &Group| partial::is_large(of.members.len(), txn.context.settings.partial_writes);
    let mut write = Write {
        in_changelog: is_large(group),
        leases: live.collect(),
        removed_leases: removed_live.cloned().collect(),
        history: add_history.then(|| history_entry(group, &txn.transitions)),
        ..Write::new(kind, Some(before), group.updated_at)
    };
    if !write.in_changelog && (before.delta.is_some() || is_large(&before.group)) {
        write.obsolete_fields.extend(recent::changelog_fields());
    }
    write
}

/// One compact history entry (protocol 2): for people, never read back as truth.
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
    // See `Turn::leave_out_repetitions`: whoever creates the group anew must not take this version for the last one.
    if members.any(|member| member.unconfirmed.is_some_and(|unread| unread.told)) {
        entry["moreVersionsFollow"] = true.into();
    }
    entry.to_string()
}
