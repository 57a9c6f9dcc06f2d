//! Chooses the keys for a free handler among all of a consumer's shards.
//!
//! Only the first message of a key can run, so nothing here affects key order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::batch::{Batch, SLOW_CALL};
use super::buffer::{FetchPlan, LaneChange, QueueId};
use super::fair_queue::QueueOrder;
use super::key_queue::Settlement;
use super::lane::{BacklogShares, Lane, PerLane, VirtualRuntimes};
use super::ledger::Room;
use super::round_robin::RoundRobin;
use super::running::{RunningBatches, StartedBatch};
use super::shard::Shard;
use super::slot::{Disposition, Failure, Pool, Slot};
use super::tenant_queue::TenantQueue;
use crate::model::ids::{ShardId, TenantId};
use crate::model::settings::{BatchLimits, Settings};
use crate::model::watermarks::Watermarks;

/// The limit on the parked messages of a consumer. Each shard can exceed it by one read.
const MAX_PARKED: usize = 1_000_000;
/// The part of that limit that is divided equally among the shards. Any shard may use the rest.
const RESERVED_PARKED: usize = MAX_PARKED / 10;

/// One key of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct KeyId {
    pub(super) shard: ShardId,
    pub(super) queue: QueueId,
}

/// A message that was handed out. It must be passed to [`Scheduler::settle`].
#[derive(Clone, Debug)]
pub(crate) struct Taken {
    key: KeyId,
    pub(crate) slot: Slot,
    /// Whether no earlier message of its key was handed out with it.
    pub(crate) is_first: bool,
}

impl Taken {
    pub(crate) fn shard(&self) -> ShardId {
        self.key.shard
    }

    pub(crate) fn queue_id(&self) -> QueueId {
        self.key.queue
    }
}

/// The limits of a shard's next read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadPlan {
    /// How many messages it may read or claim.
    pub(crate) messages: usize,
    /// How many of them a read must bring, so that the handlers do not wait for the network.
    pub(crate) demand: usize,
    /// The expected size of each, in bytes.
    pub(crate) message_size: usize,
    /// The bytes that the shard may buffer.
    pub(crate) share: usize,
    /// Whether it may only claim overlooked messages, because new ones would be parked for nothing or
    /// beyond the limit.
    pub(crate) only_sweeps: bool,
}

#[derive(Debug)]
struct ShardEntry {
    shard: Shard,
    /// Whether it has a share of the memory. A closed shard has no messages, but handlers may still settle
    /// theirs.
    is_open: bool,
    is_in_fresh_shards: bool,
}

/// The scheduler of one consumer.
#[derive(Debug)]
pub(crate) struct Scheduler {
    settings: Arc<Settings>,
    /// Indexed by [`ShardId`].
    shards: Vec<ShardEntry>,
    /// The positions in `shards` whose IDs are free for another shard.
    removed: BTreeSet<usize>,
    /// The shard index and the position in `shards` of all others.
    by_index: BTreeSet<(u32, usize)>,
    open_shards: usize,
    /// The bytes that each shard may buffer.
    share: usize,
    /// The sum of the shards' parked weights.
    parked_weight: usize,
    /// The sum of the shards' [charged bytes](super::ledger::Ledger::charged_bytes).
    charged_bytes: usize,
    /// The shards that have a ready key in [`Lane::Fresh`].
    fresh_shards: RoundRobin<ShardId>,
    /// The ready keys of the other lanes.
    pub(super) lanes: PerLane<TenantQueue<KeyId>>,
    virtual_runtimes: VirtualRuntimes,
    backlog_shares: BacklogShares,
    /// The length of each lane's last call.
    last_call_of: PerLane<Duration>,
    calls: RunningBatches,
    /// The size that every batch of retries may have. Each one that is handled doubles it, so that a
    /// backlog recovers from an outage in full batches.
    retry_batch_size: usize,
}

impl Scheduler {
    pub(crate) fn new(settings: Arc<Settings>) -> Self {
        Scheduler {
            calls: RunningBatches::new(settings.concurrency as usize),
            settings,
            shards: Vec::new(),
            removed: BTreeSet::new(),
            by_index: BTreeSet::new(),
            open_shards: 0,
            share: 0,
            parked_weight: 0,
            charged_bytes: 0,
            fresh_shards: RoundRobin::default(),
            lanes: PerLane::default(),
            virtual_runtimes: VirtualRuntimes::default(),
            backlog_shares: BacklogShares::default(),
            last_call_of: PerLane::default(),
            retry_batch_size: 1,
        }
    }

    /// Adopts settings that differ only in `concurrency` and `key_batch_size`.
    pub(crate) fn set_handlers(&mut self, settings: Arc<Settings>) {
        self.calls.set_concurrency(settings.concurrency as usize);
        let key_batch = Room::for_key_batch(&settings);
        for position in 0..self.shards.len() {
            self.update(ShardId(position), |shard| shard.buffer.set_key_batch(key_batch));
        }
        self.settings = settings;
    }

    pub(crate) fn add_shard(&mut self, index: u32, watermarks: Watermarks, now: Duration) -> ShardId {
        let mut shard = Shard::new(Arc::clone(&self.settings), index, watermarks, now);
        shard.buffer.ledger.share = self.share;
        let entry = ShardEntry { shard, is_open: true, is_in_fresh_shards: false };
        self.open_shards += 1;
        let position = match self.removed.pop_first() {
            Some(position) => {
                self.shards[position] = entry;
                position
            }
            None => {
                self.shards.push(entry);
                self.shards.len() - 1
            }
        };
        self.by_index.insert((index, position));
        self.divide_memory();
        ShardId(position)
    }

    /// Forgets a shard's unfinished messages, and gives its share of the memory to the others.
    pub(crate) fn close_shard(&mut self, id: ShardId) {
        self.update(id, |shard| {
            shard.clear();
            shard.buffer.set_paused(true);
        });
        self.mark_closed(id);
        self.divide_memory();
    }

    /// Frees the ID of a closed shard, none of whose messages may be with a handler.
    pub(crate) fn remove_shard(&mut self, id: ShardId) {
        let entry = &mut self.shards[id.0];
        self.by_index.remove(&(entry.shard.index, id.0));
        entry.shard = Shard::new(Arc::clone(&self.settings), 0, Watermarks::default(), Duration::ZERO);
        self.mark_closed(id);
        self.removed.insert(id.0);
    }

    fn mark_closed(&mut self, id: ShardId) {
        let entry = &mut self.shards[id.0];
        if entry.is_open {
            entry.is_open = false;
            self.open_shards -= 1;
        }
    }

    /// Gives each shard an equal share, so that one whose keys wait cannot starve the others.
    fn divide_memory(&mut self) {
        // Thousands of shards are assigned one by one. Rounding their number up by at most 3% spares most
        // of them the visit to all others.
        let step = self.open_shards.next_power_of_two().div_ceil(64);
        let share = self.settings.max_buffer_bytes / self.open_shards.next_multiple_of(step).max(1);
        if std::mem::replace(&mut self.share, share) == share {
            return;
        }
        for entry in &mut self.shards {
            entry.shard.buffer.ledger.share = share;
        }
        self.charged_bytes = self.shards().map(|shard| shard.buffer.ledger.charged_bytes()).sum();
    }

    pub(crate) fn shard(&self, id: ShardId) -> &Shard {
        &self.shards[id.0].shard
    }

    /// Applies a change to a shard, and moves its keys into and out of their lanes.
    pub(crate) fn update<T>(&mut self, id: ShardId, change: impl FnOnce(&mut Shard) -> T) -> T {
        let entry = &mut self.shards[id.0];
        self.parked_weight -= entry.shard.buffer.ledger.parked_weight();
        self.charged_bytes -= entry.shard.buffer.ledger.charged_bytes();
        let result = change(&mut entry.shard);
        let buffer = &mut entry.shard.buffer;
        self.parked_weight += buffer.ledger.parked_weight();
        self.charged_bytes += buffer.ledger.charged_bytes();

        for LaneChange { lane, tenant, queue, joins_at } in buffer.lane_changes.drain(..) {
            let key = KeyId { shard: id, queue };
            match joins_at {
                Some(start) => self.lanes[lane].push(tenant, key, start),
                None => self.lanes[lane].remove(tenant, key),
            }
        }
        let has_fresh_key = buffer.next_fresh().is_some();
        match (std::mem::replace(&mut entry.is_in_fresh_shards, has_fresh_key), has_fresh_key) {
            (false, true) => self.fresh_shards.push(id),
            (true, false) => self.fresh_shards.remove(id),
            _ => {}
        }
        result
    }

    /// Returns all shards, including the closed ones.
    pub(crate) fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.shards.iter().map(|entry| &entry.shard)
    }

    /// Returns the shards with this index. There are several while earlier sessions have calls.
    pub(crate) fn shards_with_index(&self, index: u32) -> impl Iterator<Item = &Shard> {
        self.by_index
            .range((index, 0)..=(index, usize::MAX))
            .map(|(_, position)| &self.shards[*position].shard)
    }

    /// Returns the memory that the loaded messages use, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.shards().map(|shard| shard.buffer.bytes()).sum()
    }

    /// Returns the part of [`Self::bytes`] that counts against `max_buffer_bytes`.
    pub(crate) fn charged_bytes(&self) -> usize {
        self.charged_bytes
    }

    /// Returns whether another shard may load a retry that exceeds its pool.
    ///
    /// The excess does not count against `max_buffer_bytes`, so it has a limit of that size to itself.
    pub(crate) fn has_room_for_large_retry(&self) -> bool {
        self.bytes() - self.charged_bytes < self.settings.max_buffer_bytes
    }

    /// Selects about `max` of a shard's parked messages to fetch. Pass the result to [`Shard::finish_fetch`].
    pub(crate) fn plan_fetch(&mut self, id: ShardId, max: usize) -> FetchPlan {
        // Adding up the shards' bytes is worthwhile only for a retry.
        let has_room = self.shard(id).buffer.needs_fetch_into(Pool::Retry) && self.has_room_for_large_retry();
        self.update(id, |shard| shard.plan_fetch(max, has_room))
    }

    /// Returns what a shard's reader may do.
    pub(crate) fn plan_read(&self, id: ShardId, has_idle_handlers: bool) -> ReadPlan {
        let shard = self.shard(id);
        ReadPlan {
            messages: shard.room_to_read(has_idle_handlers),
            demand: shard.demand_per_read(),
            message_size: shard.message_size,
            share: shard.buffer.ledger.share,
            only_sweeps: !self.may_read(shard),
        }
    }

    /// Returns how many messages a shard may read in order to park them, if their payloads may have `max_bytes`.
    pub(crate) fn room_to_park(&self, id: ShardId, max_bytes: usize) -> Option<usize> {
        let shard = self.shard(id);
        self.may_park(shard.buffer.ledger.parked_weight()).then(|| (max_bytes / shard.message_size).max(1))
    }

    fn may_read(&self, shard: &Shard) -> bool {
        self.may_park(shard.buffer.ledger.parked_weight()) && !shard.buffer.is_whole_shard_waiting()
    }

    /// Returns whether a shard is not read because blocked or held keys have used up the limit on parked
    /// messages. Busy keys reach it too, but then the shard is read as fast as they are handled.
    pub(crate) fn is_at_parked_limit(&self, id: ShardId) -> bool {
        let buffer = &self.shard(id).buffer;
        !self.may_park(buffer.ledger.parked_weight()) && !buffer.is_mostly_moving()
    }

    /// Returns whether a shard that has parked `own_weight` may park more.
    fn may_park(&self, own_weight: usize) -> bool {
        let shards = self.open_shards.max(1);
        let reserved = (RESERVED_PARKED / shards).max(1);
        own_weight < reserved || self.parked_weight + reserved * (shards - 1) < MAX_PARKED
    }

    /// Returns whether a free handler might get messages from [`Self::take`].
    pub(crate) fn has_work(&self) -> bool {
        Lane::ALL.into_iter().any(|lane| self.has_work_in(lane))
    }

    /// Returns whether a key is ready whose next message has not failed.
    pub(crate) fn has_work_besides_retries(&self) -> bool {
        self.has_work_in(Lane::Fresh) || self.has_work_in(Lane::Tenant) || self.has_work_in(Lane::Backlog)
    }

    /// Returns whether the keys of a lane other than [`Lane::Retry`] all wait because their tenants run too many
    /// calls.
    pub(crate) fn keeps_handlers_from_tenants(&self) -> bool {
        let is_kept_waiting = |lane| !self.lanes[lane].is_empty() && !self.has_work_in(lane);
        is_kept_waiting(Lane::Tenant) || is_kept_waiting(Lane::Backlog)
    }

    /// Like [`Self::keeps_handlers_from_tenants`], but false while all waiting keys belong to one tenant.
    pub(crate) fn keeps_handlers_from_several_tenants(&self) -> bool {
        if !self.keeps_handlers_from_tenants() {
            return false;
        }
        let mut tenants = self.lanes[Lane::Tenant].tenants().chain(self.lanes[Lane::Backlog].tenants());
        tenants.next().is_some_and(|first| tenants.any(|tenant| tenant != first))
    }

    /// Returns whether a tenant runs as many calls as it may.
    pub(crate) fn is_tenant_at_limit(&self, tenant: TenantId) -> bool {
        !self.calls.has_room_for_tenant(Some(tenant))
    }

    fn has_work_in(&self, lane: Lane) -> bool {
        let may_start = |tenant| self.calls.has_room_for_tenant(tenant);
        match lane {
            Lane::Fresh => !self.fresh_shards.is_empty(),
            Lane::Retry if !self.calls.has_room_for_retry() => false,
            _ => self.lanes[lane].next_key(QueueOrder::Fair, may_start).is_some(),
        }
    }

    /// Starts a call for one of `free_handlers`, and passes its messages to `hand_out`.
    ///
    /// Returns `None` if nothing may start now. Some waits end with time, so ask again regularly.
    pub(crate) fn take(
        &mut self,
        limits: BatchLimits,
        free_handlers: usize,
        now: Duration,
        mut hand_out: impl FnMut(Taken),
    ) -> Option<StartedBatch> {
        self.end_timed_out(now);
        self.calls.observe_receivers(free_handlers, now);
        let mut batch = Batch::new(limits, self.retry_batch_size);
        let (lane, order) = loop {
            let lane = self.next_lane(now)?;
            let order =
                if lane == Lane::Backlog { self.backlog_shares.next_order() } else { QueueOrder::Fair };
            self.fill(&mut batch, lane, order, now, &mut hand_out);
            if batch.len > 0 {
                break (lane, order);
            }
            // The lane is empty now if all of its keys have had to move to the tenants' lane.
            if self.has_work_in(lane) {
                return None;
            }
        };
        // Without tenants, these two lanes would be one. Dividing them must not make batches shorter.
        match lane {
            Lane::Fresh if self.may_mix_tenants() && self.has_work_in(Lane::Tenant) => {
                self.fill(&mut batch, Lane::Tenant, order, now, &mut hand_out)
            }
            Lane::Tenant if self.may_mix_tenants() => {
                self.fill(&mut batch, Lane::Fresh, order, now, &mut hand_out)
            }
            Lane::Fresh | Lane::Tenant | Lane::Backlog | Lane::Retry => {}
        }
        if free_handlers == 1 {
            self.calls.observe_last_receiver(now);
        }
        self.virtual_runtimes.start_call(lane, batch.expected_time);
        if lane == Lane::Backlog {
            self.backlog_shares.start_call(order, batch.expected_time);
        }
        Some(self.calls.start(lane, order, &batch, now))
    }

    /// A tenant that makes its batch fail would send the others to the end of the waiting retries.
    fn may_mix_tenants(&self) -> bool {
        self.lanes[Lane::Retry].is_empty()
    }

    /// Stops counting the calls that have reached `handler_timeout`.
    pub(crate) fn end_timed_out(&mut self, now: Duration) {
        while let Some(call) = self.calls.end_timed_out(self.settings.handler_timeout, now) {
            self.end_call(&call, now);
        }
    }

    /// Returns when [`Self::end_timed_out`] is next due.
    pub(crate) fn next_timeout(&self) -> Option<Duration> {
        Some(self.calls.oldest_start()? + self.settings.handler_timeout)
    }

    fn next_lane(&mut self, now: Duration) -> Option<Lane> {
        let Some(lane) = self.virtual_runtimes.next_lane(|lane| self.has_work_in(lane)) else {
            // A handler is left over, so no lane has had less than it wanted. That is not so while the lanes
            // compete for the calls that one tenant may run.
            let is_work_expected = Lane::ALL.into_iter().any(|lane| self.is_expected(lane, now));
            if !is_work_expected && !self.keeps_handlers_from_tenants() {
                self.virtual_runtimes = VirtualRuntimes::default();
                self.backlog_shares = BacklogShares::default();
            }
            return None;
        };
        (!self.waits_for_redis(lane, now)).then_some(lane)
    }

    /// Returns whether a slow call of `lane` should wait, because it is the turn of a lane whose next
    /// messages are on their way from Redis.
    ///
    /// Fast handlers outrun the reader and the fetcher. If slow calls then took every handler, the fast
    /// keys would get one reply's worth of messages per slow call. No handler waits beside a fresh key.
    fn waits_for_redis(&self, lane: Lane, now: Duration) -> bool {
        let goes_first =
            |other: Lane| self.virtual_runtimes.is_behind(other, lane) && self.is_expected(other, now);
        let may_wait = self.last_call_of[lane] >= SLOW_CALL && !self.has_work_in(Lane::Fresh);
        may_wait && Lane::ALL.into_iter().any(goes_first) && !mutant!(NeverWait)
    }

    /// Returns whether a read or fetch is about to bring messages for `lane`.
    fn is_expected(&self, lane: Lane, now: Duration) -> bool {
        if lane == Lane::Tenant && self.settings.tenant_separator.is_none() {
            return false;
        }
        let mut shards = self.shards.iter().map(|entry| &entry.shard);
        shards.any(|shard| shard.expects(lane, now) && (lane != Lane::Fresh || self.may_read(shard)))
    }

    /// Adds one key of `lane` after another to `batch`, until it accepts no more or the lane is empty.
    fn fill(
        &mut self,
        batch: &mut Batch,
        lane: Lane,
        order: QueueOrder,
        now: Duration,
        mut hand_out: impl FnMut(Taken),
    ) {
        if lane != Lane::Fresh && !mutant!(BatchTakesAllWindows) {
            batch.max_bytes = self.settings.max_batch_bytes();
        }
        while !batch.is_full()
            && let Some(key) = self.next_key(batch, lane, order, now)
        {
            let tenant = self.shard(key.shard).buffer.tenant_of(key.queue);
            // The other lanes offer no key of a tenant that is at its limit.
            if lane == Lane::Fresh && !self.calls.has_room_for_tenant(tenant) {
                self.update(key.shard, |shard| shard.buffer.move_to_tenant_lane(key.queue));
                continue;
            }
            let hand_out = |slot, is_first| hand_out(Taken { key, slot, is_first });
            if !self.update(key.shard, |shard| shard.take(key.queue, batch, now, hand_out)) {
                return;
            }
            if lane != Lane::Fresh {
                self.lanes[lane].start(tenant, key, order);
            }
            if self.settings.key_batch_size.is_some() && !mutant!(MixKeys) {
                batch.close();
            }
        }
    }

    fn next_key(&mut self, batch: &Batch, lane: Lane, order: QueueOrder, now: Duration) -> Option<KeyId> {
        let may_start = |tenant| self.calls.has_room_for_tenant(tenant);
        match lane {
            Lane::Fresh => {
                let shard = self.fresh_shards.current(now)?;
                let queue = self.shard(shard).buffer.next_fresh()?;
                Some(KeyId { shard, queue })
            }
            Lane::Tenant if batch.len > 0 && !self.may_mix_tenants() => {
                self.lanes[lane].next_key_of(batch.tenant, order)
            }
            _ => self.lanes[lane].next_key(order, may_start),
        }
    }

    /// Notes that the call of a message has been cancelled.
    pub(crate) fn mark_overdue(&mut self, taken: &Taken) {
        self.update(taken.key.shard, |shard| shard.buffer.mark_overdue(taken.key.queue));
    }

    /// Has a message that is handed out reported with this failure, until it is [settled](Self::settle).
    pub(crate) fn show_failure(&mut self, taken: &Taken, failure: Failure) {
        self.update(taken.key.shard, |shard| shard.buffer.show_failure(taken.key.queue, failure));
    }

    /// Applies the result for a message of `call`. Its slot must have the history of this attempt.
    pub(crate) fn settle(
        &mut self,
        call: &StartedBatch,
        taken: Taken,
        disposition: Disposition,
        now: Duration,
    ) {
        let Taken { key, slot, .. } = taken;
        let handler_time = call.time_per_message(now).min(self.settings.handler_timeout);
        // A call of `Fresh` can have keys of `Tenant`, and shows how long the tenant's keys there will take.
        let lane = if call.lane == Lane::Fresh { Lane::Tenant } else { call.lane };
        self.lanes[lane].note_message_time(slot.tenant, handler_time);
        let settlement = Settlement { slot, disposition, handler_time };
        self.update(key.shard, |shard| {
            shard.settle(key.queue, settlement, call.elapsed(now), now);
            shard.expect_more(call.lane, now);
        });
        if let Some(call) = self.calls.settle_message(call) {
            self.end_call(&call, now);
        }
    }

    fn end_call(&mut self, call: &StartedBatch, now: Duration) {
        let elapsed = call.elapsed(now);
        self.last_call_of[call.lane] = elapsed;
        self.virtual_runtimes.end_call(call.lane, call.expected_time, elapsed);
        if call.lane == Lane::Backlog {
            self.backlog_shares.end_call(call.order, call.expected_time, elapsed);
        }
    }

    /// Notes that a batch with retries was handled.
    pub(crate) fn grow_retry_batches(&mut self) {
        if !mutant!(KeepBatchesSmall) {
            self.retry_batch_size = self.retry_batch_size.saturating_mul(2);
        }
    }

    /// Notes that a batch was not handled. Each retry then keeps to its own limit again, which lets a
    /// faulty message end up in a batch of its own.
    pub(crate) fn reset_retry_batches(&mut self) {
        self.retry_batch_size = 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_shard_cannot_use_up_the_limit_on_parked_messages() {
        const SHARDS: usize = 10;
        const OTHER_SHARDS: usize = SHARDS - 1;
        const PARKED_PER_READ: usize = 100;
        let mut scheduler = Scheduler::new(Arc::default());
        for index in 0..SHARDS as u32 {
            scheduler.add_shard(index, Watermarks::default(), Duration::ZERO);
        }
        let mut fill_next_shard = || {
            let mut own_weight = 0;
            while scheduler.may_park(own_weight) {
                scheduler.parked_weight += PARKED_PER_READ;
                own_weight += PARKED_PER_READ;
            }
            own_weight
        };
        let limit = 1_000_000;
        let reserved_per_shard = 10_000;
        assert_eq!(fill_next_shard(), limit - OTHER_SHARDS * reserved_per_shard);
        for _ in 0..OTHER_SHARDS {
            assert_eq!(fill_next_shard(), reserved_per_shard);
        }
    }
}
