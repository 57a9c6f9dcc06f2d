//! Tracks one group's progress in one shard by comparing consecutive samples. Performs no I/O.

use std::time::Duration;

use rsc_actors::runtime::time::millis;
use tokio::time::Instant;

use rsc_protocol::Timestamp;
use rsc_protocol::lag::Backlog;
use rsc_protocol::monitoring::EntryId;
use rsc_store::{CounterScope, GroupSample, ShardSample, StreamSample};

use crate::stream::samples::{backlog, unix_millis};

const NEW_GROUP_MS: i64 = 60_000;

/// One group's latest sample of a shard, and what earlier samples showed.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardState {
    /// `None` if the key is missing or not a stream.
    pub(crate) backlog: Option<Backlog>,
    pub(crate) fault: Option<Fault>,
    /// `None` while the group has nothing to process.
    pub(crate) head: Option<Box<Head>>,
    pub(crate) trimmed: Option<Box<Trimmed>>,
    pub(crate) cursor: EntryId,
    /// The messages published and acknowledged since the previous sample, if the samples show them.
    pub(crate) throughput: Option<Throughput>,
    pub(crate) first_id: Option<EntryId>,
    pub(crate) last_generated_id: Option<EntryId>,
    max_deleted_id: Option<EntryId>,
    /// Whether counting stopped early and nothing else shows the lag, so that its change is unknown.
    is_count_capped: bool,
    /// The last [`GroupSample::passed`].
    passed: Option<u64>,
    /// The last known [`GroupSample::skipped`] within `counter_scope`.
    skipped: Option<u64>,
    counter_scope: CounterScope,
    /// Whether the group was new in its first sample, and no sample has measured `skipped` yet. All that the
    /// first measurement finds has then been trimmed since.
    awaits_first_skipped: bool,
    /// The last [`GroupSample::trimmed_pending`].
    trimmed_pending: u64,
    /// The newest message known to have been removed from the start of the stream.
    removed_id: EntryId,
}

/// The reason why a group cannot read a shard at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    WrongType,
    KeyMissing,
    GroupMissing,
}

/// Numbers of messages between two samples.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Throughput {
    pub(crate) published: u64,
    /// `None` if the change of the lag is unknown.
    pub(crate) acknowledged: Option<u64>,
}

/// The oldest message that the group has not finished.
#[derive(Clone, Debug)]
pub(crate) struct Head {
    pub(crate) pending_id: Option<EntryId>,
    pub(crate) next_id: Option<EntryId>,
    /// When a sample first showed this message as the oldest.
    pub(crate) seen_at: Instant,
    /// The start of its stall timeout: `seen_at`, or the last sample that showed a reason for its wait.
    pub(crate) since: Instant,
    /// Whether the shard has had a new owner since `seen_at`.
    pub(crate) has_changed_owner: bool,
    /// Whether a sample has failed since `seen_at`.
    pub(crate) has_seen_outage: bool,
}

/// Messages that were removed before they were acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trimmed {
    /// A lower bound of the undelivered messages.
    pub(crate) unread: u64,
    /// A lower bound of the pending messages.
    pub(crate) pending: u64,
    /// When the latest removal was detected.
    pub(crate) at: Instant,
}

impl ShardState {
    /// Builds the state that follows `previous`. `created_at` is the group's creation time.
    pub(crate) fn next(
        previous: Option<&Self>,
        sample: &ShardSample,
        name: &str,
        created_at: Timestamp,
        at: Instant,
    ) -> Self {
        let broken = |fault, backlog| ShardState { fault: Some(fault), backlog, ..ShardState::default() };
        let stream = match sample {
            ShardSample::Absent => return broken(Fault::KeyMissing, None),
            ShardSample::OtherType(_) => return broken(Fault::WrongType, None),
            ShardSample::Stream(stream) => stream,
        };
        let mut backlog = backlog(stream, name);
        let Some(group) = stream.groups.get(name) else {
            return broken(Fault::GroupMissing, Some(backlog));
        };
        // A repair or a rewind puts the cursor before messages that were removed long ago.
        let is_reset =
            previous.is_some_and(|previous| previous.fault.is_some() || group.cursor < previous.cursor);
        let previous = if is_reset { None } else { previous };
        let removed_id = removed_id(stream, group);
        let lost = if is_reset { 0 } else { count_trimmed(previous, stream, group, created_at) };
        let known_lost_pending = previous.map_or(0, |previous| previous.trimmed_pending);
        let lost_pending = group.trimmed_pending.saturating_sub(known_lost_pending);
        let mut trimmed = previous.and_then(|previous| previous.trimmed.clone());
        if lost > 0 || lost_pending > 0 {
            let total = trimmed.get_or_insert_with(|| Box::new(Trimmed { unread: 0, pending: 0, at }));
            total.unread = total.unread.saturating_add(lost);
            total.pending = total.pending.saturating_add(lost_pending);
            total.at = at;
        }
        let head = Head::next(previous, group, at);
        if let Some(head) = head.as_ref().filter(|head| head.pending_id.or(head.next_id).is_none()) {
            // The oldest message was not read, because it may be large.
            backlog.oldest_unacked_age_ms = millis(at - head.seen_at).unsigned_abs();
        }
        let skipped = known_skipped(previous, stream, group);
        let has_no_earlier_loss = match previous {
            Some(previous) => previous.has_zero_baseline(stream),
            None => !is_reset && has_counted_new_group(stream, created_at),
        };
        let from_counters = unread_from_counters(stream, group, skipped);
        if let Some(unread) = from_counters {
            backlog.unread = unread;
            backlog.lag = unread.saturating_add(group.pending);
        }
        let is_count_capped = group.unread_is_at_least && from_counters.is_none();
        let throughput = match previous {
            Some(previous) => previous.throughput(stream, &backlog, lost, is_count_capped),
            None => Some(Throughput { published: 0, acknowledged: Some(0) }),
        };
        ShardState {
            backlog: Some(backlog),
            fault: None,
            throughput,
            is_count_capped,
            first_id: stream.first_id,
            last_generated_id: stream.last_generated_id,
            max_deleted_id: stream.max_deleted_id,
            head: head.map(Box::new),
            trimmed_pending: group.trimmed_pending,
            cursor: group.cursor,
            passed: group.passed,
            skipped,
            counter_scope: stream.counter_scope,
            awaits_first_skipped: has_no_earlier_loss && skipped.is_none() && trimmed.is_none(),
            removed_id,
            trimmed,
        }
    }

    /// Returns the time from which the shard has every message, if the sample shows that it has lost some.
    pub(crate) fn history_from(&self) -> Option<Timestamp> {
        let is_trimmed = self.backlog.is_some_and(|backlog| backlog.entries_added > Some(backlog.length));
        let start = self.first_id.or(self.last_generated_id).filter(|_| is_trimmed);
        // An erasure leaves `0-1` in a shard without other deletions.
        let last_gap = start.max(self.max_deleted_id.filter(|id| id.milliseconds > 0))?;
        Some(Timestamp::from_millis(i64::try_from(last_gap.milliseconds).ok()?))
    }

    /// Returns `skipped`, unless Redis may have lost count of deliveries before the sample `stream`.
    fn comparable_skipped(&self, stream: &StreamSample) -> Option<u64> {
        self.skipped.filter(|_| stream.counter_scope.continues(self.counter_scope))
    }

    /// Returns whether all of `skipped` in the sample `stream` is a loss that has yet to be reported.
    fn has_zero_baseline(&self, stream: &StreamSample) -> bool {
        self.awaits_first_skipped && stream.counter_scope.continues(self.counter_scope)
    }

    /// Returns the unread messages that were removed before a later sample, if counters prove it.
    fn removed_since(&self, stream: &StreamSample, group: &GroupSample) -> Option<u64> {
        let passed = self.passed.zip(group.passed).map(|(before, now)| now.saturating_sub(before));
        let removed = match passed {
            // Nothing was delivered, so `entries-read` is not needed.
            Some(passed) if group.cursor == self.cursor => passed,
            _ if self.has_zero_baseline(stream) => group.skipped?,
            _ => group.skipped?.saturating_sub(self.comparable_skipped(stream)?),
        };
        let is_possible = removed <= ever_removed(stream) && passed.is_none_or(|passed| removed <= passed);
        is_possible.then_some(removed)
    }

    /// Compares this state with a later sample, before which trimming removed `lost` unread messages.
    fn throughput(
        &self,
        stream: &StreamSample,
        now: &Backlog,
        lost: u64,
        is_count_capped: bool,
    ) -> Option<Throughput> {
        let before = self.backlog?;
        let has_same_start = self.first_id.is_some() && self.first_id == stream.first_id;
        let is_untrimmed =
            (before.length == 0 || has_same_start) && self.max_deleted_id == stream.max_deleted_id;
        let published = match before.entries_added.zip(now.entries_added) {
            Some((before, now)) => now.saturating_sub(before),
            None if is_untrimmed => now.length.saturating_sub(before.length),
            None => return None,
        };
        let acknowledged = published.saturating_add(before.lag).saturating_sub(now.lag).saturating_sub(lost);
        let is_known = !self.is_count_capped && !is_count_capped;
        Some(Throughput { published, acknowledged: is_known.then_some(acknowledged) })
    }

    /// Starts the stall timeout when the oldest message was published, if the shard had no backlog
    /// `gap` ago and nothing has been acknowledged since. An idle shard is sampled rarely.
    pub(crate) fn backdate(&mut self, previous: &ShardState, gap: Duration) {
        let has_acked = self.cursor != previous.cursor
            && self.throughput.is_none_or(|throughput| throughput.acknowledged != Some(0));
        if previous.head.is_none() && previous.fault.is_none() && self.cursor >= previous.cursor && !has_acked
        {
            self.backdate_by(gap);
        }
    }

    /// Starts the stall timeout when the oldest message was published, but at most `limit` earlier.
    pub(crate) fn backdate_by(&mut self, limit: Duration) {
        if let (Some(head), Some(backlog)) = (&mut self.head, self.backlog) {
            let age = Duration::from_millis(backlog.oldest_unacked_age_ms).min(limit);
            head.since = head.since.checked_sub(age).unwrap_or(head.since);
            head.seen_at = head.since;
        }
    }
}

impl Head {
    /// Restarts the stall timeout, because the wait until `at` has a known reason.
    pub(crate) fn restart_timeout(&mut self, at: Instant) {
        self.since = at;
    }

    fn next(previous: Option<&ShardState>, group: &GroupSample, at: Instant) -> Option<Head> {
        let pending_id = group.oldest_pending_id;
        let next_id = group.next_id;
        if pending_id.is_none() && group.unread == 0 {
            return None;
        }
        let new = Head {
            pending_id,
            next_id,
            seen_at: at,
            since: at,
            has_changed_owner: false,
            has_seen_outage: false,
        };
        let Some(ShardState { head: Some(head), cursor, .. }) = previous else {
            return Some(new);
        };
        // Trimming also changes the next message, so only the cursor shows that it was delivered.
        let has_read = group.cursor != *cursor;
        if pending_id != head.pending_id || (pending_id.is_none() && has_read) {
            return Some(new);
        }
        Some(Head { next_id, ..**head })
    }
}

/// Returns a group's unread messages as its lag shows them, or an estimate where that is only a lower bound.
pub(crate) fn estimate_unread(
    previous: Option<&ShardState>,
    stream: &StreamSample,
    group: &GroupSample,
) -> u64 {
    if !group.unread_is_at_least {
        return group.unread;
    }
    let previous = previous.filter(|previous| previous.cursor <= group.cursor);
    // If the error of Redis's figure is unknown, as after a restart, it counts as none. That can refuse a
    // stream too early, whereas too low an estimate would let a burst fill Redis for all streams.
    let skipped = known_skipped(previous, stream, group).unwrap_or(0);
    if let Some(unread) = unread_from_counters(stream, group, Some(skipped)) {
        return unread;
    }
    // The messages are taken to have arrived at an even rate.
    let by_time = || {
        let span =
            |from: EntryId, to: EntryId| to.milliseconds.saturating_sub(from.milliseconds) as f64 + 1.0;
        let read_ms = span(stream.first_id?, group.cursor);
        let unread_ms = span(group.next_id?, stream.last_generated_id?);
        Some((stream.length as f64 * unread_ms / (read_ms + unread_ms)) as u64)
    };
    // A sample of large messages has no times. After trimming, such a shard has little but its backlog.
    let estimate = by_time().unwrap_or(stream.length);
    // Redis's own figure can only be too high.
    estimate.min(group.reported_unread.unwrap_or(u64::MAX)).max(group.unread)
}

/// Returns by how much Redis's own figure is too high, if this sample or an earlier one has measured that.
fn known_skipped(previous: Option<&ShardState>, stream: &StreamSample, group: &GroupSample) -> Option<u64> {
    group.skipped.or_else(|| previous?.comparable_skipped(stream))
}

/// Returns a higher number of unread messages than was counted, if Redis's own figure gives one.
///
/// That figure can include `skipped` messages, so it is used only if an earlier sample measured those.
fn unread_from_counters(stream: &StreamSample, group: &GroupSample, skipped: Option<u64>) -> Option<u64> {
    let unread = group.reported_unread?.checked_sub(skipped?)?;
    (group.unread_is_at_least && (group.unread..stream.length).contains(&unread)).then_some(unread)
}

/// Returns the number of messages that were ever removed from the stream, or `u64::MAX` if unknown.
fn ever_removed(stream: &StreamSample) -> u64 {
    stream.entries_added.map_or(u64::MAX, |added| added.saturating_sub(stream.length))
}

/// Returns the newest message that is known to be missing from the start of the stream.
///
/// Redis generates consecutive sequence numbers, so a first message `5-3` implies a former `5-2`.
fn removed_id(stream: &StreamSample, group: &GroupSample) -> EntryId {
    if !group.is_at_start {
        return EntryId::MIN;
    }
    match group.next_id {
        None => stream.last_generated_id.unwrap_or(EntryId::MIN),
        Some(first) if first.sequence > 0 => first.previous().unwrap_or(EntryId::MIN),
        Some(_) => EntryId::MIN,
    }
}

/// Returns whether a group is new, and the shard's server has counted all of its deliveries, because there
/// has been no restart or failover since its creation.
fn has_counted_new_group(stream: &StreamSample, created_at: Timestamp) -> bool {
    let created_ms = unix_millis(created_at);
    let now_ms = unix_millis(stream.now);
    // An adopted Redis consumer group is older than its metadata, and so are the first messages of its shard.
    let has_only_new_messages =
        stream.first_id.is_some_and(|id| (created_ms..=now_ms).contains(&id.milliseconds));
    // The uptime is a difference of whole seconds. A server that started in the same second as the group is
    // taken to be the older one, because a script often creates a group at once.
    let elapsed_seconds = (now_ms / 1_000).saturating_sub(created_ms / 1_000);
    let is_server_older = stream.counted_seconds.is_some_and(|seconds| seconds >= elapsed_seconds);
    stream.now.since(created_at) < NEW_GROUP_MS && has_only_new_messages && is_server_older
}

/// Returns a lower bound of the undelivered messages that were trimmed since `previous`.
fn count_trimmed(
    previous: Option<&ShardState>,
    stream: &StreamSample,
    group: &GroupSample,
    created_at: Timestamp,
) -> u64 {
    // Messages from before the group existed may have been trimmed before it existed.
    let is_in_lifetime =
        |id: EntryId| (unix_millis(created_at)..=unix_millis(stream.now)).contains(&id.milliseconds);
    // The counters of Redis do not tell trimming from `XDEL`, which is deliberate.
    let deleted = stream.max_deleted_id.unwrap_or(EntryId::MIN);
    // Those of retention are behind the cursor, and remove no unread message.
    let delivered = previous.map_or(EntryId::MIN, |previous| previous.cursor);
    let may_have_deletions = stream.has_large_messages || deleted > delivered;
    let has_deletion_in_middle = stream.first_id.is_some_and(|first| deleted > first);
    let removed = removed_id(stream, group);
    // Such a deletion ends up at the start once retention has trimmed the messages before it.
    let is_gap_deleted = removed == deleted && deleted > group.cursor;
    let has_counters = !(group.is_at_start && (has_deletion_in_middle || is_gap_deleted));
    let has_new_gap = removed > group.cursor
        && !is_gap_deleted
        && is_in_lifetime(removed)
        && previous.is_none_or(|previous| previous.removed_id < removed);
    let Some(previous) = previous else {
        // On the first sample, only the counters of Redis or a gap can reveal a loss.
        let first = group.next_id.or(stream.last_generated_id);
        let has_read = group.cursor > EntryId::MIN;
        // The counters do not show when a loss happened, but in a new group it is recent.
        let is_new = stream.now.since(created_at) < NEW_GROUP_MS;
        let may_have_gap =
            group.is_at_start && stream.last_generated_id.is_none_or(|last| group.cursor < last);
        // Retention may have emptied the shard behind another group before this one existed.
        let may_have_been_emptied = stream.groups.values().any(|other| other.cursor > EntryId::MIN);
        let is_relevant = match may_have_gap {
            true => has_read || (first.is_some_and(is_in_lifetime) && !may_have_been_emptied),
            false => is_new && !may_have_deletions,
        };
        // Deliveries that the server has lost count of look like a loss.
        let has_every_delivery = !has_read
            || stream.counter_scope == CounterScope::Persistent
            || has_counted_new_group(stream, created_at);
        let is_reliable = has_counters && has_every_delivery;
        return match group.skipped {
            Some(skipped) if is_relevant && is_reliable && skipped <= ever_removed(stream) => skipped,
            // An erasure leaves a gap in the IDs, but none in the counters.
            Some(0) => 0,
            _ => u64::from(has_new_gap),
        };
    };
    if has_counters && let Some(removed) = previous.removed_since(stream, group) {
        // At the start of the stream, any removal counts as trimming.
        return if group.is_at_start || !may_have_deletions { removed } else { 0 };
    }
    // Without counters, a message was trimmed if it was next in line and is gone undelivered.
    let expected = previous.head.as_ref().and_then(|head| head.next_id);
    let unread =
        previous.backlog.filter(|backlog| !backlog.lag_is_at_least).map_or(0, |backlog| backlog.unread);
    let decrease = unread.saturating_sub(group.unread);
    if group.unread > 0 && group.next_id.is_none() {
        // The next message was not read, because it may be large.
        return if group.is_at_start && group.cursor == previous.cursor { decrease } else { 0 };
    }
    if group.is_at_start && expected.is_some_and(|id| group.cursor < id && group.next_id != Some(id)) {
        return decrease.max(1);
    }
    u64::from(has_new_gap)
}
