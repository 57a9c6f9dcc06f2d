//! What is done with commands: the list of protocol 4.1, in its order.

use std::sync::Arc;

use rsc_protocol::admin::GroupState;
use rsc_protocol::heartbeat::{EPOCH_JOIN, EPOCH_LEAVE};
use rsc_protocol::{ErrorCode, HeartbeatRequest, HeartbeatResponse, PROTOCOL_VERSION, Status};

use crate::eviction::{self, Evicted};
use crate::group::Group;
use crate::members::Ids;
use crate::migration::{self, MigrationStep};
use crate::record::Loaded;
use crate::turn::{Context, Counts, Transition, Turn};
use crate::waiting::{self, Waiting};
use crate::warnings::{self, Sign, Warning, WarningKind};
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
    Refused {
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
    pub released: Vec<HeartbeatResponse>,
    /// What happened, for people.
    pub transitions: Vec<Transition>,
    /// What is worth a warning if it goes on.
    pub signs: Vec<Sign>,
    /// What happened, for metrics.
    pub counts: Counts,
}

/// How one heartbeat is to be answered once the whole batch is applied.
pub(crate) enum Answer {
    /// By the member's view of the final state.
    View,
    /// By a status that says nothing about the assignment.
    Status(Status, String),
    /// By an error.
    Refused(ErrorCode, String),
    /// By what was ended.
    Evicted(Evicted),
}

impl Answer {
    pub(crate) fn retry(reason: impl Into<String>) -> Self {
        Answer::Status(Status::Retry, reason.into())
    }

    pub(crate) fn fenced(reason: impl Into<String>) -> Self {
        Answer::Status(Status::FencedMemberEpoch, reason.into())
    }
}

/// Applies `commands` in order to one loaded state, reconciles once, and computes each reply from the final
/// state (protocol 4.1).
#[must_use]
pub fn decide(before: &Loaded, commands: &[Command], context: &Context) -> Decision {
    decide_while_some_wait(before, before.group.clone(), commands, &Waiting::default(), context)
}

/// As [`decide`], while heartbeats wait: those whose member's view is another one then are answered, too, from the same
/// state and recorded by the same write (protocol 4.5). `copy` is one of `before`'s group.
#[must_use]
pub fn decide_while_some_wait(
    before: &Loaded,
    copy: Group,
    commands: &[Command],
    waiting: &Waiting,
    context: &Context,
) -> Decision {
    let mut turn = Turn::new(copy, context);
    turn.touched.reserve(commands.len());
    turn.only_heartbeats = commands.iter().all(|command| matches!(command, Command::Heartbeat { .. }));
    let loss_is_known = correction::is_about_to_begin(&turn, commands);
    maintenance::run(&mut turn, loss_is_known);
    let answers: Vec<Option<Answer>> = commands
        .iter()
        .map(|command| match command {
            Command::Heartbeat { path_member_id, request } => {
                let answer = heartbeat(&mut turn, path_member_id, request);
                if matches!(answer, Answer::Status(Status::FencedMemberEpoch | Status::UnknownMemberId, _)) {
                    warnings::sign(&mut turn, WarningKind::Zombie, request);
                }
                Some(answer)
            }
            Command::Warn(due) => {
                warnings::record(&mut turn, due);
                None
            }
            Command::Tick => None,
            Command::LostWrites { observed_metadata_version } => {
                correction::begin(&mut turn, *observed_metadata_version);
                None
            }
            Command::Provisioned => {
                turn.structural |= std::mem::take(&mut turn.group.provisioning_pending);
                None
            }
            Command::Evict { member_id } => Some(match eviction::evict(&mut turn, member_id) {
                Ok(evicted) => Answer::Evicted(evicted),
                Err((code, message)) => Answer::Refused(code, message),
            }),
            Command::Migrate { resharding_id, step } => migration::apply(&mut turn, resharding_id, step)
                .err()
                .map(|(code, message)| Answer::Refused(code, message)),
        })
        .collect();
    handover::reconcile(&mut turn);
    correction::end_if_over(&mut turn);
    let (replies, released) = answer_all(&mut turn, commands, answers, waiting);
    finish(turn, before, replies, released)
}

/// The decision list for one heartbeat. The numbers are those of protocol 4.1.
fn heartbeat(turn: &mut Turn<'_>, path_member_id: &str, request: &HeartbeatRequest) -> Answer {
    let id = request.member_id.as_str();
    // 2: protocol, names, order of messages.
    if request.protocol_version != PROTOCOL_VERSION {
        let reason = format!(
            "protocolVersion {} is not supported: this coordinator speaks {PROTOCOL_VERSION}",
            request.protocol_version
        );
        return Answer::Status(Status::UnsupportedProtocol, reason);
    }
    if path_member_id != id {
        return Answer::Status(Status::InvalidRequest, "memberId in path and body differ".to_owned());
    }
    if request.member_epoch < EPOCH_LEAVE {
        let reason =
            format!("memberEpoch {} means nothing: send 0 to join, -1 to leave", request.member_epoch);
        return Answer::Status(Status::InvalidRequest, reason);
    }
    if turn.group.provisioning_pending {
        return Answer::retry("the group's streams are still being created");
    }
    holds::lift_what_stopped(turn, request);
    if let Some(answer) = membership::check_sequence(turn, request) {
        return answer;
    }
    // 3: evidence of lost metadata; identity comes first.
    if correction::evidence(turn, request).is_some() {
        turn.counts.evidence_of_loss += 1;
        correction::begin_for(turn, request);
    }
    // 3a to 6: who is it?
    if turn.member(id).is_none() {
        correction::hold_stranger(turn, request);
        return membership::unknown(turn, request);
    }
    if let Some(answer) = membership::check_incarnation(turn, request) {
        correction::hold_stranger(turn, request);
        return answer;
    }
    if turn.member(id).is_some_and(|member| !member.is_live()) {
        correction::hold_stranger(turn, request);
        return membership::terminal(turn, request);
    }
    if request.member_epoch == EPOCH_JOIN {
        let answer = membership::join_of_a_live_member(turn, request);
        if matches!(answer, Answer::View) {
            warnings::sign(turn, WarningKind::KeepsJoining, request);
        }
        return answer;
    }
    // 7: leaving.
    if request.member_epoch == EPOCH_LEAVE {
        return membership::leave(turn, request);
    }
    // 8: the epoch.
    if let Some(answer) = membership::check_epoch(turn, request) {
        return answer;
    }
    correction::forgive_starter(turn, request);
    if correction::is_on(turn) {
        return correction::answer(turn, request);
    }
    // 9, 10: ownership.
    ownership::check_and_accept(turn, request)
}

/// 11: of several heartbeats of one member only the newest is answered with the outcome.
fn answer_all(
    turn: &mut Turn<'_>,
    commands: &[Command],
    answers: Vec<Option<Answer>>,
    waiting: &Waiting,
) -> (Vec<Reply>, Vec<HeartbeatResponse>) {
    let mut answered_by_view = Ids::with_capacity_and_hasher(commands.len(), Default::default());
    let mut replies: Vec<Reply> = commands
        .iter()
        .zip(answers)
        .rev()
        .map(|(command, answer)| match (command, answer) {
            (Command::Heartbeat { request, .. }, Some(Answer::View)) => {
                let id = request.member_id.as_str();
                // A newer one may also have got its member fenced.
                let stands = turn.member(id).is_some_and(|member| member.is_live() || member.has_left());
                let response = if answered_by_view.insert(id) && stands {
                    view::of_member(turn, request)
                } else {
                    view::status(
                        turn,
                        request,
                        Status::Retry,
                        "a newer heartbeat of this member came with it",
                    )
                };
                Reply::Heartbeat(Box::new(response))
            }
            (Command::Heartbeat { request, .. }, Some(Answer::Status(status, reason))) => {
                Reply::Heartbeat(Box::new(view::status(turn, request, status, &reason)))
            }
            (_, Some(Answer::Refused(code, message))) => Reply::Refused { code, message },
            (_, Some(Answer::Evicted(evicted))) => Reply::Evicted(evicted),
            (_, _) => Reply::Done,
        })
        .collect();
    replies.reverse();
    let mut released = match waiting.is_empty() {
        true => Vec::new(),
        false => waiting::answer(turn, waiting, &answered_by_view),
    };
    // A version that moved while a later command was answered is the version of every answer.
    let of_commands = replies.iter_mut().filter_map(|reply| match reply {
        Reply::Heartbeat(response) => Some(response.as_mut()),
        Reply::Evicted(_) | Reply::Refused { .. } | Reply::Done => None,
    });
    for response in of_commands.chain(&mut released).filter(|it| it.status != Status::Retry) {
        view::stamp_version(turn, response);
        if matches!(response.status, Status::SyncMetadata | Status::RevokePending) {
            correction::note_answer(turn, &response.member_id);
        }
    }
    (replies, released)
}

pub(crate) fn finish(
    mut turn: Turn<'_>,
    before: &Loaded,
    replies: Vec<Reply>,
    released: Vec<HeartbeatResponse>,
) -> Decision {
    // Switched off for the sake of instances that do not know them: they must not have to wait for a change.
    turn.structural |= before.overlay.is_some() && turn.context.settings.partial_writes.from_members == 0;
    let changed = turn.structural || !turn.touched.is_empty();
    if turn.structural {
        handover::update_members(&mut turn);
        correction::note_acknowledgements(&mut turn);
        let state = turn.group.derived_state();
        if state == GroupState::Stable && turn.group.state != state {
            turn.note(Transition::GroupStable {});
        }
        turn.group.state = state;
        turn.group.store_revision += 1;
    }
    if changed {
        turn.group.updated_at = turn.now;
    }
    let is_news = turn.leave_out_repetitions();
    turn.touched.sort_unstable();
    let write = changed.then(|| write_of(&turn, before, is_news));
    let Turn { group, transitions, signs, counts, .. } = turn;
    Decision { group, write, replies, released, transitions, signs, counts }
}

fn write_of(turn: &Turn<'_>, before: &Loaded, is_news: bool) -> Write {
    let group = &turn.group;
    let live = turn.touched.iter().filter_map(|id| {
        let live = group.members.get(id)?.live.to_json()?;
        Some((id.clone(), live))
    });
    let kind = if turn.structural { partial::structure(before, turn) } else { WriteKind::LeaseOnly };
    // What a join in this turn rewrites stays: the store removes after it has set.
    let stray_live: &[String] = if turn.structural { &before.stray_live } else { &[] };
    let removed_live = turn.removed.iter().chain(stray_live);
    let removed_live = removed_live.filter(|id| !turn.touched.contains(*id));
    let is_told =
        (turn.version_moved && is_news) || turn.transitions.iter().any(Transition::is_turning_point);
    let is_large = |of: &Group| partial::is_large(of.members.len(), turn.context.settings.partial_writes);
    let mut write = Write {
        is_remembered: is_large(group),
        live: live.collect(),
        removed_live: removed_live.cloned().collect(),
        history: is_told.then(|| history_entry(group, &turn.transitions)),
        ..Write::of(kind, Some(before), group.updated_at)
    };
    if !write.is_remembered && (before.overlay.is_some() || is_large(&before.group)) {
        write.removed_overlay.extend(recent::slots());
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
    if members.any(|member| member.unread.is_some_and(|unread| unread.told)) {
        entry["moreVersionsFollow"] = true.into();
    }
    entry.to_string()
}
