//! Finds out from the owners' reports why messages wait (protocol: "Lag and message flow").
//!
//! Samples show only that a shard's oldest message is not being finished. A report shows whether it is
//! failing, running, declined or waiting for its turn. A running handler may occupy its member's only
//! worker, so it explains a wait in any of the member's shards. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rsc_core::ShardSet;
use rsc_protocol::lag::Backlog;
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::{KeyReport, KeyState, ShardReport};
use tokio::time::Instant;

use super::problems::advances_by_member;
use super::sampler::Sample;
use super::shard::{Head, ShardState};

/// A summary of one shard's report.
#[derive(Default)]
pub(super) struct Activity {
    /// The call that has been running for the longest time, of those whose message has not failed.
    pub(super) job: Option<Job>,
    pub(super) failing: Option<Failing>,
    /// The state of the shard's oldest message, if it is listed or was recently failing. A running retry
    /// counts as failing.
    pub(super) head_state: Option<KeyState>,
    /// The most messages that one key has.
    pub(super) longest_queue: u64,
    /// The start of that key. It is message data, which must stay out of messages and hints.
    pub(super) longest_key: Option<FieldText>,
    pub(super) has_idle_handlers: bool,
    /// Whether a handler is running for a message that has failed.
    has_running_retry: bool,
}

/// A handler call that has been running for a while.
pub(super) struct Job {
    pub(super) shard: u32,
    pub(super) id: EntryId,
    pub(super) member_id: String,
    pub(super) since: Instant,
    /// The message, and those that wait for it.
    pub(super) queue_length: u64,
    /// Whether the shard cannot be released before the call ends.
    pub(super) holds_shard: bool,
    attempts: u64,
    running_ms: Option<u64>,
    /// Whether it has outlasted the rebalance timeout, which a member requests to fit its longest job.
    is_hung: bool,
}

/// The failing keys of one shard.
#[derive(Clone, Copy)]
pub(super) struct Failing {
    pub(super) keys: u64,
    /// When the first of them began to fail.
    pub(super) since: Instant,
    oldest_id: EntryId,
    /// When a sample last had a report that listed `oldest_id`.
    reported_at: Instant,
}

impl Activity {
    fn of(
        sample: &Sample,
        shard: u32,
        state: &ShardState,
        report: &ShardReport,
        previous: Option<&Activity>,
        timeout: Duration,
    ) -> Option<Self> {
        let head_id = state.head.as_ref()?.pending_id?;
        let pending = state.backlog?.pending;
        // The report is up to a second old, and everything before the head has been finished since.
        let rows = || report.keys.iter().filter(|row| row.id >= head_id);
        let known_job = previous.and_then(|previous| previous.job.as_ref());
        let jobs = rows()
            .filter(|row| row.state.is_in_handler() && !is_failing(row))
            .map(|row| Job::of(sample, shard, &report.member_id, row, known_job, timeout));
        let failing = rows().filter(|row| is_failing(row)).map(|row| row.id).min().map(|oldest_id| {
            let listed = rows().filter(|row| is_failing(row)).count() as u64;
            let keys = report.failing.map_or(0, |failing| failing.count).max(listed).min(pending);
            let reported = time_before(sample.at, report.failing.map_or(0, |failing| failing.longest_ms));
            // An owner does not count the time between crashes, and a new one only estimates.
            let known = previous.and_then(|previous| previous.failing.as_ref());
            let known = known.filter(|known| known.oldest_id == oldest_id);
            let since = known.map_or(reported, |known| known.since.min(reported));
            Failing { keys, since, oldest_id, reported_at: sample.at }
        });
        let head = rows().find(|row| row.id == head_id);
        let longest = report.keys.iter().max_by_key(|row| row.queue_length);
        Some(Activity {
            job: jobs.min_by_key(|job| job.since),
            failing,
            head_state: head.map(|row| if is_failing(row) { KeyState::Failing } else { row.state }),
            longest_queue: longest.map_or(0, |row| row.queue_length),
            longest_key: longest.and_then(|row| row.key.clone()),
            has_idle_handlers: report.has_idle_handlers,
            has_running_retry: rows().any(|row| row.state.is_in_handler() && is_failing(row)),
        })
    }

    /// Returns whether the report has listed the shard's oldest message with a reason for its wait.
    fn explains_head(&self) -> bool {
        !matches!(self.head_state, None | Some(KeyState::Busy | KeyState::Unknown))
    }

    /// Counts the shard's oldest message as failing, although the report does not say so.
    fn add_failing_head(&mut self, known: Failing) {
        // A report that lists other failing keys has at least one besides that of the oldest message.
        let keys = self.failing.map_or(known.keys, |reported| reported.keys.max(2));
        self.head_state = Some(KeyState::Failing);
        self.failing = Some(Failing { keys, ..known });
    }

    /// Returns the key with the longest queue, and how much of the shard's `backlog` waits because of it.
    pub(super) fn largest_key(&self, backlog: &Backlog) -> Option<(&FieldText, u64)> {
        let queue = self.longest_queue.min(backlog.pending);
        // An owner with idle handlers has stopped reading because of the messages that it already has.
        let stops_reading = self.has_idle_handlers && queue > backlog.pending / 2;
        let waiting = if stops_reading { queue.saturating_add(backlog.unread) } else { queue };
        Some((self.longest_key.as_ref()?, waiting))
    }

    /// Returns whether a handler has run for longer than any job should.
    pub(super) fn is_hung(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.is_hung)
    }
}

impl Job {
    /// `known` is the shard's job in the previous sample.
    fn of(
        sample: &Sample,
        shard: u32,
        owner: &str,
        row: &KeyReport,
        known: Option<&Job>,
        timeout: Duration,
    ) -> Self {
        let retained_by = sample.retained.member_of(shard, row.id);
        let holds_shard = row.running_ms.is_some();
        // The job goes on ageing if its report stops changing, or passes to the shard's next owner.
        // A declined call is no attempt, so only its running time shows that another one has started.
        let is_same_call = |known: &Job| known.attempts == row.attempts && known.running_ms <= row.running_ms;
        let known = known.filter(|known| known.id == row.id && (is_same_call(known) || !holds_shard));
        let reported = time_before(sample.at, row.running_ms.unwrap_or(0));
        let since = known.map_or(reported, |known| known.since.min(reported));
        let limit = sample.group.rebalance_timeout.max(timeout);
        Job {
            shard,
            id: row.id,
            member_id: retained_by.unwrap_or(owner).to_owned(),
            since,
            queue_length: row.queue_length,
            holds_shard,
            attempts: row.attempts,
            running_ms: row.running_ms,
            is_hung: retained_by.is_none() && sample.at - since >= limit,
        }
    }

    /// Returns `message 17-0 in shard 3 has been running for 45s`.
    pub(super) fn describe(&self, now: Instant) -> String {
        let seconds = (now - self.since).as_secs();
        format!("message {} in shard {} has been running for {seconds}s", self.id, self.shard)
    }
}

/// Returns whether the last attempt that has ended was a failure.
pub(super) fn is_failing(row: &KeyReport) -> bool {
    row.state == KeyState::Failing || (row.state.is_in_handler() && row.last_error.is_some())
}

/// Subtracts a reported duration. Any client can report any number, so it is limited to a year.
fn time_before(now: Instant, milliseconds: u64) -> Instant {
    const MAX_DURATION: Duration = Duration::from_secs(365 * 24 * 3_600);
    now.checked_sub(Duration::from_millis(milliseconds).min(MAX_DURATION)).unwrap_or(now)
}

/// Returns the shards with pending messages of each member that has a shard whose oldest message has
/// not changed since the previous sample, or is older than `timeout`.
pub(super) fn shards_to_examine(sample: &Sample, timeout: Duration) -> ShardSet {
    let group = &sample.group;
    let is_slow = |state: &ShardState| {
        state.head.as_ref().is_some_and(|head| head.seen_at < sample.at)
            || state
                .backlog
                .is_some_and(|backlog| Duration::from_millis(backlog.oldest_unacked_age_ms) > timeout)
    };
    let slow = sample.shards.iter().filter(|(_, state)| is_slow(state));
    let members: BTreeSet<&str> = slow.filter_map(|(shard, _)| group.owner(*shard)).collect();
    let examined = sample.shards.iter().filter(|(shard, state)| {
        state.backlog.is_some_and(|backlog| backlog.pending > 0)
            && group.owner(*shard).is_some_and(|owner| members.contains(owner))
    });
    examined.map(|(shard, _)| *shard).collect()
}

/// Returns a shard's failures in the `previous` sample, if its oldest message may still be one of them.
///
/// A new owner's first report is empty, and a report that is newer than its sample omits a message that has
/// just been finished. Either would make a long failure look like a stall. An owner that omits the message
/// for the whole `timeout` has really stalled.
fn recent_failure(
    sample: &Sample,
    previous: &Sample,
    shard: u32,
    state: &ShardState,
    timeout: Duration,
) -> Option<Failing> {
    let known = previous.activity.get(&shard)?.failing?;
    let is_head = state.head.as_ref()?.pending_id == Some(known.oldest_id);
    let is_recent = previous.at - known.reported_at < timeout;
    // A moving shard can lack an owner for one sample. After that, it is paused or has no consumer.
    let has_owner = sample.group.owner(shard).or(previous.group.owner(shard)).is_some();
    let keys = known.keys.min(state.backlog?.pending);
    (is_head && is_recent && has_owner).then_some(Failing { keys, ..known })
}

/// Records what the owners report, and restarts the stall timeouts of the waits that this explains.
pub(super) fn apply(
    sample: &mut Sample,
    previous: Option<&Sample>,
    reports: &BTreeMap<u32, ShardReport>,
    timeout: Duration,
) {
    let group = Arc::clone(&sample.group);
    let report_of = |shard: u32| reports.get(&shard).filter(|report| group.is_from_owner(shard, report));
    let activity_of = |(shard, state): &(u32, ShardState)| {
        let known = previous.and_then(|previous| previous.activity.get(shard));
        let mut activity =
            report_of(*shard).and_then(|report| Activity::of(sample, *shard, state, report, known, timeout));
        let queued = report_of(*shard).and_then(|report| report.queued);
        if let Some(failing) =
            previous.and_then(|previous| recent_failure(sample, previous, *shard, state, timeout))
            && !activity.as_ref().is_some_and(Activity::explains_head)
            && queued.is_none_or(|queued| queued.id != failing.oldest_id)
        {
            activity.get_or_insert_default().add_failing_head(failing);
        }
        Some((*shard, activity?))
    };
    sample.activity = sample.shards.iter().filter_map(activity_of).collect();

    let behind_jobs = shards_behind_jobs(sample);
    for (shard, state) in &mut sample.shards {
        let Some(head) = &mut state.head else { continue };
        let queued = report_of(*shard).and_then(|report| report.queued);
        let started_calls =
            queued.filter(|queued| head.pending_id == Some(queued.id)).map(|queued| queued.started_calls);
        let has_started_calls = started_calls.is_some() && started_calls != head.started_calls;
        head.started_calls = started_calls.or(head.started_calls);
        let activity = sample.activity.get(shard);
        let is_explained = match activity.and_then(|activity| activity.head_state) {
            Some(KeyState::Failing) => false,
            Some(KeyState::Running | KeyState::Overdue) => !activity.is_some_and(Activity::is_hung),
            Some(KeyState::Delayed | KeyState::Held) => true,
            Some(KeyState::Busy | KeyState::Ok | KeyState::Unknown) | None => {
                // Jobs can follow each other for ever, so they excuse a message that the owner may have
                // lost only for as long as one may take.
                let may_wait = started_calls.is_some() || sample.at - head.seen_at < group.rebalance_timeout;
                has_started_calls || (may_wait && behind_jobs.contains(*shard))
            }
        };
        if is_explained {
            head.restart_timeout(sample.at);
        }
    }
}

/// Returns the shards whose oldest message may be waiting for a handler that their owner is running.
fn shards_behind_jobs(sample: &Sample) -> ShardSet {
    // A retained job occupies a worker of the former owner, although the new one reports it.
    let mut working: BTreeSet<&str> = sample.retained.members().collect();
    for (shard, activity) in &sample.activity {
        working.extend(activity.job.iter().filter(|job| !job.is_hung).map(|job| job.member_id.as_str()));
        working.extend(sample.group.owner(*shard).filter(|_| activity.has_running_retry));
    }
    let advances = advances_by_member(sample);
    // A job does not explain why a member that finishes other jobs has not even read a shard.
    let is_neglected = |owner: &str, head: &Head| {
        head.pending_id.is_none()
            && advances.get(owner).is_some_and(|member| member.has_advanced_twice_since(head.seen_at))
    };
    let waiting = sample.shards.iter().filter(|(shard, state)| {
        let owner_and_head = sample.group.owner(*shard).zip(state.head.as_deref());
        owner_and_head.is_some_and(|(owner, head)| working.contains(owner) && !is_neglected(owner, head))
    });
    waiting.map(|(shard, _)| *shard).collect()
}
