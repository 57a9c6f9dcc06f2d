//! Finds out from the owners' reports why messages wait.
//!
//! Samples show only that a shard's oldest message is not being finished. Its owner knows the state of each
//! key, so nothing here is inferred from turns or timing. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_group_core::ShardSet;
use rsc_protocol::format_duration;
use rsc_protocol::key_list::Coverage;
use rsc_protocol::lag::Backlog;
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::{HarmedKeys, KeyReport, KeyState, ShardReport, TakenHandlers};
use tokio::time::Instant;

use super::Sample;
use super::shard::ShardState;
use crate::stream::samples::unix_millis;

/// A summary of one shard's report.
#[derive(Default)]
pub(crate) struct Activity {
    /// The member that wrote the report.
    pub(crate) member_id: String,
    instance_id: Option<String>,
    /// Set if the shard has no complete report now, so that this is [kept](Self::kept) from an earlier sample.
    /// It is the time of that sample.
    kept_from: Option<Instant>,
    /// The call that has been running for the longest time, of those whose message has not failed.
    pub(crate) job: Option<Job>,
    pub(crate) failing: Option<Failing>,
    pub(crate) harmed: Option<HarmedKeys>,
    /// Whether the handler keeps declining the shard's oldest blocked message.
    pub(crate) keeps_declining: bool,
    /// The oldest message of the keys whose backlogs shrink.
    pub(crate) catching_up_id: Option<EntryId>,
    pub(crate) handlers_taken: Option<TakenHandlers>,
    /// The state of the shard's oldest message, if the report has it. A running retry counts as failing.
    pub(crate) head_state: Option<KeyState>,
    /// The messages that no free handler could start.
    pub(crate) blocked_messages: u64,
    /// Whether the shard's oldest message is one of them.
    pub(crate) is_head_blocked: bool,
    /// Whether any key of the shard may be waiting for another one.
    pub(crate) is_shard_blocked: bool,
    /// The oldest message that waits only for its turn.
    queued_id: Option<EntryId>,
    /// Whether a key that nothing blocks has a long queue.
    pub(crate) has_busy_key: bool,
    /// The most messages that one key has.
    longest_queue: u64,
    /// The start of that key. It is message data, which must stay out of a problem's texts.
    longest_key: Option<FieldText>,
    /// The name of the tenant with the most waiting messages, which is message data too, and their number.
    largest_tenant: Option<(FieldText, u64)>,
    pub(crate) has_idle_handlers: bool,
}

/// A handler call that has been running for a while.
pub(crate) struct Job {
    pub(crate) shard: u32,
    pub(crate) id: EntryId,
    pub(crate) member_id: String,
    pub(crate) since: Instant,
    /// The message, and those that wait for it.
    pub(crate) queue_length: u64,
    /// Whether the shard cannot be released before the call ends.
    pub(crate) holds_shard: bool,
    attempts: u64,
    running_ms: Option<u64>,
    /// Whether it has outlasted the rebalance timeout, which a member requests to fit its longest job.
    is_hung: bool,
}

/// The failing keys of one shard.
#[derive(Clone, Copy)]
pub(crate) struct Failing {
    pub(crate) keys: u64,
    /// When the first of them began to fail.
    pub(crate) since: Instant,
    oldest_id: EntryId,
}

impl Sample {
    /// Returns the name of the tenant that has the most waiting messages in these shards.
    pub(crate) fn largest_tenant(&self, shards: impl Iterator<Item = u32>) -> Option<FieldText> {
        let mut totals: BTreeMap<&[u8], u64> = BTreeMap::new();
        for (name, waiting) in shards.filter_map(|shard| self.activity.get(&shard)?.largest_tenant.as_ref()) {
            let total = totals.entry(&name.0).or_default();
            *total = total.saturating_add(*waiting);
        }
        totals.into_iter().max_by_key(|(_, total)| *total).map(|(name, _)| FieldText(name.to_vec()))
    }
}

impl Activity {
    fn of(
        sample: &Sample,
        shard: u32,
        state: &ShardState,
        report: &ShardReport,
        previous: Option<&Activity>,
        timeout: Duration,
    ) -> Self {
        let of_member = Activity {
            member_id: report.member_id.clone(),
            instance_id: report.instance_id.clone(),
            harmed: report.harmed,
            ..Activity::default()
        };
        let head_id = state.head.as_ref().and_then(|head| head.pending_id);
        let Some((head_id, backlog)) = head_id.zip(state.backlog) else { return of_member };
        // The report is up to a second old, and everything before the head has been finished since.
        let rows = || report.keys.iter().filter(|row| row.id >= head_id);
        let known_job = previous.and_then(|previous| previous.job.as_ref());
        let jobs = rows()
            .filter(|row| row.state.is_in_handler() && !is_failing(row))
            .map(|row| Job::of(sample, shard, &report.member_id, row, known_job, timeout));
        let failing = rows().filter(|row| is_failing(row)).map(|row| row.id).min().map(|oldest_id| {
            let listed = rows().filter(|row| is_failing(row)).count() as u64;
            let keys = report.failing.map_or(0, |failing| failing.count).max(listed).min(backlog.pending);
            let reported = time_before(sample.at, report.failing.map_or(0, |failing| failing.longest_ms));
            // An owner does not count the time between crashes, and a new one only estimates.
            let known = previous.and_then(|previous| previous.failing.as_ref());
            let known = known.filter(|known| known.oldest_id == oldest_id);
            let since = known.map_or(reported, |known| known.since.min(reported));
            Failing { keys, since, oldest_id }
        });
        let head = rows().find(|row| row.id == head_id);
        let listed_state = head.map(|row| if is_failing(row) { KeyState::Failing } else { row.state });
        let is_shard_blocked = report.key_list == Some(Coverage::ShardBlocked);
        let blocked_messages = match report.blocked {
            Some(_) if is_shard_blocked => backlog.lag,
            Some(blocked) => blocked.count.min(backlog.pending),
            None => 0,
        };
        let is_head_queued = [report.queued_id, report.catching_up_id].contains(&Some(head_id));
        let longest = report.keys.iter().max_by_key(|row| row.queue_length);
        Activity {
            job: jobs.min_by_key(|job| job.since),
            failing,
            keeps_declining: report.keeps_declining,
            catching_up_id: report.catching_up_id.map(|id| id.max(head_id)),
            handlers_taken: report.handlers_taken,
            head_state: listed_state.or(is_head_queued.then_some(KeyState::Busy)),
            blocked_messages,
            is_head_blocked: report.blocked.is_some_and(|blocked| blocked.oldest_id == head_id)
                || matches!(listed_state, Some(KeyState::Failing | KeyState::Delayed | KeyState::Held)),
            is_shard_blocked,
            queued_id: report.queued_id.map(|id| id.max(head_id)),
            // A busy key's first message is often finished before its row is read.
            has_busy_key: report.keys.iter().any(|row| {
                matches!(row.state, KeyState::Busy | KeyState::Running)
                    && !is_failing(row)
                    && row.queue_length > 1
            }),
            longest_queue: longest.map_or(0, |row| row.queue_length),
            longest_key: longest.and_then(|row| row.key.clone()),
            largest_tenant: report
                .tenants
                .as_ref()
                .and_then(|tenants| Some((tenants.largest.clone()?, tenants.backlogs.first()?.waiting))),
            has_idle_handlers: report.has_idle_handlers,
            ..of_member
        }
    }

    /// Returns the facts about keys that outlast their shard's move to another owner, for up to `timeout`.
    ///
    /// Otherwise every deploy would end an alarm, and add the backlog of the failing keys to the lag.
    fn kept(&self, read_at: Instant, now: Instant, state: &ShardState, timeout: Duration) -> Option<Self> {
        let kept_from = self.kept_from.unwrap_or(read_at);
        if !self.has_troubled_keys() || now - kept_from >= timeout {
            return None;
        }
        let backlog = state.backlog?;
        let has_pending = backlog.pending > 0;
        Some(Activity {
            member_id: self.member_id.clone(),
            kept_from: Some(kept_from),
            failing: self.failing.filter(|_| has_pending),
            harmed: self.harmed,
            keeps_declining: self.keeps_declining && has_pending,
            blocked_messages: self.blocked_messages.min(backlog.lag),
            is_head_blocked: self.is_head_blocked && has_pending,
            is_shard_blocked: self.is_shard_blocked,
            queued_id: self.queued_id,
            ..Activity::default()
        })
    }

    fn has_troubled_keys(&self) -> bool {
        self.failing.is_some() || self.blocked_messages > 0 || self.harmed.is_some()
    }

    /// Returns whether the shard's current owner has said why the oldest message waits.
    fn explains_head(&self) -> bool {
        let has_state = self.head_state.is_some_and(|state| state != KeyState::Unknown);
        self.kept_from.is_none() && (has_state || self.is_head_blocked)
    }

    /// Returns whether the report shows that its owner has work, and no handler for more.
    fn shows_busy_owner(&self) -> bool {
        let has_work = self.job.is_some()
            || self.queued_id.or(self.catching_up_id).is_some()
            || self.handlers_taken.is_some();
        self.kept_from.is_none() && has_work && !self.has_idle_handlers
    }

    /// Returns the key with the longest queue, and how much of the shard's `backlog` waits because of it.
    pub(crate) fn largest_key(&self, backlog: &Backlog) -> Option<(&FieldText, u64)> {
        let queue = self.longest_queue.min(backlog.pending);
        // An owner with idle handlers has stopped reading because of the messages that it already has.
        let stops_reading = self.has_idle_handlers && queue > backlog.pending / 2;
        let waiting = if stops_reading { queue.saturating_add(backlog.unread) } else { queue };
        Some((self.longest_key.as_ref()?, waiting))
    }

    /// Returns whether the handler has failed or declined the shard's oldest message.
    pub(crate) fn is_head_retried(&self) -> bool {
        matches!(self.head_state, Some(KeyState::Failing | KeyState::Delayed))
    }

    /// Returns whether a handler has run for longer than any job should.
    pub(crate) fn is_hung(&self) -> bool {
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

    /// Returns `message 17-0 in shard 3 has been running for 45 s`.
    pub(crate) fn describe(&self, now: Instant) -> String {
        let elapsed = format_duration(now - self.since);
        format!("message {} in shard {} has been running for {elapsed}", self.id, self.shard)
    }
}

/// Returns whether the last attempt that has ended was a failure.
pub(crate) fn is_failing(row: &KeyReport) -> bool {
    row.state == KeyState::Failing || (row.state.is_in_handler() && row.last_error.is_some())
}

/// Subtracts a reported duration. Any client can report any number, so it is limited to a year.
fn time_before(now: Instant, milliseconds: u64) -> Instant {
    const MAX_DURATION: Duration = Duration::from_hours(365 * 24);
    now.checked_sub(Duration::from_millis(milliseconds).min(MAX_DURATION)).unwrap_or(now)
}

/// Returns the shards whose reports may show a problem. A group that keeps up has none.
pub(crate) fn shards_to_examine(sample: &Sample, previous: Option<&Sample>, timeout: Duration) -> ShardSet {
    let group = &sample.group;
    let is_slow = |state: &ShardState| {
        state.head.as_ref().is_some_and(|head| previous.is_none() || head.seen_at < sample.at)
            || state
                .backlog
                .is_some_and(|backlog| Duration::from_millis(backlog.oldest_unacked_age_ms) > timeout)
    };
    let slow = sample.shards.iter().filter(|(_, state)| is_slow(state));
    let slow_members: BTreeSet<&str> = slow.filter_map(|(shard, _)| group.owner(*shard)).collect();
    // An outage leaves no message pending if each failure is dead-lettered.
    let has_new_dead_letters = match previous {
        Some(_) => sample.has_new_dead_letters(),
        None => sample.dead_letters.is_some_and(|count| count > 0),
    };
    let examined = sample.shards.iter().filter(|(shard, state)| {
        let Some(owner) = group.owner(*shard) else { return false };
        let known = previous.and_then(|previous| previous.activity.get(shard));
        (state.head.is_some() && slow_members.contains(owner))
            || has_new_dead_letters
            || known.is_some_and(Activity::has_troubled_keys)
    });
    examined.map(|(shard, _)| *shard).collect()
}

/// Records what the owners report, and restarts the stall timeouts of the waits that they explain.
pub(crate) fn apply(
    sample: &mut Sample,
    previous: Option<&Sample>,
    reports: &BTreeMap<u32, ShardReport>,
    timeout: Duration,
) {
    let activity_of = |(shard, state): &(u32, ShardState)| {
        let report = reports.get(shard).filter(|report| sample.group.is_from_owner(*shard, report));
        let known = previous.and_then(|previous| previous.activity.get(shard));
        let current = report.map(|report| Activity::of(sample, *shard, state, report, known, timeout));
        let kept = previous.zip(known).filter(|(_, known)| needs_earlier_facts(report, known));
        let kept = kept.and_then(|(previous, known)| known.kept(previous.at, sample.at, state, timeout));
        Some((*shard, kept.or(current)?))
    };
    sample.activity = sample.shards.iter().filter_map(activity_of).collect();

    let busy = sample.activity.values().filter(|activity| activity.shows_busy_owner());
    let busy_members: BTreeSet<&str> = busy.map(|activity| activity.member_id.as_str()).collect();
    for (shard, state) in &mut sample.shards {
        let Some(head) = &mut state.head else { continue };
        // An owner cannot report a message that it has not read, and need not read without a free handler.
        let waits_for_read = head.pending_id.is_none()
            && sample.group.owner(*shard).is_some_and(|owner| busy_members.contains(owner));
        if waits_for_read || sample.activity.get(shard).is_some_and(Activity::explains_head) {
            head.restart_timeout(sample.at);
        }
    }
}

/// Returns whether a shard has no report, or one from a new owner that is still claiming its messages.
fn needs_earlier_facts(report: Option<&ShardReport>, known: &Activity) -> bool {
    let Some(report) = report else { return true };
    let has_moved =
        known.kept_from.is_some() || !report.is_from(&known.member_id, known.instance_id.as_deref());
    has_moved && report.key_list == Some(Coverage::Partial)
}

/// Returns the age of a shard's oldest message that waits for a handler, or to be read.
///
/// That leaves out the keys that are blocked, catching up or in a long call, as far as the owner reports them.
pub(crate) fn queue_age(sample: &Sample, shard: u32, state: &ShardState) -> Duration {
    let Some((head, backlog)) = state.head.as_deref().zip(state.backlog) else { return Duration::ZERO };
    let activity = sample.activity.get(&shard);
    let is_head_set_aside = sample.retained.has_head_of(shard, state)
        || activity.is_some_and(|activity| {
            let is_in_call = activity.head_state.is_some_and(KeyState::is_in_handler);
            let is_catching_up = activity.catching_up_id.is_some();
            (activity.is_head_blocked || is_in_call || is_catching_up) && !activity.is_shard_blocked
        });
    if !is_head_set_aside {
        return Duration::from_millis(backlog.oldest_unacked_age_ms);
    }
    let oldest = activity.and_then(|activity| activity.queued_id).or(head.next_id);
    oldest.map_or(Duration::ZERO, |id| age_of(sample, id))
}

/// Returns the time from a message's publication until the sample.
pub(crate) fn age_of(sample: &Sample, id: EntryId) -> Duration {
    Duration::from_millis(sample.redis_time.map_or(0, |now| unix_millis(now).saturating_sub(id.milliseconds)))
}

/// Returns the longest wait in a shard that is not due to a blocked key or a retained job.
pub(crate) fn longest_wait(sample: &Sample, shard: u32, state: &ShardState) -> Duration {
    let job = sample.activity.get(&shard).and_then(|activity| activity.job.as_ref());
    let job_time = job.filter(|job| job.holds_shard).map_or(Duration::ZERO, |job| sample.at - job.since);
    queue_age(sample, shard, state).max(job_time)
}
