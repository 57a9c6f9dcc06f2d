//! Executes Redis operations atomically and checks the resulting state.

use std::rc::Rc;

use rsc_group_core::Group;
use rsc_group_core::resize::{DrainCheck, stream_routing};
use rsc_protocol::resize::MigrationState;

use super::plan::StreamModelMutant;
use super::world::{Event, Op, RedisReply, StreamWorld};
use crate::common::actor::ActorWorld;

impl StreamWorld {
    pub(crate) fn execute(&mut self, op: Op) -> RedisReply {
        let now = self.groups[0].redis.time(self.now);
        match op {
            Op::Read { group } => RedisReply::Read(self.groups[group].redis.stored.clone()),
            Op::Lock { token } => {
                let is_free = self.lock.as_ref().is_none_or(|(_, until)| *until <= now);
                if is_free {
                    self.lock = Some((token, now + self.params.timing.mutex_ttl));
                }
                RedisReply::StreamLocked(is_free)
            }
            Op::Renew { token } => {
                let holds =
                    self.lock.as_ref().is_some_and(|(holder, until)| *holder == token && *until > now);
                if holds {
                    self.lock = Some((token, now + self.params.timing.mutex_ttl));
                }
                RedisReply::StreamLocked(holds)
            }
            Op::Unlock { token } => {
                if self.lock.as_ref().is_some_and(|(holder, _)| *holder == token) {
                    self.lock = None;
                }
                RedisReply::Done
            }
            Op::Create { group, count, ordering, migration } => {
                if !self.groups[group].exists {
                    self.log(|world| format!("group {} is created with {count} shards", world.name(group)));
                    self.create_group(group, count, ordering, migration.map(|copy| *copy));
                }
                RedisReply::Done
            }
            Op::ReadRouting { group } => {
                let states: Vec<_> =
                    self.stored().iter().map(|stored| stored.group.routing_state()).collect();
                let routing = stream_routing(&states, self.params.timing.core.routing_cache_ttl_ms);
                RedisReply::Routing(
                    routing.filter(|_| self.groups[group].redis.stored.is_some()).map(Box::new),
                )
            }
            Op::Fence { shard, layout, group } => {
                RedisReply::Fence(shard, self.streams.raise_and_read(shard, layout, group))
            }
            Op::ReadFences(shards) => RedisReply::Fences(self.streams.fences(&shards)),
            Op::Scan { shard, group, request } => {
                let reply = self.streams.scan(shard, group, &request);
                if self.faults_enabled && self.rng.chance(0.3) {
                    // A delayed read moves the cursor before the scan's next request.
                    self.streams.read(shard, group, "former-owner", 4, self.now);
                }
                RedisReply::Scan(shard, request, reply)
            }
            Op::MoveCursor { before, .. } if now >= before => RedisReply::TooLate,
            Op::MoveCursor { group, shard, cursor, .. } => {
                self.move_cursor(group, shard, cursor);
                RedisReply::Done
            }
            Op::PollRetained { group, shard, expired } => {
                RedisReply::Retained(shard, self.streams.poll_records(shard, group, &expired))
            }
            Op::Provision { group, shard } => {
                self.streams.create_group(shard, group);
                self.destroyed.retain(|one| *one != (shard, group));
                self.deliver_late_deletion(shard, now);
                RedisReply::Done
            }
            Op::CheckDrained { shard, coordinated } => {
                let check = self.streams.check_drained(shard, &coordinated, self.drain_check_rules());
                self.log(|_| format!("         shard {shard}: {check:?}"));
                if check.is_empty && check.exists {
                    self.write_after_drain_check(shard);
                }
                RedisReply::DrainCheck(shard, check)
            }
            Op::Delete { before, .. }
                if now >= before && !self.plan.has_mutant(StreamModelMutant::LateDeletion) =>
            {
                RedisReply::TooLate
            }
            Op::Delete { shard, coordinated, before } => {
                self.deletions.insert(shard, (coordinated.clone(), before));
                RedisReply::DrainCheck(shard, self.delete(shard, &coordinated))
            }
        }
    }

    /// Lets a delayed copy of a shard's last deletion arrive at the worst time: when the shard is back and
    /// still empty.
    fn deliver_late_deletion(&mut self, shard: u32, now: i64) {
        let Some((coordinated, before)) = self.deletions.get(&shard).cloned() else { return };
        if self.plan.faults.network() && now >= before {
            self.execute(Op::Delete { shard, coordinated, before });
        }
    }

    fn move_cursor(&mut self, group: usize, shard: u32, cursor: u64) {
        if !self.streams.move_cursor(shard, group, cursor) {
            return;
        }
        self.log(|world| format!("the cursor of {} in shard {shard} moves to {cursor}", world.name(group)));
        self.check_free(group, shard);
        self.order.restart(group);
        self.handling.restart(group, shard);
        for id in &self.streams.keys[&shard].messages {
            if *id <= cursor {
                self.ledger.acknowledged(*id, group);
            } else if !self.params.loses_writes {
                // Otherwise the group may forget that it has to replay a removed shard.
                self.ledger.replay(*id, group);
            }
        }
    }

    /// Checks a committed layout, and tells the order check about partial seeks.
    pub(crate) fn observe_ordering(&mut self, group: usize, before: &Group, after: &Group) {
        let ordering = &after.ordering;
        let layout = ordering.layout;
        if !self.layouts.contains_key(&layout.epoch) && before.ordering.layout != layout {
            self.schedule_failover();
        }
        // Routing usually comes from the oldest group.
        if group == 0 && before.ordering.fenced != ordering.fenced {
            self.start_early_adopter();
        }
        let first = *self.layouts.entry(layout.epoch).or_insert(layout);
        if first != layout {
            self.report_violation(format!("one-layout-per-epoch: {first:?} and {layout:?}"));
        }
        let version = (group, after.metadata_version, after.metadata_token.clone());
        self.orderings.entry(version).or_insert_with(|| ordering.clone());
        if ordering.key_watermark != before.ordering.key_watermark {
            self.counts.held_key_changes += 1;
            self.log(|world| format!("{} has {:?}", world.name(group), ordering.key_watermark));
        }
        if let (None, Some(seek)) = (&before.controls.seek, &after.controls.seek) {
            self.counts.seeks += 1;
            self.counts.seeks_during_resize += u64::from(after.active_resharding_id.is_some());
            self.schedule_failover();
            // A resize between the request and its commit has made this a seek of only some shards.
            if seek.shards() != self.seekable_shards(group, after) {
                self.order.disable(group);
            }
        }
    }

    fn delete(&mut self, shard: u32, coordinated: &[(usize, String)]) -> DrainCheck {
        let check = self.streams.check_drained(shard, coordinated, self.drain_check_rules());
        let is_drained = check.is_empty || self.plan.has_mutant(StreamModelMutant::DeletedWithoutCheck);
        if !is_drained || !check.exists {
            return check;
        }
        self.streams.keys.remove(&shard);
        // A drained shard can have a job only if its message was deleted.
        self.observe_lost_state(shard);
        self.counts.deletions += 1;
        self.log(|_| format!("the key of shard {shard} is deleted"));
        if self.faults_enabled && self.rng.chance(self.params.lease_fault(0.3, 0.7)) {
            let soon = self.now + self.rng.between(100, self.params.timing.lease);
            self.schedule(soon, Event::ScaleOut);
        }
        let lost = self.ledger.unacknowledged_in(shard).next();
        if let Some((id, groups)) = lost {
            self.report_violation(format!(
                "message-lost: message {id} of shard {shard} was deleted before groups {groups:?} read it"
            ));
        }
        self.destroyed.retain(|(destroyed, _)| *destroyed != shard);
        DrainCheck { is_empty: true, ..DrainCheck::default() }
    }

    /// Checks the invariants of committed migration steps (protocol: "Resizing").
    pub(crate) fn check_steps(&mut self, group: usize, before: &Group, after: &Group) -> Vec<String> {
        let mut violations = Vec::new();
        for (id, migration) in &after.migrations {
            let former = before.migrations.get(id);
            if migration.activated_at.is_some() && former.is_none_or(|former| former.activated_at.is_none()) {
                self.activated_at.entry(id.clone()).or_insert(self.now);
            }
            let was_over = former.is_none_or(|former| former.state.is_terminal());
            if migration.state.is_terminal() && !was_over {
                self.counts.finished += 1;
                let is_back = migration.state == MigrationState::RolledBack;
                self.counts.rolled_back += u64::from(is_back);
                violations.extend(self.check_retired_are_drained(&migration.retired));
            }
        }
        if after.shard_count != before.shard_count {
            self.partition_producers(group);
        }
        let grows = after.shard_count > before.shard_count;
        if grows && let Some(shard) = self.unprovisioned(after.shard_count) {
            violations.push(format!(
                "provisioned-before-activated: {} has {} shards, shard {shard} lacks a group",
                self.name(group),
                after.shard_count
            ));
        }
        violations
    }

    /// Checks that a finished migration leaves no unacknowledged message in its retired shards.
    fn check_retired_are_drained(&self, removed: &rsc_group_core::ShardSet) -> Option<String> {
        // Late writes are legitimate in these runs, so only the final check applies.
        if self.losses > 0 || self.params.has_static_producer {
            return None;
        }
        removed.iter().find_map(|shard| {
            let (id, groups) = self.ledger.unacknowledged_in(shard).next()?;
            Some(format!("retired-shards-are-drained: message {id} of shard {shard}, groups {groups:?}"))
        })
    }

    /// Returns a shard below `count` that lacks a consumer group.
    fn unprovisioned(&self, count: u32) -> Option<u32> {
        (0..count).find(|shard| {
            (0..self.groups.len()).any(|group| {
                let by_hand =
                    self.destroyed.contains(&(*shard, group)) || self.lost_deletions.contains(shard);
                self.groups[group].is_admitted && !by_hand && !self.streams.has_group(*shard, group)
            })
        })
    }

    /// The consumer group's name.
    #[must_use]
    pub(crate) fn name(&self, group: usize) -> &'static str {
        super::world::GROUPS[group]
    }

    /// Returns the metadata of every group whose key exists.
    pub(crate) fn stored(&self) -> Vec<Rc<crate::common::redis::Snapshot>> {
        self.groups.iter().filter_map(|group| group.redis.stored.clone()).collect()
    }
}
