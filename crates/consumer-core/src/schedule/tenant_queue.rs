//! Divides the time of a lane equally among the tenants, across all shards.
//!
//! [`Lane::Tenant`] and [`Lane::Retry`] each have such a queue. The keys without a tenant count as one tenant.
//! A turn costs a tenant the time of its last message, so that slow calls win it no more handlers.
//!
//! In [`Lane::Tenant`], each tenant has a [`Lane::Fresh`] and a [`Lane::Backlog`] of its own, in which its
//! busy keys make way for its other keys.

use std::hash::Hash;
use std::time::Duration;

use foldhash::HashMap;

use super::fair_queue::{FairQueue, QueueOrder, Start};
use super::lane::{Debts, Lane, PerLane};
use crate::model::ids::TenantId;

/// Where a key waits within a [`TenantQueue`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) tenant: Option<TenantId>,
    /// One of the tenant's own lanes.
    pub(super) lane: Lane,
}

/// A tenant that has ready or running keys.
#[derive(Debug)]
struct Tenant<K> {
    ready: PerLane<FairQueue<K>>,
    debts: Debts,
    /// The order that selects the next key of its `Backlog`.
    backlog_order: QueueOrder,
    running: usize,
    /// The handler time of its last message, which is the cost of its next turn in the rotation.
    last_message_time: Duration,
}

#[derive(Debug)]
struct RunningKey {
    place: Place,
    unsettled: usize,
    /// The time that its tenant's lane was charged with in advance, until that is corrected.
    expected_time: Duration,
}

#[derive(Debug)]
pub(super) struct TenantQueue<K> {
    tenants: HashMap<Option<TenantId>, Tenant<K>>,
    ready: HashMap<K, Place>,
    running: HashMap<K, RunningKey>,
    /// The tenants that have a ready key.
    rotation: FairQueue<Option<TenantId>>,
}

impl<K: Copy + Eq + Hash> Tenant<K> {
    fn new() -> Self {
        Tenant {
            ready: PerLane::default(),
            debts: Debts::default(),
            backlog_order: QueueOrder::Fair,
            running: 0,
            last_message_time: Duration::ZERO,
        }
    }

    fn next_lane(&self) -> Option<Lane> {
        self.debts.next_lane(|lane| !self.ready[lane].is_empty())
    }

    fn order_in(&self, lane: Lane) -> QueueOrder {
        if lane == Lane::Backlog { self.backlog_order } else { QueueOrder::Fair }
    }
}

impl<K: Copy + Eq + Hash> TenantQueue<K> {
    pub(super) fn new() -> Self {
        TenantQueue {
            tenants: HashMap::default(),
            ready: HashMap::default(),
            running: HashMap::default(),
            rotation: FairQueue::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty()
    }

    /// Returns the ready keys, in no order.
    #[cfg(test)]
    pub(super) fn keys(&self) -> impl Iterator<Item = K> {
        self.ready.keys().copied()
    }

    /// Adds a key that has become ready.
    pub(super) fn push(&mut self, key: K, place: Place, start: Start) {
        let start_in_tenant = match (place.lane, start) {
            // Without a cost, the keys go in order of arrival.
            (Lane::Fresh, Start::After { work, .. }) => Start::After { cost: Duration::ZERO, work },
            _ => start,
        };
        self.ready.insert(key, place);
        let is_new_tenant = !self.tenants.contains_key(&place.tenant);
        self.update(place.tenant, |tenant| tenant.ready[place.lane].push(key, start_in_tenant));
        // Nothing else is known of a new tenant. A key that has had its turn has also had its tenant's.
        if is_new_tenant || start == Start::First {
            self.rotation.push(place.tenant, start);
        }
    }

    /// Removes a key that is no longer ready.
    pub(super) fn remove(&mut self, key: K) {
        if let Some(place) = self.ready.remove(&key) {
            self.update(place.tenant, |tenant| tenant.ready[place.lane].remove(key));
        }
    }

    /// Returns the key whose turn it is, among those of the tenants that `may_start` selects.
    pub(super) fn next_key(&self, may_start: impl Fn(Option<TenantId>) -> bool) -> Option<K> {
        let id = self.rotation.keys(QueueOrder::Fair).find(|id| may_start(*id))?;
        self.next_key_of(id)
    }

    /// Returns whether a tenant that `may_start` selects has a ready key.
    pub(super) fn has_key(&self, may_start: impl Fn(Option<TenantId>) -> bool) -> bool {
        !self.is_empty() && self.rotation.keys(QueueOrder::Fair).any(may_start)
    }

    /// Returns the key whose turn it is within a tenant.
    pub(super) fn next_key_of(&self, id: Option<TenantId>) -> Option<K> {
        let tenant = self.tenants.get(&id)?;
        let lane = tenant.next_lane()?;
        tenant.ready[lane].keys(tenant.order_in(lane)).next()
    }

    /// Notes that this many `messages` of the [next key](Self::next_key) were handed out.
    pub(super) fn start(&mut self, key: K, messages: usize, expected_time: Duration) {
        let Some(place) = self.ready.remove(&key) else { return };
        self.running.insert(key, RunningKey { place, unsettled: messages, expected_time });
        self.rotation.start(place.tenant, QueueOrder::Fair);
        self.update(place.tenant, |tenant| {
            let order = tenant.order_in(place.lane);
            tenant.ready[place.lane].start(key, order);
            if place.lane == Lane::Backlog {
                tenant.backlog_order = order.other();
            }
            tenant.debts.start_call(place.lane, expected_time);
            tenant.running += 1;
        });
    }

    /// Counts one message of a key as settled, if it has started in this lane.
    pub(super) fn settle(&mut self, key: K, handler_time: Duration) {
        let Some(running) = self.running.get_mut(&key) else { return };
        running.unsettled -= 1;
        let place = running.place;
        let expected_time = std::mem::take(&mut running.expected_time);
        let has_ended = running.unsettled == 0;
        if has_ended {
            self.running.remove(&key);
        }
        self.update(place.tenant, |tenant| {
            tenant.debts.end_call(place.lane, expected_time, handler_time);
            tenant.last_message_time = handler_time;
            tenant.running -= usize::from(has_ended);
        });
    }

    /// Applies a change to a tenant, which is created if it is missing, and removed if it ends up without keys.
    fn update(&mut self, id: Option<TenantId>, change: impl FnOnce(&mut Tenant<K>)) {
        let tenant = self.tenants.entry(id).or_insert_with(Tenant::new);
        change(tenant);
        if tenant.next_lane().is_some() {
            if !self.rotation.contains(id) {
                let cost = if mutant!(TenantsShareCalls) { Duration::ZERO } else { tenant.last_message_time };
                self.rotation.push(id, Start::After { cost, work: Duration::ZERO });
            }
            return;
        }
        self.rotation.remove(id);
        if tenant.running == 0 {
            self.tenants.remove(&id);
        }
    }
}
