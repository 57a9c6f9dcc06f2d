//! One relay's access to the model, through a network that delays and loses requests and replies.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use rsc_client::producer::PublishError;
use rsc_protocol::outbox::{Marking, Marks, NUMBERS_PER_READ};
use rsc_redis::{RedisClientError, unexpected};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until};
use uuid::Uuid;

use super::world::{Mutant, Row, SHARDS, Shared, World};
use crate::error::DatabaseError;
use crate::event::{Event, RowId};
use crate::pass::Read;
use crate::storage::{Batch, Failure, Lease, Restored, SentRow, Shards, Tables};

const LEASE: Duration = Duration::from_secs(5);
pub(super) const MAX_DELAY: Duration = Duration::from_secs(8);
/// The limits are small, so that a read has several scripts, and a restore several chunks.
const READ_ROWS: usize = 12;
const SCRIPT_ROWS: usize = 3;
const CHUNK_ROWS: usize = 4;

#[derive(Clone)]
pub(super) struct Link {
    world: Shared,
    owner: u64,
    frozen_until: Rc<Cell<Instant>>,
}

impl Link {
    pub(super) fn new(world: &Shared) -> Self {
        let owner = world.borrow_mut().random.next_u64();
        Link { world: Rc::clone(world), owner, frozen_until: Rc::new(Cell::new(Instant::now())) }
    }

    /// Stops the relay's requests and replies, as SIGSTOP does.
    pub(super) fn freeze(&self, duration: Duration) {
        self.frozen_until.set(Instant::now() + duration);
    }

    async fn travel(&self) {
        let delay = {
            let mut world = self.world.borrow_mut();
            let is_slow = world.has_faults && world.below(150) == 0;
            world.random.up_to(if is_slow { MAX_DELAY } else { Duration::from_millis(60) })
        };
        sleep_until(self.frozen_until.get().max(Instant::now() + delay)).await;
    }

    /// Runs `request` on a server. Without a result, it has run, will run later, or never runs.
    async fn call<T>(&self, request: impl FnOnce(&mut World) -> T + 'static) -> Option<T> {
        self.travel().await;
        let (fate, delay) = {
            let mut world = self.world.borrow_mut();
            let fate = world.has_faults.then(|| world.below(100));
            (fate, world.random.up_to(MAX_DELAY))
        };
        match fate {
            Some(0) => None,
            Some(1) => {
                let world = Rc::clone(&self.world);
                spawn_local(async move {
                    sleep(delay).await;
                    request(&mut world.borrow_mut());
                });
                None
            }
            _ => {
                let reply = request(&mut self.world.borrow_mut());
                self.travel().await;
                (fate != Some(2)).then_some(reply)
            }
        }
    }

    async fn query<T>(&self, statement: impl FnOnce(&mut World) -> T + 'static) -> Result<T, DatabaseError> {
        self.call(statement).await.ok_or(DatabaseError::TimedOut(MAX_DELAY))
    }

    /// Runs a statement, and passes it whether the lease is still this one.
    async fn query_with_lease<T>(
        &self,
        lease: &Lease,
        statement: impl FnOnce(&mut World, bool) -> T + 'static,
    ) -> Result<T, DatabaseError> {
        let own = (self.owner, lease.number);
        self.query(move |world| statement(world, own == (world.lease.owner, world.lease.number))).await
    }

    async fn command<T>(
        &self,
        shard: u32,
        command: impl FnOnce(&mut World) -> T + 'static,
    ) -> Result<T, RedisClientError> {
        let reply = self.call(move |world| (!world.shards[shard as usize].is_down()).then(|| command(world)));
        reply.await.flatten().ok_or_else(|| unexpected("no reply"))
    }

    /// Sends a shard's rows as the producer does, and returns those that are confirmed.
    async fn publish_to(&self, shard: u32, mut rows: Vec<Row>, marking: &RefCell<Marking>) -> Vec<Row> {
        let mut confirmed = Vec::new();
        while !rows.is_empty() {
            let batch: Vec<Row> = rows.drain(..SCRIPT_ROWS.min(rows.len())).collect();
            let update = marking.borrow_mut().next_batch(shard).unwrap();
            let sent = batch.clone();
            let script = move |world: &mut World| {
                (!world.shards[shard as usize].is_missing()).then(|| world.append(shard, update, &sent))
            };
            match self.command(shard, script).await {
                Ok(Some(Ok(()))) => {
                    marking.borrow_mut().confirm(shard, update.number);
                    confirmed.extend(batch);
                    continue;
                }
                Ok(Some(Err(marker))) => marking.borrow_mut().refuse(shard, marker),
                Ok(None) | Err(_) => {}
            }
            rows.retain(|row| batch.iter().all(|failed| failed.key != row.key));
        }
        confirmed
    }
}

fn renew(world: &mut World) {
    world.lease.expires_at = Some(Instant::now() + LEASE);
    world.writes += 1;
}

fn lease_of(world: &World) -> Lease {
    Lease { outbox_id: 0, number: world.lease.number, marks: world.lease.marks.clone() }
}

fn to_event(row: &Row) -> Event {
    let id = RowId { place: String::new(), id: row.id, event_id: Uuid::from_u128(row.key.into()) };
    Event { row: id, key: vec![row.key], data: None, headers: None }
}

fn to_row(row: &RowId) -> Row {
    Row { key: row.event_id.as_u128() as u8, id: row.id }
}

impl Tables for Link {
    async fn has_rows(&self) -> Result<bool, DatabaseError> {
        self.query(|world| !world.outbox.is_empty()).await
    }

    async fn take_lease(&self, floor: u64) -> Result<Option<Lease>, DatabaseError> {
        let owner = self.owner;
        self.query(move |world| {
            let is_valid = world.lease.expires_at.is_some_and(|time| Instant::now() < time);
            if is_valid && world.lease.owner != owner {
                return None;
            }
            world.lease.owner = owner;
            world.lease.number = (world.lease.number + NUMBERS_PER_READ).max(floor + 1);
            renew(world);
            Some(lease_of(world))
        })
        .await
    }

    async fn renew_lease(&self, lease: &Lease) -> Result<(), DatabaseError> {
        self.query_with_lease(lease, |world, is_own| {
            if is_own && !world.has(Mutant::RenewalDoesNothing) {
                renew(world);
            }
        })
        .await
    }

    async fn release_lease(&self) -> Result<(), DatabaseError> {
        let owner = self.owner;
        self.query(move |world| {
            if world.lease.owner == owner {
                world.lease.expires_at = None;
                world.lease.number += 1;
                world.writes += 1;
            }
        })
        .await
    }

    async fn look_at_lease(&self) -> Result<Option<(Lease, SystemTime)>, DatabaseError> {
        self.query(|world| Some((lease_of(world), world.now()))).await
    }

    async fn read(&self, lease: &Lease, read: Read<'_>) -> Result<Batch, DatabaseError> {
        let is_newest = read == Read::Newest;
        let after_key = if let Read::Walk { after_key: Some(key) } = read { Some(key[0]) } else { None };
        self.query_with_lease(lease, move |world, is_own| {
            let may_read = is_own || world.has(Mutant::ReadIgnoresFence);
            let newest_key = world.outbox.iter().max_by_key(|row| row.id).map(|row| row.key);
            let is_wanted =
                |row: &&Row| if is_newest { Some(row.key) == newest_key } else { Some(row.key) > after_key };
            let rows = world.outbox.iter().filter(|_| may_read).filter(is_wanted);
            let events: Vec<Event> = rows.take(READ_ROWS).map(to_event).collect();
            Batch { is_full: events.len() == READ_ROWS, events }
        })
        .await
    }

    async fn record(&self, lease: &Lease, rows: &[SentRow]) -> Result<(), DatabaseError> {
        let marks = lease.marks.clone();
        let rows: Vec<Row> = rows.iter().map(|sent| to_row(&sent.row)).collect();
        self.query_with_lease(lease, move |world, is_own| {
            if !is_own && !world.has(Mutant::RecordIgnoresFence) {
                return;
            }
            for row in rows {
                if world.outbox.remove(&row) {
                    world.sent.insert((marks[&row.shard()], row), world.now());
                }
            }
            world.lease.marks = marks;
            renew(world);
        })
        .await
    }

    async fn restore(
        &self,
        lease: &Lease,
        markers: &Marks,
        first_mark: u64,
    ) -> Result<Restored, DatabaseError> {
        let markers = markers.clone();
        self.query_with_lease(lease, move |world, is_own| {
            if !is_own {
                return Restored::Fenced;
            }
            renew(world);
            let is_lost = |(mark, row): &(u64, Row)| {
                let is_above = |marker: &u64| mark > marker || world.has(Mutant::RestoreIgnoresMarker);
                *mark >= first_mark && markers.get(&row.shard()).is_some_and(is_above)
            };
            let lost: Vec<(u64, Row)> = world.sent.keys().copied().filter(is_lost).take(CHUNK_ROWS).collect();
            lost.iter().for_each(|&(mark, row)| world.restore(mark, row));
            let count = lost.len() as u64;
            lost.last().map_or(Restored::NoneLeft, |&(last_mark, _)| Restored::Rows { count, last_mark })
        })
        .await
    }

    async fn prune(&self, time: SystemTime) -> Result<bool, DatabaseError> {
        self.query(move |world| {
            let pruned = world.sent.extract_if(.., |_, sent_at| *sent_at < time).take(CHUNK_ROWS).count();
            world.writes += u64::from(pruned > 0);
            pruned == CHUNK_ROWS
        })
        .await
    }

    async fn move_due(&self) -> Result<bool, DatabaseError> {
        // To the other rules, a due row is like any insert.
        std::future::pending().await
    }
}

impl Shards for Link {
    async fn publish(&self, events: &[Event], marking: Marking) -> (Vec<Result<u32, Failure>>, Marking) {
        let rows: Vec<Row> = events.iter().map(|event| to_row(&event.row)).collect();
        let mut by_shard = BTreeMap::<u32, Vec<Row>>::new();
        rows.iter().for_each(|row| by_shard.entry(row.shard()).or_default().push(*row));
        let marking = RefCell::new(marking);
        let sends = by_shard.into_iter().map(|(shard, rows)| self.publish_to(shard, rows, &marking));
        let confirmed: BTreeSet<Row> = join_all(sends).await.into_iter().flatten().collect();
        if self.world.borrow().has_slow_replicas && !rows.is_empty() {
            sleep(LEASE + Duration::from_secs(1)).await;
        }
        let outage = || Failure::Publish(PublishError::Closed);
        let results = rows.iter().map(|row| confirmed.get(row).map(|row| row.shard()).ok_or_else(outage));
        (results.collect(), marking.into_inner())
    }

    async fn marker(&self, _: u128, shard: u32) -> Result<u64, RedisClientError> {
        self.command(shard, move |world| world.shards[shard as usize].marker()).await
    }

    async fn exists(&self, shard: u32) -> Result<bool, RedisClientError> {
        self.command(shard, move |world| !world.shards[shard as usize].is_missing()).await
    }

    fn count(&self) -> Option<u32> {
        Some(SHARDS)
    }
}
