//! Finds the errors that samples show, and describes each with a hint. Performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_core::ShardSet;
use rsc_protocol::keys::shard_key;
use rsc_protocol::lag::Backlog;
use rsc_protocol::problems::{Problem, ProblemKind as Kind, Severity};
use rsc_protocol::{GroupKey, pluralize, shell_quote};
use tokio::time::Instant;

use super::drains::StalledDrain;
use super::sampler::Sample;
use super::shard::{Advances, Fault, Head, ShardState};
use crate::stream::shell_arguments;

/// Lists a group's errors, most serious first, with one row per kind and owner.
pub(super) fn find(key: &GroupKey, sample: &Sample, timeout: Duration) -> Vec<Problem> {
    let Sample { group, shards, at, wait, drains, .. } = sample;
    let advances = advances_by_member(sample);
    let mut rows: BTreeMap<_, Vec<(u32, &ShardState)>> = BTreeMap::new();
    for (index, state) in shards {
        let owner = group.owner(*index);
        let fault = if group.read_set.contains(*index) { state.fault } else { None };
        let missing = fault.map(|_| Kind::ShardMissing);
        let trimmed = state.trimmed.is_some().then_some(Kind::Trimmed);
        let stall =
            state.head.as_deref().and_then(|head| stall_kind(sample, *index, head, &advances, timeout));
        // A pause that only holds up a scale-in is reported with that.
        let stall = stall.filter(|_| !group.paused.contains(*index) || wait.blocking.contains(*index));
        for kind in [missing, trimmed, stall].into_iter().flatten() {
            let blocks = kind != Kind::Trimmed && wait.blocking.contains(*index);
            rows.entry((kind, fault, owner, blocks)).or_default().push((*index, state));
        }
    }
    let mut problems = Vec::new();
    for ((kind, fault, owner, blocks), shards) in rows {
        let (mut message, mut hint) = match fault {
            Some(fault) => describe_fault(key, fault, &shards),
            None => describe(key, kind, owner, &shards, *at),
        };
        if kind == Kind::NoConsumer && group.has_members {
            hint = "the group has members, so its other problems say why none reads these shards".to_owned();
        }
        if blocks {
            message += "; newer messages wait for this to keep key order";
            hint += &format!(
                "; to give up that order, run rsc give-up-order {} --reason TEXT",
                shell_arguments(key)
            );
        }
        let shards: ShardSet = shards.iter().map(|(index, _)| *index).collect();
        let place = match owner {
            Some(id) => format!("{} of member {id:?}", shards.describe()),
            None => shards.describe(),
        };
        let problem = Problem::new(kind, Severity::Error, shards, format!("{place}: {message}"));
        problems.push(Problem { member_id: owner.map(str::to_owned), ..problem.with_hint(hint) });
    }
    problems.extend(drains.iter().map(|drain| stalled_scale_in(sample, drain)));
    problems.extend(stalled_seek(key, sample, timeout));
    problems.sort_by_key(|problem| problem.kind);
    problems
}

/// Returns the shards without progress for `timeout`, and since when they have had none.
pub(super) fn stuck_shards(sample: &Sample, timeout: Duration) -> Vec<(u32, Instant)> {
    let advances = advances_by_member(sample);
    let heads = sample.shards.iter().filter_map(|(index, state)| Some((*index, state.head.as_deref()?)));
    let stuck = heads.filter(|(index, head)| stall_kind(sample, *index, head, &advances, timeout).is_some());
    stuck.map(|(index, head)| (index, head.since)).collect()
}

/// Returns each member's latest advances among its shards with a backlog.
fn advances_by_member(sample: &Sample) -> BTreeMap<&str, Advances> {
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

/// Returns the problem of a shard whose oldest message has not been finished within `timeout`.
fn stall_kind(
    sample: &Sample,
    shard: u32,
    head: &Head,
    advances: &BTreeMap<&str, Advances>,
    timeout: Duration,
) -> Option<Kind> {
    let group = &sample.group;
    if sample.at - head.since < timeout {
        return None;
    }
    if !group.read_set.contains(shard) {
        return Some(Kind::Stranded);
    }
    if group.paused.contains(shard) {
        return Some(Kind::Stalled);
    }
    let Some(owner) = group.owner(shard) else { return Some(Kind::NoConsumer) };
    if head.queued.is_some_and(|queued| sample.at - queued.seen_at < timeout) {
        return None;
    }
    let member = advances.get(owner).copied().unwrap_or_default();
    let was_passed_over = member.second_last.is_some_and(|second_last| second_last > head.since);
    // A long job does not explain why a member that finishes other jobs has not even read this shard.
    let is_neglected = was_passed_over && head.pending_id.is_none();
    let waits_for_long_job = head.waits_for_long_job && !is_neglected;
    // A member requests a rebalance timeout that its longest job fits into.
    let timeout = if waits_for_long_job { timeout.max(group.rebalance_timeout) } else { timeout };
    if sample.at - head.since < timeout {
        return None;
    }
    if head.is_overtaken {
        return Some(Kind::MessageStuck);
    }
    // Reports are optional. A slow member may serve its shards one after another without saying so, and
    // this shard is then waiting in line until the member stops, or has served another shard twice.
    let is_working = member.last.is_some_and(|last| sample.at - last < timeout);
    if is_working && !was_passed_over { None } else { Some(Kind::Stalled) }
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
    let repair = format!("run rsc repair shards {} --reason TEXT", shell_quote(key.stream_prefix()));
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

/// Returns the message and the hint for shards that lost messages or make no progress.
fn describe(
    key: &GroupKey,
    kind: Kind,
    owner: Option<&str>,
    states: &[(u32, &ShardState)],
    now: Instant,
) -> (String, String) {
    let backlog = describe_backlog(states);
    let heads = || states.iter().filter_map(|(index, state)| Some((*index, state.head.as_deref()?)));
    let seconds = heads().map(|(_, head)| (now - head.since).as_secs()).min().unwrap_or(0);
    let oldest = heads().filter_map(|(index, head)| Some((head.pending_id?, index))).min();
    let oldest = match oldest {
        Some((id, index)) => {
            format!("; the oldest pending message is {id} in {}", shard_key(key.stream_prefix(), index))
        }
        None => String::new(),
    };
    let stream = shell_quote(key.stream_prefix());
    match kind {
        Kind::Trimmed => {
            let count = describe_trimmed(states);
            let hint = "publish the messages again, and raise or remove the MAXLEN or MINID limit";
            (format!("trimming removed at least {count}"), hint.to_owned())
        }
        Kind::Stranded => (
            format!("{backlog} arrived after the scale-in and will not be read"),
            format!(
                "stop the producer that uses the old shard count, then run rsc scale {stream} {} --reason TEXT",
                states.last().map_or(0, |(index, _)| *index).saturating_add(1)
            ),
        ),
        Kind::NoConsumer => (
            format!("no consumer, and no progress for {seconds}s with {backlog}"),
            "start a consumer, or delete the group if it is no longer needed".to_owned(),
        ),
        Kind::MessageStuck => (
            format!("a message has been pending for {seconds}s while later ones are acknowledged{oldest}"),
            format!(
                "run rsc pending {} to see its key and error, then fix the handler or skip it",
                shell_arguments(key)
            ),
        ),
        _ if owner.is_none() => (
            format!("paused for {seconds}s with {backlog}"),
            format!("run rsc resume {}", shell_arguments(key)),
        ),
        _ => (
            format!("no progress for {seconds}s with {backlog}{oldest}"),
            format!(
                "run rsc pending {} to see a failing message; if the member hangs, restart it",
                shell_arguments(key)
            ),
        ),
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
            .with_hint(format!("check the coordinator's log, or run rsc seek {names} --cancel --reason TEXT"))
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
