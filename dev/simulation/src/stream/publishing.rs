//! Carries the batches of producers to Redis, and the replies back.

use std::time::Duration;

use rsc_client::state::{Batch, BatchOutcome, ProducerEvent};
use rsc_protocol::ordering::ShardLayout;

use super::plan::StreamModelMutant;
use super::producers::{BLOCKED_KEY, MAIN_PRODUCERS, partition_key};
use super::world::{Event, StreamWorld};
use crate::common::actor::ActorWorld;

impl StreamWorld {
    pub(crate) fn send_batch(&mut self, producer: usize, batch: Batch) {
        let is_late = self.producers[producer].clock(self.now) >= batch.valid_until;
        if is_late && !self.plan.has_mutant(StreamModelMutant::PublishedAfterLease) {
            return self.on_batch_reply(producer, batch, BatchOutcome::Retry);
        }
        let is_slow = self.faults_enabled && self.rng.chance(self.params.lease_fault(0.3, 0.6));
        let arrives = self.now + self.rng.between(0, if is_slow { self.params.max_publish_delay } else { 5 });
        // The producer may time out before or after Redis runs the batch, if it ever does.
        let is_awaited = !self.is_lost();
        if !is_awaited {
            let at = self.now + self.rng.between(0, self.params.max_publish_delay);
            let outcome =
                if batch.publish_ids.is_empty() { BatchOutcome::Retry } else { BatchOutcome::Failed };
            self.schedule(at, Event::Appended { producer, batch: batch.clone(), outcome });
        }
        if is_awaited || self.rng.chance(0.7) {
            self.schedule(arrives, Event::Append { producer, batch, is_awaited });
        }
    }

    /// Runs the publish script, or `XADD NOMKSTREAM` for a producer that knows no epochs.
    pub(crate) fn append(&mut self, producer: usize, batch: Batch, is_awaited: bool) {
        let shard = batch.shard;
        let layout = self.producers[producer].layout_of(&batch);
        let newer = layout.and_then(|layout| self.streams.raise_fence(shard, layout));
        let outcome = match newer.filter(|_| !self.plan.has_mutant(StreamModelMutant::OlderLayoutAppended)) {
            Some(newer) => {
                self.counts.rejected_publishes += 1;
                // Race a newer message against the rejected one.
                self.publish_same_key(producer, &batch);
                BatchOutcome::Fenced(newer)
            }
            None if batch.publish_ids.is_empty() => BatchOutcome::Done,
            None if !self.streams.keys.contains_key(&shard) => BatchOutcome::NoStream,
            None => {
                batch.publish_ids.iter().for_each(|publish_id| self.add(producer, *publish_id, &batch));
                BatchOutcome::Done
            }
        };
        self.log(|_| {
            let ids = &batch.publish_ids;
            let epoch = layout.map(|layout| layout.epoch);
            format!("producer {producer} sends #{ids:?} of epoch {epoch:?} to shard {shard}: {outcome:?}")
        });
        if is_awaited {
            let arrives = self.now + self.rng.between(0, 5);
            self.schedule(arrives, Event::Appended { producer, batch, outcome });
        }
    }

    fn add(&mut self, producer: usize, publish_id: u64, batch: &Batch) {
        let shard = batch.shard;
        let stamp = self.producers[producer].layout_of(batch).map(|layout| layout.epoch);
        let Some(id) = self.streams.add(shard, stamp) else { return };
        self.ledger.added(id, shard, producer, self.now);
        self.order.added(id, publish_id);
        // A message without a key would wait for the blocked key, and has no order to check.
        let may_lack_key = self.plan.has_long_jobs() && self.params.blocked_from.is_none() && stamp.is_none();
        let lacks_key = may_lack_key && self.rng.chance(0.1);
        if let Some(key) = self.order.key_of_publish(publish_id).filter(|_| !lacks_key) {
            self.streams.set_key(id, partition_key(key));
            let is_due = self.faults_enabled && self.params.blocked_from.is_some_and(|from| from <= self.now);
            if key == BLOCKED_KEY && is_due {
                self.failing_message.get_or_insert(id);
            }
        }
        if self.faults_enabled && self.params.poison_from.is_some_and(|from| from <= self.now) {
            self.poison_message.get_or_insert(id);
        }
        self.announce_message(shard);
        // Only a shard fence that has lost a raise accepts this message.
        let stream = &self.streams.keys[&shard];
        if stream.fence.epoch() < stream.highest_epoch {
            self.order.exempt(id);
        }
        self.log(|_| format!("producer {producer} adds #{publish_id} as message {id} to shard {shard}"));
        self.check_no_late_publish(producer, shard);
    }

    pub(crate) fn on_batch_reply(&mut self, producer: usize, batch: Batch, outcome: BatchOutcome) {
        if outcome == BatchOutcome::Done {
            batch.publish_ids.iter().for_each(|publish_id| self.order.confirmed(*publish_id));
            let epoch = self.producers[producer].layout_of(&batch).map(|layout| layout.epoch);
            self.producers[producer].last_epoch = epoch;
            // Race the producers that may still have an older layout.
            for other in 0..MAIN_PRODUCERS {
                if self.producers[other].last_epoch.is_some_and(|last| Some(last) < epoch)
                    && self.rng.chance(0.7)
                {
                    self.publish_same_key(other, &batch);
                }
            }
        }
        let Batch { shard, publish_ids, .. } = batch;
        let (unsent, resubmitted) = match outcome {
            BatchOutcome::Done | BatchOutcome::Failed => (Vec::new(), Vec::new()),
            BatchOutcome::Fenced(_) if self.plan.has_mutant(StreamModelMutant::RejectedSentLast) => {
                (Vec::new(), publish_ids)
            }
            _ => (publish_ids, Vec::new()),
        };
        self.notify_producer(producer, ProducerEvent::Replied { shard, unsent, outcome });
        for publish_id in resubmitted {
            let key = self.order.key_of_publish(publish_id).unwrap_or(0);
            let publish_id = self.order.renumber(publish_id);
            self.submit_message(producer, publish_id, key);
        }
    }

    /// Makes `producer` publish the key of the batch's first message.
    fn publish_same_key(&mut self, producer: usize, batch: &Batch) {
        let key = batch.publish_ids.first().and_then(|publish_id| self.order.key_of_publish(*publish_id));
        if let Some(key) = key.filter(|_| self.faults_enabled) {
            self.schedule(self.now, Event::PublishOne { producer, key });
        }
    }

    /// Schedules a plain `XADD` by the producer that has a fixed shard count.
    pub(crate) fn schedule_static_append(&mut self, at: i64, producer: usize, shard: u32) {
        let publish_ids = vec![self.order.submitted(producer, 0)];
        let batch =
            Batch { shard, layout: ShardLayout::initial(shard + 1), publish_ids, valid_until: Duration::MAX };
        self.schedule(at, Event::Append { producer, batch, is_awaited: false });
    }

    /// Sometimes makes the static producer write to a shard that was just found drained.
    pub(crate) fn write_after_drain_check(&mut self, shard: u32) {
        let writer = self
            .producers
            .iter()
            .position(|producer| producer.static_shard_count().is_some_and(|count| shard < count));
        if let Some(producer) = writer
            && self.faults_enabled
            && self.rng.chance(0.2)
        {
            let at = self.now + self.rng.between(0, 4 * self.params.latency);
            self.schedule_static_append(at, producer, shard);
        }
    }

    /// Checks that no producer writes to a removed shard once any group has started draining it
    /// (protocol: "Resizing").
    ///
    /// A group whose creation was delayed can still have a migration that a later one has replaced. It has to
    /// catch up, which the invariants on its messages check.
    fn check_no_late_publish(&mut self, producer: usize, shard: u32) {
        if self.losses > 0 || self.producers[producer].static_shard_count().is_some() {
            return;
        }
        let groups = self.stored();
        let newest =
            groups.iter().map(|stored| &stored.group).max_by_key(|group| group.ordering.layout.epoch);
        if newest.is_some_and(|group| shard < group.shard_count) {
            return;
        }
        let late = groups.iter().find_map(|stored| {
            let running = stored.group.active_migration()?;
            let drains = running.draining_since.is_some() && !running.state.is_rollback();
            let is_removed = shard >= stored.group.shard_count;
            let is_late = is_removed && (drains || running.retired.contains(shard));
            is_late.then(|| running.resharding_id.clone())
        });
        if let Some(id) = late {
            self.report_violation(format!(
                "published-in-time: producer {producer} adds to shard {shard}, which {id} drains"
            ));
        }
    }
}
