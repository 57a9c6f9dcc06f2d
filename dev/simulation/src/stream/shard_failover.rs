//! Makes a shard lose its consumers' latest writes, as a failover to a lagging replica does.
//!
//! Reads, claims, acknowledgements, records and the owner's count go back to the same point in time.

use rsc_protocol::retained::RetainedKeys;

use super::requests::Owner;
use super::streams::ConsumerGroup;
use super::world::StreamWorld;

/// One group's state in a shard just before a request.
#[derive(Clone, Debug)]
pub(crate) struct Checkpoint {
    at: i64,
    group: usize,
    pub(crate) cursor: ConsumerGroup,
    owner: Option<Owner>,
    records: RetainedKeys,
}

impl StreamWorld {
    /// Returns `None` if the shard lacks the group.
    pub(crate) fn checkpoint(&self, shard: u32, group: usize) -> Option<Checkpoint> {
        let stream = self.streams.keys.get(&shard)?;
        Some(Checkpoint {
            at: self.now,
            group,
            cursor: stream.groups.get(&group)?.clone(),
            owner: stream.owners.get(&group).cloned(),
            records: stream.retained.get(&group).cloned().unwrap_or_default(),
        })
    }

    /// Keeps a checkpoint for a lease, which is the most that a failover loses.
    pub(crate) fn keep_checkpoint(&mut self, shard: u32, checkpoint: Option<Checkpoint>) {
        let may_fail_over = self.faults_enabled && self.params.has_shard_failovers;
        if let Some(stream) = self.streams.keys.get_mut(&shard).filter(|_| may_fail_over) {
            let expired =
                stream.checkpoints.partition_point(|old| old.at < self.now - self.params.timing.lease);
            stream.checkpoints.drain(..expired);
            stream.checkpoints.extend(checkpoint);
        }
    }

    pub(crate) fn fail_over_shard(&mut self) {
        let position = self.rng.below(self.streams.keys.len());
        let Some((&shard, stream)) = self.streams.keys.iter_mut().nth(position) else { return };
        let since = self.now - self.rng.between(1, self.params.timing.lease);
        let kept = stream.checkpoints.partition_point(|checkpoint| checkpoint.at < since);
        for Checkpoint { group, cursor, owner, records, .. } in stream.checkpoints.drain(kept..).rev() {
            stream.groups.insert(group, cursor);
            stream.retained.insert(group, records);
            match owner {
                Some(owner) => stream.owners.insert(group, owner),
                None => stream.owners.remove(&group),
            };
        }
        self.log(|_| format!("REDIS LOSES the consumers' writes to shard {shard} since {since}"));
        self.observe_lost_state(shard);
        self.interrupt_watchers(|_, watched| watched == shard, self.params.latency);
    }
}
