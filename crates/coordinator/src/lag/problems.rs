//! Finds the errors that samples show, and describes each with a hint. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_core::ShardSet;
use rsc_protocol::keys::shard_key;
use rsc_protocol::lag::Backlog;
use rsc_protocol::pending::KeyState;
use rsc_protocol::problems::{Problem, ProblemKind as Kind, Severity};
use rsc_protocol::{GroupKey, pluralize, shell_quote};
use tokio::time::Instant;

use super::drains::StalledDrain;
use super::reports::Activity;
use super::sampler::Sample;
use super::shard::{Advances, Fault, Head, ShardState};
use crate::stream::shell_arguments;

/// The shards that share one row have the same value of this.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Row<'s> {
    kind: Kind,
    fault: Option<Fault>,
    stall: Option<Stall>,
    /// `None` for stalled shards, so that those of all members share a row.
    owner: Option<&'s str>,
    /// Whether newer messages wait for the shards, to keep key order.
    blocks: bool,
}

/// Why a shard's oldest message has not been finished in time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stall {
    Stranded,
    Paused,
    NoConsumer,
    /// The group's [`Failures`](super::failing::Failures) describe it.
    Failing,
    /// A handler has run for longer than any job should.
    Hung,
    NoProgress,
    /// Later messages are acknowledged.
    Overtaken,
}

impl Stall {
    fn kind(self) -> Kind {
        match self {
            Stall::Stranded => Kind::Stranded,
            Stall::NoConsumer => Kind::NoConsumer,
            Stall::Failing => Kind::Failing,
            Stall::Paused | Stall::Hung | Stall::NoProgress | Stall::Overtaken => Kind::Stalled,
        }
    }
}

/// Lists a group's errors and its failing keys, in the order of their kinds.
pub(super) fn find(key: &GroupKey, sample: &Sample, timeout: Duration) -> Vec<Problem> {
    let Sample { group, shards, wait, drains, .. } = sample;
    let advances = advances_by_member(sample);
    let mut rows: BTreeMap<Row<'_>, Vec<(u32, &ShardState)>> = BTreeMap::new();
    for (index, state) in shards {
        let owner = group.owner(*index);
        let blocks = wait.blocking.contains(*index);
        let fault = if group.read_set.contains(*index) { state.fault } else { None };
        let missing = fault.map(|_| Row { kind: Kind::ShardMissing, fault, stall: None, owner, blocks });
        let trimmed = state.trimmed.is_some().then_some(Row {
            kind: Kind::Trimmed,
            fault: None,
            stall: None,
            owner,
            blocks: false,
        });
        let stalled = state
            .head
            .as_deref()
            .and_then(|head| stall_of(sample, *index, head, &advances, timeout))
            .filter(|stall| *stall != Stall::Failing)
            // A pause that only holds up a scale-in is reported with that.
            .filter(|_| !group.paused.contains(*index) || blocks)
            .map(|stall| Row { kind: stall.kind(), fault: None, stall: Some(stall), owner: None, blocks });
        for row in [missing, trimmed, stalled].into_iter().flatten() {
            rows.entry(row).or_default().push((*index, state));
        }
    }
    let mut problems: Vec<Problem> =
        rows.iter().map(|(row, states)| describe(key, sample, row, states)).collect();
    if let Some(failures) = &sample.failures {
        let problem = failures.describe(key, sample);
        let blocks = problem.shards.iter().any(|shard| wait.blocking.contains(shard));
        problems.push(if blocks { with_order_wait(key, problem) } else { problem });
    }
    problems.extend(drains.iter().map(|drain| stalled_scale_in(sample, drain)));
    problems.extend(stalled_seek(key, sample, timeout));
    problems.sort_by_key(|problem| problem.kind);
    problems
}

fn describe(key: &GroupKey, sample: &Sample, row: &Row<'_>, states: &[(u32, &ShardState)]) -> Problem {
    let shards: ShardSet = states.iter().map(|(index, _)| *index).collect();
    let owners: BTreeSet<&str> = shards.iter().filter_map(|shard| sample.group.owner(shard)).collect();
    let (message, hint) = match (row.fault, row.stall) {
        (Some(fault), _) => describe_fault(key, fault, states),
        (None, Some(stall)) => describe_stall(key, sample, stall, owners.len(), states),
        (None, None) => (
            format!("trimming removed at least {}", describe_trimmed(states)),
            "publish the messages again, and raise or remove the MAXLEN or MINID limit".to_owned(),
        ),
    };
    let only_owner = owners.first().filter(|_| owners.len() == 1);
    let place = match only_owner {
        Some(id) => format!("{} of member {id:?}", shards.describe()),
        None if owners.is_empty() => shards.describe(),
        None => format!("{} of {} members", shards.describe(), owners.len()),
    };
    let problem = Problem::new(row.kind, Severity::Error, shards, format!("{place}: {message}"));
    let problem = Problem { member_id: only_owner.map(|id| (*id).to_owned()), ..problem.with_hint(hint) };
    if row.blocks { with_order_wait(key, problem) } else { problem }
}

/// Adds that other shards wait for the problem's shards, and the override.
fn with_order_wait(key: &GroupKey, mut problem: Problem) -> Problem {
    problem.message += "; newer messages wait for this to keep key order";
    let hint = problem.hint.take().unwrap_or_default();
    problem
        .with_hint(format!("{hint}; to give up that order, run rsc give-up-order {}", shell_arguments(key)))
}

/// Returns the shards without progress for `timeout`, and since when they have had none.
pub(super) fn stuck_shards(sample: &Sample, timeout: Duration) -> Vec<(u32, Instant)> {
    let advances = advances_by_member(sample);
    let heads = sample.shards.iter().filter_map(|(index, state)| Some((*index, state.head.as_deref()?)));
    let stuck = heads.filter(|(index, head)| stall_of(sample, *index, head, &advances, timeout).is_some());
    stuck.map(|(index, head)| (index, head.since)).collect()
}

/// Returns each member's latest advances among its shards with a backlog.
pub(super) fn advances_by_member(sample: &Sample) -> BTreeMap<&str, Advances> {
    let mut advances: BTreeMap<&str, Advances> = BTreeMap::new();
    for (index, state) in &sample.shards {
        if let (Some(owner), Some(head)) = (sample.group.owner(*index), &state.head) {
            let latest = advances.entry(owner).or_default();
            latest.last = latest.last.max(head.advances.last);
            latest.second_last = latest.second_last.max(head.advances.second_last);
        }
    }
    advances
}

/// Returns the stall of a shard whose oldest message has waited for `timeout` without a harmless reason.
fn stall_of(
    sample: &Sample,
    shard: u32,
    head: &Head,
    advances: &BTreeMap<&str, Advances>,
    timeout: Duration,
) -> Option<Stall> {
    let group = &sample.group;
    let activity = sample.activity.get(&shard);
    if activity.is_some_and(Activity::is_hung) {
        return Some(Stall::Hung);
    }
    if sample.at - head.since < timeout {
        return None;
    }
    if !group.read_set.contains(shard) {
        return Some(Stall::Stranded);
    }
    if group.paused.contains(shard) {
        return Some(Stall::Paused);
    }
    let Some(owner) = group.owner(shard) else { return Some(Stall::NoConsumer) };
    // The brief failures of other keys do not explain why the oldest message waits.
    let is_head_failing = activity.is_some_and(|activity| activity.head_state == Some(KeyState::Failing));
    let failures = sample.failures.as_ref().filter(|failures| failures.shards.contains(shard));
    if failures.is_some_and(|failures| is_head_failing || failures.severity == Severity::Error) {
        return Some(Stall::Failing);
    }
    if head.is_overtaken {
        return Some(Stall::Overtaken);
    }
    // Reports are optional. A slow member may serve its shards one after another without saying so, and
    // this shard is then waiting in line until the member stops, or has served another shard twice.
    let member = advances.get(owner).copied().unwrap_or_default();
    let is_working = member.last.is_some_and(|last| sample.at - last < timeout);
    if is_working && !member.has_advanced_twice_since(head.since) { None } else { Some(Stall::NoProgress) }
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

/// Returns the message and the hint for shards that the group cannot read at all.
fn describe_fault(key: &GroupKey, fault: Fault, states: &[(u32, &ShardState)]) -> (String, String) {
    let repair = format!("run rsc repair shards {}", shell_quote(key.stream_prefix()));
    match fault {
        Fault::WrongType => ("the key is not a stream".to_owned(), format!("rename the key, then {repair}")),
        Fault::KeyMissing => (
            "the key does not exist, so its messages are lost".to_owned(),
            format!("restore the key from a backup, or {repair}"),
        ),
        Fault::GroupMissing => {
            (format!("the Redis consumer group does not exist, with {}", describe_backlog(states)), repair)
        }
    }
}

/// Returns the message and the hint for shards that make no progress. They have `owners` members.
fn describe_stall(
    key: &GroupKey,
    sample: &Sample,
    stall: Stall,
    owners: usize,
    states: &[(u32, &ShardState)],
) -> (String, String) {
    let backlog = describe_backlog(states);
    let heads = || states.iter().filter_map(|(index, state)| Some((*index, state.head.as_deref()?)));
    let seconds = heads().map(|(_, head)| (sample.at - head.since).as_secs()).min().unwrap_or(0);
    let oldest = heads().filter_map(|(index, head)| Some((head.pending_id?, index))).min();
    let oldest = match oldest {
        Some((id, index)) => {
            format!("; the oldest pending message is {id} in {}", shard_key(key.stream_prefix(), index))
        }
        None => String::new(),
    };
    let names = shell_arguments(key);
    let check_logs = match owners {
        1 => "look for a failing handler in the member's log; if the member hangs, restart it",
        _ => "several members are affected, so look in their logs for a service that they all need",
    };
    match stall {
        Stall::Stranded => (
            format!("{backlog} arrived after the scale-in and will not be read"),
            format!(
                "stop the producer that uses the old shard count, then run rsc scale {} {}",
                shell_quote(key.stream_prefix()),
                states.last().map_or(0, |(index, _)| *index).saturating_add(1)
            ),
        ),
        Stall::NoConsumer => (
            format!("no consumer, and no progress for {seconds}s with {backlog}"),
            if sample.group.has_members {
                "the group has members, so its other problems say why none reads these shards".to_owned()
            } else {
                "start a consumer, or delete the group if it is no longer needed".to_owned()
            },
        ),
        Stall::Paused => (format!("paused for {seconds}s with {backlog}"), format!("run rsc resume {names}")),
        Stall::Hung => {
            let jobs = states.iter().filter_map(|(index, _)| sample.activity.get(index)?.job.as_ref());
            let job = jobs.min_by_key(|job| job.since).map(|job| job.describe(sample.at)).unwrap_or_default();
            (
                format!("{job}, which is longer than the rebalance timeout"),
                format!("restart the member that runs it; to see its key: rsc pending {names}"),
            )
        }
        Stall::Overtaken => (
            format!("a message has been pending for {seconds}s while later ones are acknowledged{oldest}"),
            format!("look for that message in its member's log; to see its key: rsc pending {names}"),
        ),
        Stall::NoProgress | Stall::Failing => {
            (format!("no progress for {seconds}s with {backlog}{oldest}"), check_logs.to_owned())
        }
    }
}

/// Reports a seek that has outlasted the time that members have to release their shards.
fn stalled_seek(key: &GroupKey, sample: &Sample, timeout: Duration) -> Option<Problem> {
    let (_, shards) = sample.group.seek.as_ref()?;
    let elapsed = sample.at - sample.seeking_since;
    let names = shell_arguments(key);
    (elapsed > sample.group.rebalance_timeout.saturating_add(timeout)).then(|| {
        let message =
            format!("{}: the seek has not finished after {}s", shards.describe(), elapsed.as_secs());
        Problem::new(Kind::Stalled, Severity::Error, shards.clone(), message)
            .with_hint(format!("check the coordinator's log, or run rsc seek {names} --cancel"))
    })
}

/// Reports a stalled drain on the group that causes it, or on every group if that is unmanaged.
fn stalled_scale_in(sample: &Sample, drain: &StalledDrain) -> Problem {
    let StalledDrain { consumer_group: name, is_coordinated, shards, since } = drain;
    let group = &sample.group;
    let owner = if *is_coordinated { shards.iter().find_map(|shard| group.owner(shard)) } else { None };
    let (reader, hint) = match owner {
        _ if *is_coordinated && shards.iter().any(|shard| group.paused.contains(shard)) => {
            (format!("group {name:?}, which is paused,"), "resume it with rsc resume")
        }
        Some(id) => (
            format!("member {id:?}"),
            "check the consumer first, because evicting it during a slow message causes redelivery; if \
             rsc pending shows a failing message, fix the handler or skip the message; if the consumer \
             hangs, stop its process and evict it with rsc evict",
        ),
        None if *is_coordinated => (
            format!("group {name:?}, which has no consumer,"),
            "start a consumer, roll the resize back, or give up the group's position and backlog on every \
             shard with rsc delete --from-redis --force",
        ),
        None => (
            format!("unmanaged consumer group {name:?}"),
            "check its consumers; if nothing reads it any more, give up its position and backlog on every \
             shard with rsc delete --from-redis",
        ),
    };
    let message = format!("the resize is blocked: {reader} is not draining {}", shards.describe());
    Problem {
        member_id: owner.map(str::to_owned),
        since: Some(*since),
        ..Problem::new(Kind::ResizeBlocked, Severity::Error, shards.clone(), message).with_hint(hint)
    }
}
