//! News of all groups for whoever listens (`GET /monitoring/events`, protocol 8).
//!
//! What happened to a group stands in its history, which is written with the commit itself, by whichever instance. One task of this
//! process reads what was added, as long as somebody listens, and hands it to everybody; a listener that does not keep up is
//! let go, and comes back with the id of the last event it has.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rsc_actors::{Coordinator, CoordinatorError};
use rsc_protocol::monitoring::{EntryId, HistoryEntry};
use rsc_protocol::{GroupKey, Timestamp};
use tokio::sync::{Notify, Semaphore, broadcast};
use tokio::time::Instant;

/// How often histories are read while somebody listens.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The same for each thousand groups.
const POLL_INTERVAL_PER_1000_GROUPS: Duration = Duration::from_millis(250);
/// How often new groups are looked for.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after the store did not answer.
const ERROR_BACKOFF: Duration = Duration::from_secs(1);
/// Events that a listener may be behind before it is let go. A power of 2, as the channel rounds it up to one.
const CHANNEL_CAPACITY: usize = 4_096;
/// Events that are sent before it is looked whether they are heard.
const BURST_SIZE: usize = 1_024;
/// How long a burst waits for those who listen.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_millis(500);
/// Entries of one history that are read at once.
const MAX_PAGE_SIZE: usize = 64;
/// Entries of all histories that are read at once when somebody comes back, as far as there are not more groups than that.
const REPLAY_BATCH_SIZE: usize = 1_024;
/// Entries of one history that are read at once then, at least.
const MIN_PAGE_SIZE: usize = 4;
/// How many of those who come back are read for at once: whoever comes back from far away must not keep Redis from its work.
const MAX_CONCURRENT_REPLAYS: usize = 2;
/// How far entries of different groups may be apart although one was written after the other: clocks of a cluster's nodes.
const OVERLAP_MS: u64 = 2_000;
/// Listeners at most.
const MAX_SUBSCRIBERS: usize = 500;

/// One change of one group.
#[derive(Debug)]
pub(crate) struct Event {
    /// The group.
    pub(crate) group: GroupKey,
    /// What its history says.
    pub(crate) entry: HistoryEntry,
}

/// Hands news to listeners.
pub(crate) struct EventHub {
    sender: broadcast::Sender<Arc<Event>>,
    subscribers: Arc<AtomicUsize>,
    subscribed: Notify,
    replay_permits: Semaphore,
}

/// A place among the listeners; given back when it is dropped.
pub(crate) struct Subscription {
    pub(crate) receiver: broadcast::Receiver<Arc<Event>>,
    /// It was told that it has missed something.
    pub(crate) lagged: bool,
    subscribers: Arc<AtomicUsize>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // Whose connection took nothing for too long was cut off before anybody could tell it.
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
        metrics::counter!("rsc_sse_clients_dropped_total").absolute(0);
        EventHub {
            sender: broadcast::Sender::new(CHANNEL_CAPACITY),
            subscribers: Arc::default(),
            subscribed: Notify::new(),
            replay_permits: Semaphore::new(MAX_CONCURRENT_REPLAYS),
        }
    }
}

impl EventHub {
    /// From now on; `None`: too many listen.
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

    /// Reads what was added, for ever; while nobody listens it waits, and asks nobody. What happens while the store cannot be read is told
    /// afterwards: those who listen would not know that something is missing.
    pub(crate) async fn run(&self, coordinator: Coordinator) {
        loop {
            while self.subscribers.load(Ordering::Relaxed) == 0 {
                self.subscribed.notified().await;
            }
            let mut poller = None;
            while self.subscribers.load(Ordering::Relaxed) > 0 {
                let delay = self.poll(&coordinator, &mut poller).await.unwrap_or_else(|error| {
                    tracing::debug!(reason = error.message, "events are read later");
                    ERROR_BACKOFF
                });
                tokio::time::sleep(delay).await;
            }
        }
    }

    /// Waits for listeners that keep up, who would otherwise be let go after a burst; not for long, as others never read.
    async fn wait_for_capacity(&self) {
        let start = Instant::now();
        while self.sender.len() > CHANNEL_CAPACITY - BURST_SIZE && start.elapsed() < BACKPRESSURE_TIMEOUT {
            tokio::time::sleep(BACKPRESSURE_TIMEOUT / 20).await;
        }
    }

    /// Tells what is new, and returns when to look again.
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
                // Nobody may listen any more.
                let _receivers = self.sender.send(Arc::new(event));
            }
        }
        let thousands = u32::try_from(poller.names.len() / 1_000).unwrap_or(u32::MAX);
        Ok(POLL_INTERVAL + POLL_INTERVAL_PER_1000_GROUPS.saturating_mul(thousands))
    }
}

/// What the task that reads the news knows.
struct Poller {
    /// Where it begins with groups of which it has read nothing.
    start: EntryId,
    /// By entry of the index.
    names: BTreeMap<String, GroupKey>,
    /// When names were looked for.
    last_discovery: Option<Instant>,
    merge: HistoryMerge,
    /// How many events were sent.
    sent: usize,
}

impl Poller {
    async fn new(coordinator: &Coordinator) -> Result<Self, CoordinatorError> {
        let now = u64::try_from(coordinator.store_time().await?.as_millis()).unwrap_or(0);
        let start = EntryId { milliseconds: now.saturating_sub(OVERLAP_MS), sequence: 0 };
        Ok(Poller {
            start,
            names: BTreeMap::new(),
            last_discovery: None,
            merge: HistoryMerge::new(MAX_PAGE_SIZE),
            sent: 0,
        })
    }

    /// Brings the names up to date; returns the deletions. A name that has only left the index stays: the index can be lost, and is
    /// built again.
    async fn refresh_groups(&mut self, coordinator: &Coordinator) -> Result<Vec<Event>, CoordinatorError> {
        let mut names = self.names.clone();
        coordinator.refresh_group_names(&mut names).await?;
        let mut deleted = Vec::new();
        for (entry, group) in
            self.names.iter().filter(|(entry, _)| !names.contains_key(*entry)).collect::<Vec<_>>()
        {
            match coordinator.deleted_at(group).await? {
                Some(at) => deleted.push((group.clone(), at)),
                None => drop(names.insert(entry.clone(), group.clone())),
            }
        }
        // Its history went with it, and one that is created again begins a new one.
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

/// The histories of groups as one, in the order of the ids. Each entry is read once, and of no history more than some entries
/// are kept.
struct HistoryMerge {
    histories: BTreeMap<GroupKey, HistoryCursor>,
    /// Entries of one history that are read at once.
    limit: usize,
}

/// How far a history is read.
struct HistoryCursor {
    after: EntryId,
    /// What was read and not told yet.
    buffered: VecDeque<HistoryEntry>,
    /// There may be more.
    may_have_more: bool,
}

impl HistoryMerge {
    fn new(limit: usize) -> Self {
        HistoryMerge { histories: BTreeMap::new(), limit }
    }

    /// One more history, after an entry, unless it is known.
    fn add(&mut self, group: &GroupKey, after: EntryId) {
        if !self.histories.contains_key(group) {
            self.histories.insert(
                group.clone(),
                HistoryCursor { after, buffered: VecDeque::new(), may_have_more: true },
            );
        }
    }

    /// Forgets a history; how far it was read.
    fn remove(&mut self, group: &GroupKey) -> Option<EntryId> {
        self.histories.remove(group).map(|cursor| cursor.after)
    }

    /// Every history may have grown.
    fn reopen_all(&mut self) {
        self.histories.values_mut().for_each(|cursor| cursor.may_have_more = true);
    }

    /// The next events, none left out between them; none when there are no more. After a failure it goes on where it was.
    async fn next(&mut self, coordinator: &Coordinator) -> Result<Vec<Event>, CoordinatorError> {
        loop {
            let is_due = |cursor: &HistoryCursor| cursor.may_have_more && cursor.buffered.is_empty();
            let due = self.histories.iter().filter(|(_, cursor)| is_due(cursor));
            let requests: Vec<_> = due.map(|(group, cursor)| (group.clone(), cursor.after)).collect();
            if requests.is_empty() && self.histories.values().all(|cursor| cursor.buffered.is_empty()) {
                return Ok(Vec::new());
            }
            let read = coordinator.history_since(&requests, self.limit).await?;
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

    /// What comes next, as far as that is known: until a history has nothing left and may have more.
    fn take(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        if self.histories.values().any(|cursor| cursor.may_have_more && cursor.buffered.is_empty()) {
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

/// What happened before somebody came back, read as it is taken.
pub(crate) struct Replay(HistoryMerge);

impl Replay {
    /// Of the groups that are asked for, after an event. Events of the last moments before are told again: those of other groups may have
    /// been written by another node's clock.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub(crate) async fn new(
        events: &EventHub,
        coordinator: &Coordinator,
        after: EntryId,
        filter: impl Fn(&GroupKey) -> bool,
    ) -> Result<Self, CoordinatorError> {
        let _permit = events.replay_permits.acquire().await;
        let mut names = BTreeMap::new();
        coordinator.refresh_group_names(&mut names).await?;
        names.retain(|_, group| filter(group));
        let from = EntryId { milliseconds: after.milliseconds.saturating_sub(OVERLAP_MS), sequence: 0 };
        let mut merge =
            HistoryMerge::new((REPLAY_BATCH_SIZE / names.len().max(1)).clamp(MIN_PAGE_SIZE, MAX_PAGE_SIZE));
        names.values().for_each(|group| merge.add(group, from));
        Ok(Replay(merge))
    }

    /// The next ones, oldest first; none when all were told.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`; what was told before is in order and complete.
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
    fn nothing_is_told_before_something_older_that_is_not_read_yet() {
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
