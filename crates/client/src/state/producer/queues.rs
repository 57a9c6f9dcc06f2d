//! Queues messages per shard and decides when each batch is sent (protocol: "Key order across
//! resizes").
//!
//! A key's messages stay in submission order because every queue is sorted by publish ID, a shard
//! has one batch in flight, and the layout changes only while no shard has one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rsc_protocol::backoff::{Backoff, Jitter};
use rsc_protocol::hash::shard_of;
use rsc_protocol::ordering::ShardLayout;

use super::{Batch, BatchOutcome, ProducerAction, RouteError, Submission};

/// Limits how long one batch blocks Redis.
const MAX_BATCH_MESSAGES: usize = 1_000;
/// A larger message is sent alone, so a message that exceeds a limit of Redis fails alone.
pub(crate) const MAX_BATCH_BYTES: usize = 1024 * 1024;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// The layout that the producer may use now.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    pub(super) layout: ShardLayout,
    /// Whether every shard rejects older layouts.
    pub(super) fenced: bool,
    pub(super) until: Duration,
}

#[derive(Clone, Debug)]
struct Queued {
    message: Submission,
    deadline: Duration,
    /// Whether an earlier attempt found no stream.
    found_no_stream: bool,
}

/// Messages in submission order, which is also the order of their deadlines.
#[derive(Clone, Debug, Default)]
struct Queue(VecDeque<Queued>);

impl Queue {
    fn merge(&mut self, messages: impl IntoIterator<Item = Queued>) {
        self.0.extend(messages);
        self.0.make_contiguous().sort_by_key(|queued| queued.message.publish_id);
    }

    fn deadline(&self) -> Option<Duration> {
        self.0.front().map(|queued| queued.deadline)
    }

    /// Fails the messages whose deadline is at or before `time`.
    fn expire(&mut self, time: Duration, reason: RouteError, actions: &mut Vec<ProducerAction>) {
        let count = self.0.partition_point(|queued| queued.deadline <= time);
        actions.extend(self.0.drain(..count).map(|queued| queued.fail(reason)));
    }

    fn take_batch(&mut self) -> Vec<Queued> {
        let mut bytes = 0_usize;
        let fits = |queued: &&Queued| {
            bytes = bytes.saturating_add(queued.message.size);
            bytes <= MAX_BATCH_BYTES
        };
        let count = self.0.iter().take(MAX_BATCH_MESSAGES).take_while(fits).count();
        self.0.drain(..count.max(1)).collect()
    }
}

impl Queued {
    fn fail(&self, reason: RouteError) -> ProducerAction {
        ProducerAction::Fail { publish_id: self.message.publish_id, reason }
    }
}

#[derive(Clone, Debug, Default)]
struct Shard {
    /// Messages to append to this shard.
    queued: Queue,
    /// Messages whose keys have left this shard. They wait until its fence is raised.
    moved: Queue,
    /// An empty batch only raises the fence.
    in_flight: Option<Vec<Queued>>,
    /// Consecutive batches that had to be retried.
    retries: u32,
    retry_at: Option<Duration>,
    /// When the stream was found missing. The shard waits for routing requested since then.
    missing_since: Option<Duration>,
}

impl Shard {
    fn deadline(&self) -> Option<Duration> {
        self.queued.deadline().into_iter().chain(self.moved.deadline()).min()
    }

    fn is_blocked(&self) -> bool {
        self.retry_at.is_some() || self.missing_since.is_some()
    }
}

/// The newest layout that messages were sent with. It is newer than the routing if Redis lost a resize.
#[derive(Clone, Debug, Default)]
struct UsedLayout {
    epoch: u64,
    shard_count: u32,
    /// The shards that they were sent to.
    shards: BTreeSet<u32>,
}

impl UsedLayout {
    fn record(&mut self, layout: ShardLayout, shard: u32) {
        if layout.epoch > self.epoch {
            *self =
                UsedLayout { epoch: layout.epoch, shard_count: layout.shard_count, shards: BTreeSet::new() };
        }
        if layout.epoch == self.epoch {
            self.shards.insert(shard);
        }
    }

    /// Returns the shard whose fence must accept the lease's layout before `key` goes to another one.
    fn previous_shard(&self, lease: Lease, key: &[u8]) -> Option<u32> {
        if !lease.fenced {
            // If Redis loses a resize from no shards, the coordinator looks for it only in the first fence.
            return shard_of(key, lease.layout.previous_shard_count.max(1));
        }
        if self.epoch <= lease.layout.epoch {
            return None;
        }
        // A shard that has messages of a lost layout rejects the raise, which brings that layout back.
        // Otherwise the key's next message would get a lower epoch, and overtake them.
        shard_of(key, self.shard_count).filter(|shard| self.shards.contains(shard))
    }
}

/// All messages without an outcome.
#[derive(Clone, Debug, Default)]
pub(super) struct Queues {
    /// The layout of everything in `shards`. `None` until the first routing has arrived.
    layout: Option<ShardLayout>,
    newest_used: UsedLayout,
    unrouted: Queue,
    /// Only the shards that have work.
    shards: BTreeMap<u32, Shard>,
    /// The shards whose fences this producer has raised to `layout`.
    raised: BTreeSet<u32>,
    /// Once set, messages fail instead of waiting for routing or for a retry.
    pub(super) is_closed: bool,
}

impl Queues {
    pub(super) fn push(&mut self, messages: Vec<Submission>, deadline: Duration) {
        let queued = |message| Queued { message, deadline, found_no_stream: false };
        self.unrouted.0.extend(messages.into_iter().map(queued));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unrouted.0.is_empty() && self.shards.is_empty()
    }

    pub(super) fn has_missing_stream(&self) -> bool {
        self.shards.values().any(|shard| shard.missing_since.is_some())
    }

    pub(super) fn next_wakeup(&self) -> Option<Duration> {
        let shards = self.shards.values().flat_map(|shard| [shard.deadline(), shard.retry_at]);
        shards.chain([self.unrouted.deadline()]).flatten().min()
    }

    /// Returns the shard whose fence has to be raised before a message with `key` is sent, if any.
    pub(super) fn unraised_shard(&self, lease: Lease, key: &[u8]) -> Option<u32> {
        self.newest_used.previous_shard(lease, key).filter(|previous| !self.raised.contains(previous))
    }

    /// Ends the shard's batch, and puts its `unsent` messages before newer ones.
    pub(super) fn on_reply(
        &mut self,
        now: Duration,
        index: u32,
        unsent: &[u64],
        outcome: BatchOutcome,
        jitter: &mut Jitter,
        actions: &mut Vec<ProducerAction>,
    ) {
        let Some(shard) = self.shards.get_mut(&index) else { return };
        let Some(mut batch) = shard.in_flight.take() else { return };
        let only_raises_fence = batch.is_empty();
        batch.retain(|queued| unsent.binary_search(&queued.message.publish_id).is_ok());
        let retries = std::mem::take(&mut shard.retries);
        match outcome {
            BatchOutcome::Done if only_raises_fence => drop(self.raised.insert(index)),
            BatchOutcome::Failed if only_raises_fence => {
                shard.moved.expire(Duration::MAX, RouteError::ShardUnavailable(index), actions);
            }
            BatchOutcome::Done | BatchOutcome::Failed | BatchOutcome::Fenced(_) => {}
            BatchOutcome::Retry | BatchOutcome::NotCreated => {
                shard.retries = retries.saturating_add(1);
                shard.retry_at = Some(now + jitter.spread(RETRY_BACKOFF.delay_after(retries)));
            }
            BatchOutcome::NoStream => {
                let retried = batch.extract_if(.., |queued| queued.found_no_stream);
                actions.extend(retried.map(|queued| queued.fail(RouteError::StreamMissing(index))));
                batch.iter_mut().for_each(|queued| queued.found_no_stream = true);
                shard.missing_since = (!batch.is_empty()).then_some(now);
            }
        }
        if !batch.is_empty() {
            shard.queued.merge(batch);
        }
    }

    /// Resumes the shards that were found missing before the routing was requested at `sent_at`.
    pub(super) fn on_refreshed(&mut self, sent_at: Duration) {
        for shard in self.shards.values_mut() {
            shard.missing_since.take_if(|since| *since <= sent_at);
        }
    }

    /// Fails the messages that needed new routing because their stream was missing.
    pub(super) fn on_refresh_failed(&mut self, actions: &mut Vec<ProducerAction>) {
        for (&index, shard) in &mut self.shards {
            if shard.missing_since.take().is_some() {
                let missing = shard.queued.0.iter().filter(|queued| queued.found_no_stream);
                actions.extend(missing.map(|queued| queued.fail(RouteError::StreamMissing(index))));
                shard.queued.0.retain(|queued| !queued.found_no_stream);
            }
        }
    }

    /// Fails every message that is not in flight, for lack of routing.
    pub(super) fn fail_all(&mut self, actions: &mut Vec<ProducerAction>) {
        self.expire(Duration::MAX, false, actions);
    }

    /// Fails overdue messages and starts every batch that may be sent now.
    pub(super) fn dispatch(
        &mut self,
        now: Duration,
        lease: Option<Lease>,
        actions: &mut Vec<ProducerAction>,
    ) {
        let time = if self.is_closed && lease.is_none() { Duration::MAX } else { now };
        self.expire(time, lease.is_some(), actions);
        if let Some(lease) = lease
            && self.switch_to(lease.layout)
        {
            self.route_messages(lease, actions);
            self.start_batches(lease, actions);
        }
    }

    /// Ends the waits that are over at `time`, and drops the shards that have no work left.
    fn expire(&mut self, time: Duration, has_routing: bool, actions: &mut Vec<ProducerAction>) {
        let unavailable = |index: Option<u32>| {
            index.filter(|_| has_routing).map_or(RouteError::RoutingUnavailable, RouteError::ShardUnavailable)
        };
        // With valid routing, a message stays unrouted only while a batch delays a new layout.
        let busy = self.shards.iter().find(|(_, shard)| shard.in_flight.is_some());
        self.unrouted.expire(time, unavailable(busy.map(|(index, _)| *index)), actions);
        self.shards.retain(|&index, shard| {
            shard.retry_at.take_if(|at| *at <= time);
            let time = if self.is_closed && shard.is_blocked() { Duration::MAX } else { time };
            let reason = unavailable(Some(index));
            shard.moved.expire(time, reason, actions);
            let reason = shard.missing_since.map_or(reason, |_| RouteError::StreamMissing(index));
            shard.queued.expire(time, reason, actions);
            shard.missing_since.take_if(|_| shard.queued.0.is_empty());
            shard.in_flight.is_some() || shard.deadline().is_some()
        });
    }

    /// Makes `layout` the current layout. Returns `false` while batches of another one are in flight
    /// (producer rule 4).
    fn switch_to(&mut self, layout: ShardLayout) -> bool {
        if self.layout != Some(layout) {
            if self.shards.values().any(|shard| shard.in_flight.is_some()) {
                return false;
            }
            let shards = std::mem::take(&mut self.shards).into_values();
            self.unrouted.merge(shards.flat_map(|shard| shard.queued.0.into_iter().chain(shard.moved.0)));
            self.raised.clear();
            self.layout = Some(layout);
        }
        true
    }

    /// Queues each message at its shard, or at its previous shard until that is raised (producer
    /// rules 3 and 5).
    fn route_messages(&mut self, lease: Lease, actions: &mut Vec<ProducerAction>) {
        let layout = lease.layout;
        let all_raised = lease.fenced && self.newest_used.epoch <= layout.epoch;
        let is_raised = |index: &u32| all_raised || self.raised.contains(index);
        let mut released = BTreeMap::<u32, Vec<Queued>>::new();
        for (_, shard) in self.shards.iter_mut().filter(|(index, _)| is_raised(index)) {
            for queued in shard.moved.0.drain(..) {
                let index = shard_of(&queued.message.key, layout.shard_count).unwrap_or_default();
                released.entry(index).or_default().push(queued);
            }
        }
        for (index, messages) in released {
            self.shards.entry(index).or_default().queued.merge(messages);
        }
        for queued in self.unrouted.0.drain(..) {
            let Some(index) = shard_of(&queued.message.key, layout.shard_count) else {
                actions.push(queued.fail(RouteError::NoShards));
                continue;
            };
            let previous = self.newest_used.previous_shard(lease, &queued.message.key);
            match previous.filter(|previous| *previous != index && !is_raised(previous)) {
                Some(previous) => self.shards.entry(previous).or_default().moved.0.push_back(queued),
                None => self.shards.entry(index).or_default().queued.0.push_back(queued),
            }
        }
    }

    fn start_batches(&mut self, lease: Lease, actions: &mut Vec<ProducerAction>) {
        for (&index, shard) in &mut self.shards {
            // A raise does not need the stream, so it does not wait for routing.
            let only_raises_fence = !shard.moved.0.is_empty();
            let is_blocked = if only_raises_fence { shard.retry_at.is_some() } else { shard.is_blocked() };
            let Some(deadline) = shard.deadline().filter(|_| shard.in_flight.is_none() && !is_blocked) else {
                continue;
            };
            let batch = shard.in_flight.insert(if only_raises_fence {
                Vec::new()
            } else {
                self.newest_used.record(lease.layout, index);
                shard.queued.take_batch()
            });
            actions.push(ProducerAction::Send(Batch {
                shard: index,
                layout: lease.layout,
                publish_ids: batch.iter().map(|queued| queued.message.publish_id).collect(),
                valid_until: lease.until.min(deadline),
            }));
        }
    }
}
