//! Decides which shards have a problem, and describes it with a hint. Performs no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rsc_core::ShardSet;
use rsc_protocol::keys::shard_key;
use rsc_protocol::lag::{Backlog, FlowProblem, FlowProblemKind as Kind};
use rsc_protocol::{GroupKey, pluralize, shell_quote};

use super::drains::StalledDrain;
use super::sampler::Sample;
use super::shard::{Advances, Head, ShardState};
use crate::stream::shell_arguments;

/// Lists a group's problems, most serious first, with one row per kind and owner.
pub(super) fn find(key: &GroupKey, sample: &Sample, timeout: Duration) -> Vec<FlowProblem> {
    let Sample { group, shards, at, wait, drains, .. } = sample;
    let advances = advances_by_member(sample);
    let mut rows: BTreeMap<_, Vec<(u32, &ShardState)>> = BTreeMap::new();
    for (index, state) in shards {
        let owner = group.owner(*index);
        let fault = if group.read_set.contains(*index) { state.fault } else { None };
        let trimmed = state.trimmed.is_some().then_some(Kind::Trimmed);
        let stall =
            state.head.as_deref().and_then(|head| stall_kind(sample, *index, head, &advances, timeout));
        // A pause that only holds up a scale-in is reported with that.
        let stall = stall.filter(|_| !group.paused.contains(*index) || wait.blocking.contains(*index));
        for kind in [fault, trimmed, stall].into_iter().flatten() {
            let blocks = kind != Kind::Trimmed && wait.blocking.contains(*index);
            rows.entry((kind, owner, blocks)).or_default().push((*index, state));
        }
    }
    let mut problems = Vec::new();
    let mut has_described_wait = false;
    for ((kind, owner, blocks), shards) in rows {
        let mut problem = describe(key, kind, owner, &shards, *at);
        if kind == Kind::NoConsumer && group.has_members {
            problem.hint = format!("run rsc explain {} to see why no member has it", shell_arguments(key));
        }
        if blocks {
            // The description is about the whole group, so it is given once.
            let effect = if has_described_wait {
                "newer messages wait for this too".to_owned()
            } else {
                wait.describe()
            };
            has_described_wait = true;
            problem.message += &format!("; {effect}");
            problem.hint += &format!(
                "; to give up that order, run rsc give-up-order {} --reason TEXT",
                shell_arguments(key)
            );
        }
        problems.push(problem);
    }
    problems.extend(drains.iter().map(|drain| stalled_scale_in(key, sample, drain)));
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
    if head.is_overtaken {
        return Some(Kind::MessageStuck);
    }
    // A slow member serves its shards one after another. This shard is only waiting in line until
    // the member stops, or has served another shard twice.
    let member = advances.get(owner).copied().unwrap_or_default();
    let is_working = member.last.is_some_and(|last| sample.at - last < timeout);
    let was_passed_over = member.second_last.is_some_and(|second_last| second_last > head.since);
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

fn describe(
    key: &GroupKey,
    kind: Kind,
    owner: Option<&str>,
    states: &[(u32, &ShardState)],
    now: Instant,
) -> FlowProblem {
    let shards: ShardSet = states.iter().map(|(index, _)| *index).collect();
    let place = match owner {
        Some(id) => format!("{} of member {id:?}", shards.describe()),
        None => shards.describe(),
    };
    let backlog = Backlog::sum(states.iter().filter_map(|(_, state)| state.backlog)).describe();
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
    let repair = format!("run rsc repair shards {stream} --reason TEXT");
    let (message, hint) = match kind {
        Kind::WrongType => ("the key is not a stream".to_owned(), format!("rename the key, then {repair}")),
        Kind::KeyMissing => (
            "the key does not exist, so its messages are lost".to_owned(),
            format!("restore the key from a backup, or {repair}"),
        ),
        Kind::GroupMissing => (format!("the Redis consumer group does not exist, with {backlog}"), repair),
        Kind::Trimmed => {
            let count = describe_trimmed(states);
            let hint = "publish the messages again, and raise or remove the MAXLEN or MINID limit";
            (format!("trimming removed at least {count}"), hint.to_owned())
        }
        Kind::Stranded => (
            format!("{backlog} arrived after the scale-in and will not be read"),
            format!(
                "stop the producer that uses the old shard count, then run rsc scale {stream} {} --reason TEXT",
                shards.last().unwrap_or(0).saturating_add(1)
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
    };
    FlowProblem {
        kind,
        shards,
        member_id: owner.map(str::to_owned),
        message: format!("{place}: {message}"),
        hint,
    }
}

/// Reports a seek that has outlasted the time that members have to release their shards.
fn stalled_seek(key: &GroupKey, sample: &Sample, timeout: Duration) -> Option<FlowProblem> {
    let (_, shards) = sample.group.seek.as_ref()?;
    let elapsed = sample.at - sample.seeking_since;
    let names = shell_arguments(key);
    (elapsed > sample.group.rebalance_timeout.saturating_add(timeout)).then(|| FlowProblem {
        kind: Kind::SeekStalled,
        shards: shards.clone(),
        member_id: None,
        message: format!("{}: the seek has not finished after {}s", shards.describe(), elapsed.as_secs()),
        hint: format!("run rsc explain {names} and check the coordinator's log, or run rsc seek {names} --cancel --reason TEXT"),
    })
}

/// Reports a stalled drain on the group that causes it, or on every group if that is unmanaged.
fn stalled_scale_in(key: &GroupKey, sample: &Sample, drain: &StalledDrain) -> FlowProblem {
    let StalledDrain { consumer_group: name, is_coordinated, shards, .. } = drain;
    let group = &sample.group;
    let owner = if *is_coordinated { shards.iter().find_map(|shard| group.owner(shard)) } else { None };
    let (reader, hint) = match owner {
        _ if *is_coordinated && shards.iter().any(|shard| group.paused.contains(shard)) => {
            (format!("group {name:?}, which is paused,"), "resume it with rsc resume")
        }
        Some(id) => (format!("member {id:?}"), "fix or restart the member"),
        None if *is_coordinated => (format!("group {name:?}, which has no consumer,"), "start a consumer"),
        None => (
            format!("unmanaged consumer group {name:?}"),
            "check its consumers; if nothing reads it any more, give up its position and backlog on every \
             shard with rsc delete --from-redis",
        ),
    };
    FlowProblem {
        kind: Kind::ScaleInStalled,
        shards: shards.clone(),
        member_id: owner.map(str::to_owned),
        message: format!("the scale-in is stalled: {reader} is not draining {}", shards.describe()),
        hint: format!("{hint}; see rsc migrations {}", shell_quote(key.stream_prefix())),
    }
}
