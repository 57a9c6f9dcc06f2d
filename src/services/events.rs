//! Broadcasts group changes to subscribers of `GET /monitoring/events`.
//!
//! Every commit appends to the group's history stream, whichever instance made it. While there are
//! subscribers, one task polls all histories and broadcasts new entries. A subscriber that falls
//! behind is disconnected and resumes from its last event ID through a [`Replay`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rsc_coordinator::{Coordinator, CoordinatorError};
use rsc_protocol::monitoring::{EntryId, HistoryEntry};
use rsc_protocol::{GroupKey, Timestamp};
use tokio::sync::{Notify, Semaphore, broadcast};
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Added to [`POLL_INTERVAL`] to limit the load on Redis.
const POLL_INTERVAL_PER_1000_GROUPS: Duration = Duration::from_millis(250);
/// How often to check the index for created and deleted groups.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
const ERROR_BACKOFF: Duration = Duration::from_secs(1);
/// Events a subscriber may lag before it is disconnected. Must be a power of two, because the
/// channel rounds up to one.
const CHANNEL_CAPACITY: usize = 4_096;
/// Events sent between two checks for channel capacity.
const BURST_SIZE: usize = 1_024;
/// Maximum wait for channel capacity.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum entries per history and read.
const MAX_PAGE_SIZE: usize = 64;
/// Target number of entries per replay read, over all histories.
const REPLAY_BATCH_SIZE: usize = 1_024;
/// Minimum entries per history and replay read.
const MIN_PAGE_SIZE: usize = 4;
/// Keeps long replays from overloading Redis.
const MAX_CONCURRENT_REPLAYS: usize = 2;
/// Allowance for clock skew between cluster nodes, which can reorder the IDs of different groups.
const OVERLAP_MS: u64 = 2_000;
const MAX_SUBSCRIBERS: usize = 500;

/// One history entry of one group.
#[derive(Debug)]
pub(crate) struct Event {
    pub(crate) group: GroupKey,
    pub(crate) entry: HistoryEntry,
}

/// Polls group histories and fans the entries out to subscribers.
pub(crate) struct EventHub {
    sender: broadcast::Sender<Arc<Event>>,
    subscribers: Arc<AtomicUsize>,
    subscribed: Notify,
    replay_permits: Semaphore,
}

/// A subscriber's receiver. Dropping it frees the subscriber slot.
pub(crate) struct Subscription {
    pub(crate) receiver: broadcast::Receiver<Arc<Event>>,
    /// Set once the receiver has reported missed events.
    pub(crate) lagged: bool,
    subscribers: Arc<AtomicUsize>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // A stalled connection is closed before its receiver can report the lag.
        if self.lagged || self.receiver.len() > CHANNEL_CAPACITY {
            metrics::counter!("rsc_sse_clients_dropped_total").increment(1);
        }
        self.subscribers.fetch_sub(1, Ordering::Relaxed);
        metrics::gauge!("rsc_sse_clients").decrement(1.0);
    }
}

impl Default for EventHub {
    fn default() -> Self {
        metrics::gauge!("rsc_sse_clients").set(0.0);
        EventHub {
            sender: broadcast::Sender::new(CHANNEL_CAPACITY),
            subscribers: Arc::default(),
            subscribed: Notify::new(),
            replay_permits: Semaphore::new(MAX_CONCURRENT_REPLAYS),
        }
    }
}

impl EventHub {
    /// Subscribes to future events. Returns `None` if the subscriber limit is reached.
    pub(crate) fn subscribe(&self) -> Option<Subscription> {
        let before = self.subscribers.fetch_add(1, Ordering::Relaxed);
        if before >= MAX_SUBSCRIBERS {
            self.subscribers.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        metrics::gauge!("rsc_sse_clients").increment(1.0);
        let subscription = Subscription {
            receiver: self.sender.subscribe(),
            lagged: false,
            subscribers: Arc::clone(&self.subscribers),
        };
        self.subscribed.notify_one();
        Some(subscription)
    }

    /// Runs the polling loop, which is idle while there are no subscribers.
    ///
    /// Cursors survive store errors, so events from an outage are delivered after it.
    pub(crate) async fn run(&self, coordinator: Coordinator) {
        loop {
            while self.subscribers.load(Ordering::Relaxed) == 0 {
                self.subscribed.notified().await;
            }
            let mut poller = None;
            while self.subscribers.load(Ordering::Relaxed) > 0 {
                let delay = self.poll(&coordinator, &mut poller).await.unwrap_or_else(|error| {
                    tracing::debug!(%error, "failed to poll group events");
                    ERROR_BACKOFF
                });
                tokio::time::sleep(delay).await;
            }
        }
    }

    /// Lets subscribers catch up during a burst. The wait is bounded because some may never read.
    async fn wait_for_capacity(&self) {
        let start = Instant::now();
        while self.sender.len() > CHANNEL_CAPACITY - BURST_SIZE && start.elapsed() < BACKPRESSURE_TIMEOUT {
            tokio::time::sleep(BACKPRESSURE_TIMEOUT / 20).await;
        }
    }

    /// Broadcasts new events and returns the delay until the next poll.
    async fn poll(
        &self,
        coordinator: &Coordinator,
        poller: &mut Option<Poller>,
    ) -> Result<Duration, CoordinatorError> {
        let poller = match poller {
            Some(poller) => poller,
            None => poller.insert(Poller::new(coordinator).await?),
        };
        if poller.last_discovery.is_none_or(|at| at.elapsed() >= DISCOVERY_INTERVAL) {
            for event in poller.refresh_groups(coordinator).await? {
                let _receivers = self.sender.send(Arc::new(event));
            }
        }
        poller.merge.reopen_all();
        loop {
            let events = poller.merge.next(coordinator).await?;
            if events.is_empty() {
                break;
            }
            for event in events {
                if poller.sent % BURST_SIZE == 0 {
                    self.wait_for_capacity().await;
                }
                poller.sent = poller.sent.wrapping_add(1);
                // Fails only if the last subscriber has left.
                let _receivers = self.sender.send(Arc::new(event));
            }
        }
        let thousands = u32::try_from(poller.names.len() / 1_000).unwrap_or(u32::MAX);
        Ok(POLL_INTERVAL + POLL_INTERVAL_PER_1000_GROUPS.saturating_mul(thousands))
    }
}

/// State of the polling task.
struct Poller {
    /// Initial cursor for newly discovered groups.
    start: EntryId,
    /// Groups by index entry.
    names: BTreeMap<String, GroupKey>,
    last_discovery: Option<Instant>,
    merge: HistoryMerge,
    sent: usize,
}

impl Poller {
    async fn new(coordinator: &Coordinator) -> Result<Self, CoordinatorError> {
        let now = u64::try_from(coordinator.queries().store_time().await?.as_millis()).unwrap_or(0);
        let start = EntryId { milliseconds: now.saturating_sub(OVERLAP_MS), sequence: 0 };
        Ok(Poller {
            start,
            names: BTreeMap::new(),
            last_discovery: None,
            merge: HistoryMerge::new(MAX_PAGE_SIZE),
            sent: 0,
        })
    }

    /// Syncs the group list with the index and returns an event for each deleted group.
    ///
    /// A group that leaves the index without a tombstone is kept: the index may have been lost, and
    /// will be rebuilt.
    async fn refresh_groups(&mut self, coordinator: &Coordinator) -> Result<Vec<Event>, CoordinatorError> {
        let mut names = self.names.clone();
        coordinator.queries().refresh_names(&mut names).await?;
        let mut deleted = Vec::new();
        for (entry, group) in &self.names {
            if names.contains_key(entry) {
                continue;
            }
            match coordinator.queries().deleted_at(group).await? {
                Some(at) => deleted.push((group.clone(), at)),
                None => {
                    names.insert(entry.clone(), group.clone());
                }
            }
        }
        // Deleting a group also deletes its history, so the event is synthesized.
        let deletion = |(group, at): (GroupKey, Timestamp)| {
            let last = self.merge.remove(&group).unwrap_or(self.start);
            let at = EntryId { milliseconds: u64::try_from(at.as_millis()).unwrap_or(0), sequence: 0 };
            let id = last.next().unwrap_or(last).max(at);
            Event { group, entry: HistoryEntry { id, entry: serde_json::json!({"deleted": true}) } }
        };
        let deletions = deleted.into_iter().map(deletion).collect();
        names.values().for_each(|group| self.merge.add(group, self.start));
        self.names = names;
        self.last_discovery = Some(Instant::now());
        Ok(deletions)
    }
}

/// Merges group histories in ID order, buffering one page per history.
struct HistoryMerge {
    histories: BTreeMap<GroupKey, HistoryCursor>,
    /// Page size per history.
    limit: usize,
}

struct HistoryCursor {
    after: EntryId,
    buffered: VecDeque<HistoryEntry>,
    may_have_more: bool,
}

impl HistoryCursor {
    fn needs_read(&self) -> bool {
        self.may_have_more && self.buffered.is_empty()
    }
}

impl HistoryMerge {
    fn new(limit: usize) -> Self {
        HistoryMerge { histories: BTreeMap::new(), limit }
    }

    /// Starts following a history after the given ID, unless it is already followed.
    fn add(&mut self, group: &GroupKey, after: EntryId) {
        if !self.histories.contains_key(group) {
            self.histories.insert(
                group.clone(),
                HistoryCursor { after, buffered: VecDeque::new(), may_have_more: true },
            );
        }
    }

    /// Stops following a history and returns its cursor.
    fn remove(&mut self, group: &GroupKey) -> Option<EntryId> {
        self.histories.remove(group).map(|cursor| cursor.after)
    }

    /// Marks every history as possibly having new entries.
    fn reopen_all(&mut self) {
        self.histories.values_mut().for_each(|cursor| cursor.may_have_more = true);
    }

    /// Returns the next events without gaps, or an empty list at the end. Safe to retry after an
    /// error.
    async fn next(&mut self, coordinator: &Coordinator) -> Result<Vec<Event>, CoordinatorError> {
        loop {
            let due = self.histories.iter().filter(|(_, cursor)| cursor.needs_read());
            let requests: Vec<_> = due.map(|(group, cursor)| (group.clone(), cursor.after)).collect();
            if requests.is_empty() && self.histories.values().all(|cursor| cursor.buffered.is_empty()) {
                return Ok(Vec::new());
            }
            let read = coordinator.queries().history_since(&requests, self.limit).await?;
            for ((group, _), entries) in requests.into_iter().zip(read) {
                self.put(&group, entries);
            }
            let events = self.take();
            if !events.is_empty() {
                return Ok(events);
            }
        }
    }

    fn put(&mut self, group: &GroupKey, entries: Vec<HistoryEntry>) {
        if let Some(cursor) = self.histories.get_mut(group) {
            cursor.may_have_more = entries.len() >= self.limit;
            cursor.after = entries.last().map_or(cursor.after, |entry| entry.id);
            cursor.buffered = entries.into();
        }
    }

    /// Pops events in ID order until some history must be read again to determine the next one.
    fn take(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        if self.histories.values().any(HistoryCursor::needs_read) {
            return events;
        }
        let mut fronts: BinaryHeap<_> = self
            .histories
            .iter()
            .filter_map(|(group, cursor)| Some(Reverse((cursor.buffered.front()?.id, group.clone()))))
            .collect();
        while let Some(Reverse((_, group))) = fronts.pop() {
            let Some(cursor) = self.histories.get_mut(&group) else { continue };
            let entry = cursor.buffered.pop_front();
            let next = cursor.buffered.front().map(|entry| entry.id);
            events.extend(entry.map(|entry| Event { group: group.clone(), entry }));
            match next {
                Some(id) => fronts.push(Reverse((id, group))),
                None if cursor.may_have_more => break,
                None => {}
            }
        }
        events
    }
}

/// Reads the events that a reconnecting subscriber missed, batch by batch.
pub(crate) struct Replay(HistoryMerge);

impl Replay {
    /// Starts a replay of the groups that match `filter`.
    ///
    /// The replay begins [`OVERLAP_MS`] before `after`, so it may repeat events.
    ///
    /// # Errors
    /// Fails if the group index cannot be read.
    pub(crate) async fn new(
        events: &EventHub,
        coordinator: &Coordinator,
        after: EntryId,
        filter: impl Fn(&GroupKey) -> bool,
    ) -> Result<Self, CoordinatorError> {
        let _permit = events.replay_permits.acquire().await;
        let mut names = BTreeMap::new();
        coordinator.queries().refresh_names(&mut names).await?;
        names.retain(|_, group| filter(group));
        let from = EntryId { milliseconds: after.milliseconds.saturating_sub(OVERLAP_MS), sequence: 0 };
        let mut merge =
            HistoryMerge::new((REPLAY_BATCH_SIZE / names.len().max(1)).clamp(MIN_PAGE_SIZE, MAX_PAGE_SIZE));
        names.values().for_each(|group| merge.add(group, from));
        Ok(Replay(merge))
    }

    /// Returns the next batch, oldest first, or an empty list at the end.
    ///
    /// # Errors
    /// Fails if a history cannot be read. Earlier batches remain complete and ordered.
    pub(crate) async fn next(
        &mut self,
        events: &EventHub,
        coordinator: &Coordinator,
    ) -> Result<Vec<Event>, CoordinatorError> {
        let _permit = events.replay_permits.acquire().await;
        self.0.next(coordinator).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_waits_for_histories_that_may_have_older_entries() {
        let group = |name: &str| GroupKey::new("orders", name).unwrap();
        let id = |milliseconds| EntryId { milliseconds, sequence: 0 };
        let entries = |ids: &[u64]| -> Vec<HistoryEntry> {
            ids.iter().map(|at| HistoryEntry { id: id(*at), entry: serde_json::Value::Null }).collect()
        };
        let mut merge = HistoryMerge::new(2);
        for name in ["a", "b", "c", "d"] {
            merge.add(&group(name), id(0));
        }
        let take_ids = |merge: &mut HistoryMerge| -> Vec<u64> {
            merge.take().iter().map(|event| event.entry.id.milliseconds).collect()
        };
        merge.put(&group("a"), entries(&[1, 4]));
        merge.put(&group("b"), entries(&[2, 5]));
        merge.put(&group("c"), entries(&[]));
        assert_eq!(take_ids(&mut merge), [] as [u64; 0], "d is not read yet");
        merge.put(&group("d"), entries(&[3, 9]));
        assert_eq!(take_ids(&mut merge), [1, 2, 3, 4]);
        assert_eq!(take_ids(&mut merge), [] as [u64; 0], "a may have one below 5");
        merge.put(&group("a"), entries(&[]));
        assert_eq!(take_ids(&mut merge), [5]);
        merge.put(&group("b"), entries(&[8]));
        assert_eq!(take_ids(&mut merge), [8, 9]);
        assert_eq!(merge.remove(&group("d")), Some(id(9)));
    }
}
