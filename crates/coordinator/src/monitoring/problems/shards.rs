//! Finds the shards that have lost messages or make no progress, and describes them. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_group_core::ShardSet;
use rsc_protocol::keys::shard_key;
use rsc_protocol::lag::Backlog;
use rsc_protocol::problems::{Action, NextStep, Problem, ProblemKind as Kind, Severity, sentence};
use rsc_protocol::{GroupKey, Timestamp, format_duration, pluralize};

use super::failing;
use crate::monitoring::sample::Sample;
use crate::monitoring::sample::drains::StalledDrain;
use crate::monitoring::sample::reports::Activity;
use crate::monitoring::sample::shard::{Fault, ShardState};
use crate::monitoring::sample::stalls::{Stall, stall_of};

/// The shards that share one problem have the same value of this.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Row<'s> {
    finding: Finding,
    severity: Severity,
    /// `None` for stalled shards, so that those of all members share a row.
    owner: Option<&'s str>,
    /// Whether newer messages wait for the shards, to keep key order.
    blocks: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Finding {
    Fault(Fault),
    Trimmed,
    Stall(Stall),
}

/// The texts of a problem. `clause` is its detail, without the shards and the full stop.
struct Description {
    kind: Kind,
    title: &'static str,
    clause: String,
    next_step: NextStep,
}

impl Stall {
    /// A shard that has an owner may be doing well for all other keys, unless its report says otherwise.
    fn severity(self, sample: &Sample, shard: u32) -> Severity {
        match self {
            Stall::Hung | Stall::Unreported if !sample.holds_up_other_keys(shard) => Severity::Warning,
            _ => Severity::Error,
        }
    }
}

/// Lists a group's lost messages, stalls and failing keys.
pub(super) fn find(key: &GroupKey, sample: &Sample, timeout: Duration) -> Vec<Problem> {
    let Sample { group, shards, wait, drains, .. } = sample;
    let mut rows: BTreeMap<Row<'_>, Vec<(u32, &ShardState)>> = BTreeMap::new();
    for (index, state) in shards {
        let owner = group.owner(*index);
        let blocks = wait.blocking.contains(*index);
        let loss = |finding, blocks| Row { finding, severity: Severity::Error, owner, blocks };
        let fault = state.fault.filter(|_| group.read_set.contains(*index));
        let missing = fault.map(|fault| loss(Finding::Fault(fault), blocks));
        let trimmed = state.trimmed.is_some().then(|| loss(Finding::Trimmed, false));
        let stalled = state
            .head
            .as_deref()
            .and_then(|head| stall_of(sample, *index, head, timeout))
            // A pause that only holds up a scale-in is reported with that.
            .filter(|_| !group.paused.contains(*index) || blocks)
            .map(|stall| {
                let severity = stall.severity(sample, *index);
                Row { finding: Finding::Stall(stall), severity, owner: None, blocks }
            });
        for row in [missing, trimmed, stalled].into_iter().flatten() {
            rows.entry(row).or_default().push((*index, state));
        }
    }
    let mut problems: Vec<Problem> =
        rows.iter().map(|(row, states)| describe(key, sample, row, states)).collect();
    if let Some(failures) = &sample.failures {
        let problem = failing::describe(failures, sample);
        let blocks = problem.shards.iter().any(|shard| wait.blocking.contains(shard));
        problems.push(if blocks { with_order_wait(problem) } else { problem });
    }
    problems.extend(drains.iter().map(|drain| stalled_scale_in(sample, drain)));
    problems.extend(stalled_seek(sample, timeout));
    problems
}

fn describe(key: &GroupKey, sample: &Sample, row: &Row<'_>, states: &[(u32, &ShardState)]) -> Problem {
    let shards: ShardSet = states.iter().map(|(index, _)| *index).collect();
    let owners: BTreeSet<&str> = shards.iter().filter_map(|shard| sample.group.owner(shard)).collect();
    let Description { kind, title, clause, next_step } = match row.finding {
        Finding::Fault(fault) => describe_fault(fault, states),
        Finding::Stall(stall) => describe_stall(key, sample, stall, states),
        Finding::Trimmed => Description {
            kind: Kind::Trimmed,
            title: "Messages were trimmed",
            clause: format!("trimming removed at least {}", describe_trimmed(states)),
            next_step: NextStep::new(
                "Publish them again, and replace the MAXLEN or MINID limit by a retention",
                Action::SetRetention,
            ),
        },
    };
    let only_owner = owners.first().filter(|_| owners.len() == 1);
    let place = match only_owner {
        Some(id) => format!("{} of member {id:?}", shards.describe()),
        None if owners.is_empty() => shards.describe(),
        None => format!("{} of {} members", shards.describe(), owners.len()),
    };
    let problem = Problem {
        member_id: only_owner.map(|id| (*id).to_owned()),
        next_step: Some(next_step),
        ..Problem::new(kind, row.severity, shards, title, sentence(&format!("in {place}, {clause}")))
    };
    if row.blocks { with_order_wait(problem) } else { problem }
}

/// Adds that other shards wait for the problem's shards.
fn with_order_wait(problem: Problem) -> Problem {
    let detail =
        format!("{} (newer messages wait for this, to keep key order)", problem.detail.trim_end_matches('.'));
    Problem { detail: sentence(&detail), ..problem }
}

/// Describes the messages that trimming has removed, as in "3 unread messages and 1 pending message".
fn describe_trimmed(states: &[(u32, &ShardState)]) -> String {
    let mut unread = 0_u64;
    let mut pending = 0_u64;
    for trimmed in states.iter().filter_map(|(_, state)| state.trimmed.as_deref()) {
        unread = unread.saturating_add(trimmed.unread);
        pending = pending.saturating_add(trimmed.pending);
    }
    let mut parts = Vec::new();
    if unread > 0 {
        parts.push(pluralize(unread, "unread message"));
    }
    if pending > 0 {
        parts.push(pluralize(pending, "pending message"));
    }
    parts.join(" and ")
}

fn describe_backlog(states: &[(u32, &ShardState)]) -> String {
    Backlog::sum(states.iter().filter_map(|(_, state)| state.backlog)).describe()
}

/// Describes shards that the group cannot read at all.
fn describe_fault(fault: Fault, states: &[(u32, &ShardState)]) -> Description {
    let (title, clause, step) = match fault {
        Fault::WrongType => (
            "A shard is no stream",
            "the key is not a stream".to_owned(),
            "Rename the key, and repair the shards",
        ),
        Fault::KeyMissing => (
            "A shard is missing",
            "the key does not exist, so its messages are lost".to_owned(),
            "Restore the key from a backup, or repair the shards",
        ),
        Fault::GroupMissing => (
            "The Redis consumer group is missing",
            format!("the Redis consumer group does not exist, with {}", describe_backlog(states)),
            "Repair the shards",
        ),
    };
    Description {
        kind: Kind::ShardMissing,
        title,
        clause,
        next_step: NextStep::new(step, Action::RepairShards),
    }
}

/// Describes shards that make no progress.
fn describe_stall(
    key: &GroupKey,
    sample: &Sample,
    stall: Stall,
    states: &[(u32, &ShardState)],
) -> Description {
    let backlog = describe_backlog(states);
    let heads = || states.iter().filter_map(|(index, state)| Some((*index, state.head.as_deref()?)));
    let elapsed = format_duration(heads().map(|(_, head)| sample.at - head.since).min().unwrap_or_default());
    let oldest = match heads().filter_map(|(index, head)| Some((head.pending_id?, index))).min() {
        Some((id, index)) => format!("message {id} in {}", shard_key(key.stream_prefix(), index)),
        None => "the oldest message".to_owned(),
    };
    let no_progress = format!("{oldest} has made no progress for {elapsed}, with {backlog}");
    let check_log = NextStep::new("Check the consumer's log, and restart it if it hangs", Action::ShowKeys);
    match stall {
        Stall::Stranded => Description {
            kind: Kind::Stranded,
            title: "Messages are stranded",
            clause: format!("{backlog} arrived after the scale-in and will not be read"),
            next_step: NextStep::new(
                "Stop the producer that uses the old shard count, and add the shards again",
                Action::Resize {
                    shard_count: states.last().map_or(0, |(index, _)| *index).saturating_add(1),
                },
            ),
        },
        Stall::Rewound => describe_rewound(states),
        Stall::NoConsumer => Description {
            kind: Kind::NoConsumer,
            title: "No consumer",
            clause: format!("there has been no consumer and no progress for {elapsed}, with {backlog}"),
            next_step: NextStep::new(
                if sample.group.has_members {
                    "Find out why no member reads these shards"
                } else {
                    "Start a consumer, or delete the group if it is no longer needed"
                },
                Action::ShowMembers,
            ),
        },
        Stall::Paused => Description {
            kind: Kind::Stalled,
            title: "A pause holds up other shards",
            clause: format!("reading has been paused for {elapsed}, with {backlog}"),
            next_step: NextStep::new("Resume the group", Action::Resume),
        },
        Stall::Hung => {
            let jobs = states.iter().filter_map(|(index, _)| sample.activity.get(index)?.job.as_ref());
            let job = jobs.min_by_key(|job| job.since).map(|job| job.describe(sample.at)).unwrap_or_default();
            Description {
                kind: Kind::Stalled,
                title: "A handler hangs",
                clause: format!("{job}, which is longer than the rebalance timeout"),
                next_step: NextStep::new("Restart the member that runs it", Action::ShowKeys),
            }
        }
        Stall::Unexplained => Description {
            kind: Kind::Stalled,
            title: "No progress",
            clause: format!("{no_progress}, and the consumer's report gives no reason"),
            next_step: check_log,
        },
        Stall::Unreported => Description {
            kind: Kind::Stalled,
            title: "A message is waiting",
            clause: format!("{no_progress}, and the client does not report why"),
            next_step: check_log,
        },
    }
}

/// Describes removed shards whose drained messages are unfinished again. Only a seek replays them in key order.
fn describe_rewound(states: &[(u32, &ShardState)]) -> Description {
    let heads = states.iter().filter_map(|(_, state)| state.head.as_deref());
    let oldest = heads.filter_map(|head| head.pending_id.or(head.next_id)).min().unwrap_or_default();
    let to = Timestamp::from_millis(oldest.milliseconds.cast_signed());
    Description {
        kind: Kind::Stranded,
        title: "A replay is incomplete",
        clause: format!(
            "the position has moved back, as when a failover loses a seek, and {} from before the scale-in will \
             not be read",
            describe_backlog(states)
        ),
        next_step: NextStep::new(
            format!("Repeat the seek for all shards, to {to} or earlier; a resize would break key order"),
            Action::Seek { to },
        ),
    }
}

/// Reports a seek that has outlasted the time that members have to release their shards.
fn stalled_seek(sample: &Sample, timeout: Duration) -> Option<Problem> {
    let (_, shards) = sample.group.seek.as_ref()?;
    let elapsed = sample.at - sample.seeking_since;
    (elapsed > sample.group.rebalance_timeout.saturating_add(timeout)).then(|| {
        let detail =
            format!("The seek of {} has not finished after {}.", shards.describe(), format_duration(elapsed));
        Problem::new(Kind::Stalled, Severity::Error, shards.clone(), "The seek does not finish", detail)
            .with_next_step("Check the coordinator's log, or cancel the seek", Action::CancelSeek)
    })
}

/// Reports a stalled drain on the group that causes it, or on every group if that is unmanaged.
fn stalled_scale_in(sample: &Sample, drain: &StalledDrain) -> Problem {
    let StalledDrain { consumer_group: name, is_coordinated, shards, since } = drain;
    let waits_only_for_retries = |shard: u32| {
        sample.activity.get(&shard).is_some_and(Activity::is_head_retried)
            && !sample.holds_up_other_keys(shard)
    };
    if *is_coordinated && shards.iter().all(waits_only_for_retries) {
        let title = "The resize waits for blocked keys";
        let detail = format!(
            "Failing or declined keys still have messages in {}, but no other key waits for them.",
            shards.describe()
        );
        let problem = Problem::new(Kind::ResizeBlocked, Severity::Warning, shards.clone(), title, detail)
            .with_next_step("Fix the cause, or skip the keys' messages", Action::ShowKeys);
        return Problem { since: Some(*since), ..problem };
    }
    let group = &sample.group;
    let owner = if *is_coordinated { shards.iter().find_map(|shard| group.owner(shard)) } else { None };
    let (reader, step, action) = match owner {
        _ if *is_coordinated && shards.iter().any(|shard| group.paused.contains(shard)) => {
            (format!("group {name:?}, which is paused,"), "Resume the group", Action::Resume)
        }
        // Evicting a member during a slow message causes a redelivery, so that is not the first step.
        Some(id) => (format!("member {id:?}"), "Look for a failing or hanging message", Action::ShowKeys),
        None if *is_coordinated => (
            format!("group {name:?}, which has no consumer,"),
            "Start a consumer, or roll the resize back",
            Action::ShowResize,
        ),
        None => (
            format!("unmanaged consumer group {name:?}"),
            "If nothing reads it any more, give up its position and backlog on every shard",
            Action::RemoveFromRedis { consumer_group: name.clone() },
        ),
    };
    let detail = sentence(&format!("{reader} is not draining {}", shards.describe()));
    let problem =
        Problem::new(Kind::ResizeBlocked, Severity::Error, shards.clone(), "The resize is blocked", detail);
    Problem {
        member_id: owner.map(str::to_owned),
        since: Some(*since),
        ..problem.with_next_step(step, action)
    }
}
