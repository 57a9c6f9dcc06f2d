//! Keeps one tenant's keys from filling a buffer, so that the reader can go on to those of other tenants.
//!
//! A tenant's *shortlist* has its healthy keys that wait for a handler. Its further keys are *deferred*: their
//! messages are parked, and they get their queues in order of arrival as the shortlist frees.
//!
//! Two invariants keep the messages in order:
//!
//! - A key is either deferred or has a queue, and it moves there with all of its messages.
//! - A tenant with deferred keys has a key in its shortlist. A message without a key, which waits for all queues,
//!   therefore waits for the deferred keys too.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use foldhash::HashMap;
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::shorten_key;
use rsc_protocol::tenants::{MAX_REPORTED_TENANTS, TenantBacklog, TenantReport, tenant_of};

use super::report::MIN_REPORTED_LENGTH;
use super::{Arrival, Buffer, QueueId};
use crate::model::ids::TenantId;
use crate::model::watermarks::Admission;
use crate::schedule::key_queue::{Demand, KeyQueue};
use crate::schedule::ledger::Ledger;
use crate::schedule::slot::{Parked, Pool};

/// The handler time that is assumed for each message when whole tenants are compared. Any value gives one order.
const ASSUMED_MESSAGE_TIME: Duration = Duration::from_millis(1);

/// A tenant that has waiting messages in the shard.
#[derive(Debug, Default)]
pub(super) struct Tenant {
    /// The start of its name, once one of its messages has been in memory.
    name: Option<FieldText>,
    /// The sum over its queues.
    pub(super) demand: Demand,
    /// In the order of their first messages.
    pub(super) deferred_keys: BTreeSet<(EntryId, QueueId)>,
    pub(super) deferred_messages: usize,
}

#[derive(Debug, Default)]
pub(super) struct Tenants {
    pub(super) separator: Option<String>,
    pub(super) by_id: HashMap<TenantId, Tenant>,
    /// The messages of each deferred key, in ID order.
    pub(super) deferred: HashMap<QueueId, Vec<Parked>>,
    /// The sum of the tenants' [`Demand::shortlist_bytes`].
    shortlist_bytes: usize,
}

impl Tenant {
    /// Returns the number of its messages that wait for their turn.
    fn waiting(&self) -> usize {
        self.demand.messages + self.deferred_messages
    }

    /// Like [`Self::waiting`], including the messages behind its running calls.
    pub(super) fn backlog(&self) -> usize {
        self.waiting() + self.demand.behind_calls
    }
}

impl Tenants {
    pub(super) fn new(separator: Option<String>) -> Self {
        Tenants { separator, ..Tenants::default() }
    }

    pub(super) fn id_of(&self, key: Option<&[u8]>) -> Option<TenantId> {
        tenant_of(key?, self.separator.as_ref()?).map(TenantId::of)
    }

    /// Returns whether the key's tenant has deferred keys.
    pub(super) fn is_deferring(&self, key: &[u8]) -> bool {
        let tenant = self.id_of(Some(key)).and_then(|id| self.by_id.get(&id));
        tenant.is_some_and(|tenant| !tenant.deferred_keys.is_empty())
    }

    pub(super) fn deferred_messages(&self) -> usize {
        self.by_id.values().map(|tenant| tenant.deferred_messages).sum()
    }

    /// Returns the messages of a key if it is deferred, and otherwise none.
    pub(super) fn deferred_of(&self, queue_id: QueueId) -> &[Parked] {
        self.deferred.get(&queue_id).map_or(&[], Vec::as_slice)
    }

    /// Returns the messages of all deferred keys, in no order.
    pub(super) fn deferred_ids(&self) -> impl Iterator<Item = (EntryId, QueueId)> {
        self.deferred
            .iter()
            .flat_map(|(queue_id, messages)| messages.iter().map(|parked| (parked.id, *queue_id)))
    }

    /// Returns the first message of each tenant's first deferred key.
    pub(super) fn first_deferred(&self) -> impl Iterator<Item = &Parked> {
        self.by_id.values().filter_map(|tenant| self.deferred_of(tenant.deferred_keys.first()?.1).first())
    }

    /// Returns the work that decides how soon a queue is fetched while its pool is short of memory.
    ///
    /// The tenants' pool compares whole tenants by their messages, because each key of a flood has little work.
    pub(super) fn waiting_work(&self, queue: &KeyQueue) -> Duration {
        match queue.tenant().and_then(|id| self.by_id.get(&id)) {
            Some(tenant) if queue.pool() == Pool::Tenant => {
                ASSUMED_MESSAGE_TIME.saturating_mul(u32::try_from(tenant.waiting()).unwrap_or(u32::MAX))
            }
            _ => queue.waiting_work(),
        }
    }

    /// Returns whether another key of the queue's tenant is waiting.
    pub(super) fn has_other_waiting_key(&self, queue: &KeyQueue) -> bool {
        let tenant = queue.tenant().and_then(|id| self.by_id.get(&id));
        tenant.is_some_and(|tenant| tenant.waiting() > queue.records.demand.messages)
    }

    /// Updates the demand of the queue's tenant, after the queue has changed.
    pub(super) fn recount(&mut self, queue: &mut KeyQueue) {
        let Some(id) = queue.tenant() else { return };
        let new = queue.demand();
        let former = std::mem::replace(&mut queue.records.demand, new);
        let tenant = self.by_id.entry(id).or_default();
        tenant.demand.replace_part(former, new);
        self.shortlist_bytes = self.shortlist_bytes - former.shortlist_bytes + new.shortlist_bytes;
        if tenant.backlog() == 0 {
            self.by_id.remove(&id);
        } else if tenant.name.is_none()
            && let Some(separator) = &self.separator
            && let Some(key) = queue.slots().front().and_then(|slot| slot.entry.key())
        {
            tenant.name = tenant_of(key, separator).map(shorten_key);
        }
    }

    /// Returns whether a tenant's shortlist has room for another key.
    ///
    /// Its limit is a dynamic threshold, like that on a tenant's calls: it takes no more memory than it leaves
    /// free, so there is some for the next tenant, however many came before it.
    fn has_room(&self, tenant: &Tenant, ledger: &Ledger) -> bool {
        let Demand { shortlist_keys, shortlist_bytes, .. } = tenant.demand;
        let used_bytes = self.shortlist_bytes.max(ledger.pools[Pool::Tenant].bytes);
        let free_bytes = ledger.share_of(Pool::Tenant).saturating_sub(used_bytes);
        shortlist_keys == 0 || (shortlist_keys < 2 * ledger.max_window && shortlist_bytes < free_bytes)
    }
}

impl Buffer {
    pub(in crate::schedule) fn tenant_of(&self, queue_id: QueueId) -> Option<TenantId> {
        self.tenants.separator.as_ref().and_then(|_| self.queues.get(&queue_id)?.tenant())
    }

    /// Has a ready key wait for its tenant's turn.
    pub(in crate::schedule) fn move_to_tenant_lane(&mut self, queue_id: QueueId) {
        self.withdraw(queue_id);
        self.update_queue(queue_id, |queue, _, _| queue.move_to_tenant_lane());
    }

    /// Describes the tenants with the most waiting messages, if any has a backlog.
    ///
    /// A single message is a backlog if its tenant `is_at_limit`, which means that it may start no call.
    pub(crate) fn tenant_report(&self, is_at_limit: impl Fn(TenantId) -> bool) -> Option<TenantReport> {
        let separator = self.tenants.separator.clone()?;
        let has_backlog = |(id, tenant): &(&TenantId, &Tenant)| {
            tenant.backlog() >= MIN_REPORTED_LENGTH || is_at_limit(**id)
        };
        let mut largest: Vec<(&TenantId, &Tenant)> = self.tenants.by_id.iter().filter(has_backlog).collect();
        largest.sort_unstable_by_key(|(id, tenant)| (Reverse(tenant.backlog()), **id));
        let (_, first) = largest.first()?;
        let mut oldest = self.oldest_unlisted_by_tenant();
        let of_any_key = self.oldest_of_any_key();
        let describe = |(id, tenant): &(&TenantId, &Tenant)| TenantBacklog {
            hash: id.name_hash(),
            waiting: tenant.backlog() as u64,
            unlisted_id: oldest.remove(&Some(**id)).into_iter().chain(of_any_key).min(),
        };
        let backlogs = largest.iter().take(MAX_REPORTED_TENANTS).map(describe).collect();
        let others_unlisted_id = oldest.into_values().chain(of_any_key).min();
        Some(TenantReport { separator, backlogs, largest: first.name.clone(), others_unlisted_id })
    }

    /// Returns the oldest message of each tenant's unlisted keys, and of those without a tenant.
    fn oldest_unlisted_by_tenant(&self) -> HashMap<Option<TenantId>, EntryId> {
        let mut oldest: HashMap<_, _> =
            self.tenants.first_deferred().map(|parked| (parked.tenant, parked.id)).collect();
        for (id, row_id) in self.index.unlisted() {
            let tenant = self.queue_for_row(row_id).and_then(|queue| queue.tenant());
            let known = oldest.entry(tenant).or_insert(id);
            *known = id.min(*known);
        }
        oldest
    }

    /// Returns whether a message of this tenant has to wait outside the queues.
    pub(super) fn must_defer(&self, id: TenantId, queue_id: QueueId, arrival: &Arrival) -> bool {
        if self.tenants.deferred.contains_key(&queue_id) {
            return !mutant!(PassDeferred);
        }
        let is_shortlist_full = self.tenants.by_id.get(&id).is_some_and(|tenant| {
            !tenant.deferred_keys.is_empty() || !self.tenants.has_room(tenant, &self.ledger)
        });
        // A key that has had an attempt or is held needs its queue, so that it is retried and reported.
        let is_healthy = || arrival.is_untried() && arrival.admission(&self.gate) == Admission::Start;
        is_shortlist_full && !self.queues.contains_key(&queue_id) && is_healthy()
    }

    pub(super) fn defer(&mut self, id: TenantId, queue_id: QueueId, arrival: Arrival) {
        let parked = match arrival {
            Arrival::Loaded(slot) => self.ledger.park(&slot),
            Arrival::Parked(parked) => parked,
        };
        let tenant = self.tenants.by_id.entry(id).or_default();
        tenant.deferred_messages += 1;
        let messages = self.tenants.deferred.entry(queue_id).or_insert_with(|| Vec::with_capacity(1));
        let index = messages.partition_point(|other| other.id < parked.id);
        if index == 0 {
            if let Some(former_first) = messages.first() {
                tenant.deferred_keys.remove(&(former_first.id, queue_id));
            }
            tenant.deferred_keys.insert((parked.id, queue_id));
        }
        messages.insert(index, parked);
    }

    /// Gives a tenant's next deferred keys their queues, as far as its shortlist has room.
    pub(super) fn fill_shortlist(&mut self, id: TenantId) {
        // Wait until half of the shortlist is free, to keep fetches large. The other half has as many messages
        // as a read brings, so batches are no shorter than without tenants.
        let is_half_free = |tenant: &Tenant| tenant.demand.shortlist_keys <= self.ledger.max_window;
        if !self.tenants.by_id.get(&id).is_some_and(is_half_free) {
            return;
        }
        while let Some(tenant) = self.tenants.by_id.get(&id)
            && let Some(&(_, queue_id)) = tenant.deferred_keys.first()
            && self.tenants.has_room(tenant, &self.ledger)
        {
            self.end_deferral(queue_id);
        }
    }

    /// Gives a key its queue if it is deferred, whether or not its turn has come.
    pub(super) fn end_deferral(&mut self, queue_id: QueueId) {
        let Some(messages) = self.tenants.deferred.remove(&queue_id) else { return };
        if self.tenants.deferred.is_empty() {
            self.tenants.deferred.shrink_to_fit();
        }
        let id = messages.first().and_then(|parked| parked.tenant);
        if let Some(tenant) = id.and_then(|id| self.tenants.by_id.get_mut(&id))
            && let Some(first) = messages.first()
        {
            tenant.deferred_keys.remove(&(first.id, queue_id));
            tenant.deferred_messages -= messages.len();
        }
        self.change_queue(queue_id, |queue, _, _| queue.push_deferred(messages));
    }
}
