//! Fault injection for the stream world.

use std::collections::BTreeSet;

use super::consumer::Consumer;
use super::world::{Event, GROUPS, MAX_SHARDS, StreamWorld};

#[derive(Clone, Copy, Debug)]
enum Disruption {
    MemberStarts,
    MemberLeaves,
    MemberSuspended,
    MemberPartitioned,
    MemberLosesRedis,
    MemberCrashes,
    MemberPauses,
    AllMembersLeave,
    CoordinatorCrashes,
    CoordinatorPauses,
    ProducerPauses,
    ProducerPartitioned,
    PoisonDeleted,
    MessagesDeleted,
    StreamTrimmed,
    RedisGroupDestroyed,
    OneGroupRolledBack,
    AllGroupsRolledBack,
    KeyLost,
    FenceLost,
    ShardFailsOver,
    OperatorRequest,
}

impl StreamWorld {
    /// Injects a random fault and schedules the next one.
    pub(crate) fn disrupt(&mut self) {
        if !self.faults_enabled {
            return;
        }
        let faults = self.plan.faults;
        let when = |is_on: bool, weight: u32| if is_on { weight } else { 0 };
        let choices = [
            (5, Disruption::MemberStarts),
            (3, Disruption::MemberLeaves),
            (1, Disruption::MemberSuspended),
            (1, Disruption::AllMembersLeave),
            (3, Disruption::MessagesDeleted),
            (3, Disruption::OperatorRequest),
            (1, Disruption::StreamTrimmed),
            (1, Disruption::RedisGroupDestroyed),
            (when(faults.network(), 3), Disruption::MemberPartitioned),
            (when(faults.network(), 2), Disruption::MemberLosesRedis),
            (when(faults.network(), 4), Disruption::ProducerPartitioned),
            (when(faults.crash(), 2), Disruption::PoisonDeleted),
            (when(faults.crash(), 4), Disruption::MemberCrashes),
            (when(faults.crash(), 3), Disruption::MemberPauses),
            (when(faults.crash(), 3), Disruption::CoordinatorCrashes),
            (when(faults.crash(), 3), Disruption::CoordinatorPauses),
            (when(faults.crash(), 2), Disruption::ProducerPauses),
            (when(self.params.loses_writes, 5), Disruption::OneGroupRolledBack),
            (when(self.params.loses_writes, 3), Disruption::AllGroupsRolledBack),
            (when(self.params.loses_writes, 2), Disruption::KeyLost),
            (when(self.params.loses_writes, 2), Disruption::FenceLost),
            (when(self.params.has_shard_failovers, 12), Disruption::ShardFailsOver),
        ];
        if let Some(disruption) = self.rng.weighted(&choices) {
            self.inject(disruption);
        }
        let pause = self.rng.between(1, self.params.timing.lease);
        self.schedule(self.now + pause, Event::Disrupt);
    }

    /// Sometimes makes Redis lose the change that was just committed.
    pub(crate) fn schedule_failover(&mut self) {
        if self.params.loses_writes && self.rng.chance(0.4) {
            let max = if self.rng.chance(0.5) { 50 } else { self.params.timing.heartbeat };
            let at = self.now + self.rng.between(0, max);
            self.schedule(at, Event::Failover);
        }
    }

    /// Rolls back all groups, and sometimes also the shard fences that are then ahead of them.
    pub(crate) fn fail_over(&mut self) {
        if !self.faults_enabled {
            return;
        }
        self.inject(Disruption::AllGroupsRolledBack);
        if self.rng.chance(0.3) {
            let stored = self.stored().iter().map(|stored| stored.group.ordering.layout.epoch).max();
            for shard in 0..MAX_SHARDS {
                if stored.is_some_and(|epoch| self.streams.fence(shard).epoch() > epoch)
                    && self.rng.chance(0.8)
                {
                    self.lose_raise(shard);
                }
            }
        }
    }

    /// Picks a member, or a consumer that has left its group and still has retained keys.
    fn random_consumer(&mut self) -> Option<usize> {
        let is_working =
            |consumer: &Consumer| !consumer.core.is_terminated() || consumer.core.has_retained_keys();
        let working = self.live_consumers().filter(|(_, consumer)| is_working(consumer));
        let working: Vec<usize> = working.map(|(index, _)| index).collect();
        working.get(self.rng.below(working.len())).copied()
    }

    fn inject(&mut self, disruption: Disruption) {
        let lease = self.params.timing.lease;
        match disruption {
            Disruption::MemberStarts => {
                let group = self.rng.below(GROUPS.len());
                self.start_missing_member(group);
            }
            Disruption::AllMembersLeave => {
                let group = self.rng.below(GROUPS.len());
                let members = self.members().filter(|(_, consumer)| consumer.group == group);
                for index in members.map(|(index, _)| index).collect::<Vec<_>>() {
                    self.inject_into_consumer(index, Disruption::MemberLeaves);
                }
            }
            Disruption::CoordinatorCrashes => {
                let index = self.rng.below(self.coordinators.len());
                if self.coordinators[index].alive {
                    self.log(|_| format!("coordinator {index} crashes"));
                    self.crash_coordinator(index);
                }
            }
            Disruption::CoordinatorPauses => {
                let index = self.rng.below(self.coordinators.len());
                let length = self.rng.between(1, 2 * lease);
                self.log(|_| format!("coordinator {index} pauses for {length}"));
                self.pause_coordinator(index, length);
            }
            Disruption::ProducerPauses => {
                let index = self.rng.below(self.producers.len());
                let length = self.rng.between(1, 3 * lease);
                self.log(|_| format!("producer {index} pauses for {length}"));
                self.producers[index].paused_until = self.now + length;
            }
            Disruption::ProducerPartitioned => {
                let index = self.rng.below(self.producers.len());
                self.partition_producer(index);
            }
            Disruption::PoisonDeleted => {
                if let Some(index) = self.random_consumer() {
                    let running = self.consumers[index].calls.values().flat_map(|call| &call.messages);
                    let running: Vec<_> = running.map(|message| (message.shard, message.id)).collect();
                    self.crash_process(index);
                    self.log(|_| format!("its running messages are deleted: {running:?}"));
                    for (shard, id) in running {
                        self.streams.delete(shard, id);
                        self.ledger.deleted(id);
                    }
                }
            }
            Disruption::OperatorRequest => self.make_request(),
            Disruption::MessagesDeleted => self.delete_messages(),
            Disruption::StreamTrimmed | Disruption::RedisGroupDestroyed => self.alter_stream(disruption),
            Disruption::OneGroupRolledBack => {
                let group = self.rng.below(GROUPS.len());
                let writes = if self.rng.chance(0.6) { 9 } else { 80 };
                let writes = self.rng.between(1, writes);
                self.inject_loss(|world| world.roll_back(group, usize::try_from(writes).unwrap_or(1)));
            }
            Disruption::AllGroupsRolledBack => {
                let ago = if self.rng.chance(0.7) { lease / 2 } else { 4 * lease };
                let since = self.now - self.rng.between(1, ago);
                self.inject_loss(|world| {
                    for group in 0..GROUPS.len() {
                        let storage = &world.groups[group];
                        let writes = storage.replaced_at.iter().filter(|at| **at >= since).count();
                        world.roll_back(group, writes);
                    }
                });
                if self.rng.chance(0.5) {
                    self.lock = None;
                }
            }
            Disruption::FenceLost => self.lose_fence(),
            Disruption::ShardFailsOver => self.fail_over_shard(),
            Disruption::KeyLost => {
                let group = self.rng.below(GROUPS.len());
                self.inject_loss(|world| world.lose_key(group));
            }
            _ => {
                if let Some(index) = self.random_consumer() {
                    self.inject_into_consumer(index, disruption);
                }
            }
        }
    }

    /// Sometimes partitions a group's producers just after the count changes, leaving their routing
    /// stale.
    pub(crate) fn partition_producers(&mut self, group: usize) {
        if self.plan.faults.network()
            && self.faults_enabled
            && self.partitioned_coordinator().is_none()
            && self.rng.chance(self.params.lease_fault(0.4, 0.8))
        {
            for index in 0..self.producers.len() {
                if self.producers[index].group == group {
                    self.partition_producer(index);
                }
            }
        }
    }

    /// Sometimes disconnects a coordinator from Redis just after `writer` has lowered the count.
    ///
    /// Its cache keeps the removed shards beyond the start of their drain. Producers stay connected
    /// to it. Only runs with only plain producers get this fault, because fences would hide its effect.
    pub(crate) fn partition_other_coordinator(&mut self, writer: usize) {
        let count = self.coordinators.len();
        if self.plan.faults.network()
            && self.faults_enabled
            && self.params.has_only_plain_producers
            && self.partitioned_coordinator().is_none()
            && self.rng.chance(0.25)
        {
            let index = (writer + 1 + self.rng.below(count - 1)) % count;
            let length = self.params.routing_ttl + self.rng.between(0, 2 * self.params.timing.lease);
            self.log(|_| format!("coordinator {index} is partitioned from Redis for {length}"));
            self.coordinators[index].partitioned_until = self.now + length;
            // Only the coordinator is affected, so producers can refresh their routing from it.
            self.producers.iter_mut().for_each(|producer| producer.partitioned_until = 0);
        }
    }

    /// Disconnects a producer from all coordinators. It can still reach Redis.
    fn partition_producer(&mut self, index: usize) {
        if self.faults_enabled {
            let length = self.rng.between(self.params.routing_ttl / 2, 3 * self.params.routing_ttl);
            self.log(|_| format!("producer {index} is partitioned for {length}"));
            self.producers[index].partitioned_until = self.now + length;
        }
    }

    fn inject_into_consumer(&mut self, index: usize, disruption: Disruption) {
        let process = self.consumers[index].process;
        let lease = self.params.timing.lease;
        let length = self.rng.between(1, 3 * lease);
        let is_paused = self.processes[process].paused_until > self.now;
        match disruption {
            Disruption::MemberLeaves | Disruption::MemberSuspended if is_paused => {}
            Disruption::MemberLeaves => self.begin_stop(index),
            Disruption::MemberSuspended => self.suspend_consumer(index, length / 2),
            Disruption::MemberLosesRedis => {
                let outage = self.rng.between(lease / 2, 2 * lease);
                self.cut_off_from_redis(index, outage);
            }
            Disruption::MemberPartitioned => {
                self.log(|_| format!("process {process} is partitioned for {length}"));
                self.processes[process].partitioned_until = self.now + length;
            }
            Disruption::MemberPauses => {
                self.log(|_| format!("process {process} pauses for {length}"));
                self.processes[process].paused_until = self.now + length;
            }
            _ => self.crash_process(index),
        }
    }

    /// Returns the consumers that run as this member of the group.
    fn instances_of(&self, group: usize, member: usize) -> Vec<usize> {
        let instances =
            self.members().filter(|(_, consumer)| consumer.group == group && consumer.member_index == member);
        instances.map(|(index, _)| index).collect()
    }

    /// Starts a member that has no running consumer. Returns `false` if there is none.
    pub(crate) fn start_missing_member(&mut self, group: usize) -> bool {
        let missing: Vec<usize> = (0..self.max_members(group))
            .filter(|member| self.instances_of(group, *member).is_empty())
            .collect();
        if missing.is_empty() || !self.groups[group].exists {
            return false;
        }
        let member = missing[self.rng.below(missing.len())];
        self.schedule(self.now, Event::StartMember { group, member });
        true
    }

    fn delete_messages(&mut self) {
        let shards: Vec<u32> = self.streams.keys.keys().copied().collect();
        if shards.is_empty() {
            return;
        }
        let shard = shards[self.rng.below(shards.len())];
        let pending = |stream: &super::streams::Stream| {
            let ids = stream.groups.values().flat_map(|cursor| cursor.pending.keys().copied());
            ids.collect::<BTreeSet<u64>>()
        };
        let Some(stream) = self.streams.keys.get(&shard) else { return };
        // Delete either the newest messages, which may be undelivered, or the pending ones.
        let ids: Vec<u64> = if self.rng.chance(0.5) {
            stream.messages.iter().rev().take(3).copied().collect()
        } else {
            pending(stream).into_iter().filter(|id| stream.messages.contains(id)).collect()
        };
        self.log(|_| format!("messages {ids:?} of shard {shard} are deleted"));
        for id in ids {
            self.streams.delete(shard, id);
            self.ledger.deleted(id);
        }
    }

    fn alter_stream(&mut self, disruption: Disruption) {
        let shards: Vec<u32> = self.streams.keys.keys().copied().collect();
        if shards.is_empty() {
            return;
        }
        let shard = shards[self.rng.below(shards.len())];
        if matches!(disruption, Disruption::StreamTrimmed) {
            let Some(stream) = self.streams.keys.get(&shard) else { return };
            let keep = self.rng.below(4);
            let ids: Vec<u64> = stream.messages.iter().rev().skip(keep).copied().collect();
            self.log(|_| format!("shard {shard} is trimmed to {keep} messages"));
            for id in ids {
                self.streams.delete(shard, id);
                self.ledger.deleted(id);
            }
            return;
        }
        // Only destroy groups on draining shards, where the driver recreates them.
        let stored = self.stored();
        let drains = stored.iter().all(|stored| {
            let running = stored.group.active_migration();
            shard >= stored.group.shard_count
                && running.is_some_and(|running| running.draining().contains(shard))
        });
        let group = self.rng.below(GROUPS.len());
        if drains && self.streams.has_group(shard, group) {
            self.log(|world| format!("group {} of shard {shard} is destroyed", world.name(group)));
            if let Some(stream) = self.streams.keys.get_mut(&shard) {
                stream.groups.remove(&group);
                stream.checkpoints.clear();
                // The recreated group also delivers messages that a seek has skipped.
                stream.messages.iter().for_each(|id| self.order.exempt(*id));
            }
            self.destroyed.push((shard, group));
            self.handling.destroyed.insert((group, shard));
            self.observe_lost_state(shard);
        }
    }

    /// Stops faults and publishing. Returns the time at which the last paused process resumes.
    pub(crate) fn stop_faults(&mut self) -> i64 {
        self.faults_enabled = false;
        self.cancel_starts();
        self.log(|_| "the faults stop".to_owned());
        for index in 0..self.coordinators.len() {
            self.start_coordinator(index);
        }
        for process in &mut self.processes {
            process.partitioned_until = 0;
            process.offline_until = 0;
        }
        // Only `max_deliveries` is sure to end the crashes within the time for converging.
        self.poison_message.take_if(|_| self.params.max_deliveries.is_none());
        for group in 0..GROUPS.len() {
            self.restore(group);
            for member in 0..self.max_members(group) {
                let mut duplicates = self.instances_of(group, member);
                duplicates.pop();
                duplicates.into_iter().for_each(|index| self.crash_process(index));
            }
        }
        let running = self.processes.iter().filter(|process| process.is_alive);
        let of_processes = running.map(|process| process.paused_until);
        let of_coordinators = self.coordinators.iter().map(|coordinator| coordinator.paused_until);
        of_processes.chain(of_coordinators).max().unwrap_or(0).max(self.now)
    }

    /// Models the manual repairs that the coordinator does not make.
    ///
    /// Recreates shards whose deletion was lost from the metadata, and destroyed consumer groups on
    /// shards that a rollback put back in use.
    pub(crate) fn repair_streams(&mut self) {
        let all = |shard: &u32| (0..GROUPS.len()).map(|group| (*shard, group)).collect::<Vec<_>>();
        let open: Vec<(u32, usize)> =
            self.lost_deletions.iter().flat_map(all).chain(self.destroyed.iter().copied()).collect();
        for (shard, group) in open {
            let stored = self.groups[group].redis.stored.as_ref();
            if stored.is_some_and(|stored| shard < stored.group.shard_count) {
                self.streams.create_group(shard, group);
            }
        }
    }
}
