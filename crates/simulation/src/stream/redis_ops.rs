//! Executes Redis operations atomically and checks the resulting state.

use std::rc::Rc;

use rsc_core::Group;
use rsc_core::resharding::DrainCheck;
use rsc_protocol::resharding::MigrationState;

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
            Op::Create { group, count } => {
                if !self.groups[group].exists {
                    self.log(|world| format!("group {} is created with {count} shards", world.name(group)));
                    self.create_group(group, count);
                }
                RedisReply::Done
            }
            Op::Provision { group, shard } => {
                self.streams.create_group(shard, group);
                self.destroyed.retain(|one| *one != (shard, group));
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
                RedisReply::StreamLocked(false)
            }
            Op::Delete { shard, coordinated, .. } => {
                RedisReply::DrainCheck(shard, self.delete(shard, &coordinated))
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
        self.counts.deletions += 1;
        self.log(|_| format!("the key of shard {shard} is deleted"));
        if self.faults_enabled && self.rng.chance(0.3) {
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

    /// Checks the invariants of committed migration steps (protocol: "Resharding").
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
    fn check_retired_are_drained(&self, removed: &rsc_core::ShardSet) -> Option<String> {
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
