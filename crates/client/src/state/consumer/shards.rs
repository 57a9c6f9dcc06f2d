//! Tracks the shards that a member is reading or draining.

use std::collections::{BTreeMap, BTreeSet};

use rsc_protocol::{AssignedShard, RevokingReport, RevokingState, ShardRef};

/// The state of one shard at a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardState {
    /// The member is reading messages.
    Reading,
    /// The member is finishing in-flight work. Reading resumes only if a later `OK` assigns it.
    Draining {
        /// The last reported number of unacknowledged messages.
        in_flight: u64,
    },
    /// The drain is complete. The member reports this until the coordinator responds.
    Drained,
}

/// The shards to start reading and to start draining after a response.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) started: Vec<AssignedShard>,
    pub(crate) drained: Vec<u32>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Shards {
    states: BTreeMap<u32, ShardState>,
}

impl Shards {
    /// Applies an `OK` response: reads the assigned shards and drains the rest.
    pub(crate) fn apply(&mut self, assigned: &[AssignedShard], reported: &BTreeSet<u32>) -> Changes {
        let mut changes = self.retain_assigned(assigned, reported);
        for shard in assigned {
            if self.states.insert(shard.shard_index, ShardState::Reading) != Some(ShardState::Reading) {
                changes.started.push(*shard);
            }
        }
        changes
    }

    /// Drains unassigned shards without starting new ones, and removes the drained shards in
    /// `reported`, which the coordinator has now seen.
    pub(crate) fn retain_assigned(
        &mut self,
        assigned: &[AssignedShard],
        reported: &BTreeSet<u32>,
    ) -> Changes {
        self.states.retain(|shard, state| *state != ShardState::Drained || !reported.contains(shard));
        let assigned: BTreeSet<u32> = assigned.iter().map(|shard| shard.shard_index).collect();
        let drained = self.drain_where(|shard| !assigned.contains(&shard));
        Changes { started: Vec::new(), drained }
    }

    pub(crate) fn drain_all(&mut self) -> Vec<u32> {
        self.drain_where(|_| true)
    }

    fn drain_where(&mut self, predicate: impl Fn(u32) -> bool) -> Vec<u32> {
        let mut drained = Vec::new();
        for (shard, state) in &mut self.states {
            if *state == ShardState::Reading && predicate(*shard) {
                // Assume work is in flight until the caller reports otherwise.
                *state = ShardState::Draining { in_flight: 1 };
                drained.push(*shard);
            }
        }
        drained
    }

    /// Updates a draining shard's in-flight count, and returns whether the drain completed.
    pub(crate) fn progress(&mut self, shard: u32, in_flight: u64) -> bool {
        match self.states.get_mut(&shard) {
            Some(state @ ShardState::Draining { .. }) => {
                *state =
                    if in_flight == 0 { ShardState::Drained } else { ShardState::Draining { in_flight } };
                in_flight == 0
            }
            _ => false,
        }
    }

    /// Removes all shards and returns those that were still in use.
    pub(crate) fn abandon(&mut self) -> Vec<u32> {
        let unfinished = self.in_use().collect();
        self.states.clear();
        unfinished
    }

    /// Returns the shards being read or drained.
    pub(crate) fn in_use(&self) -> impl Iterator<Item = u32> + '_ {
        self.states.iter().filter(|(_, state)| **state != ShardState::Drained).map(|(shard, _)| *shard)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, ShardState)> + '_ {
        self.states.iter().map(|(shard, state)| (*shard, *state))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.states.is_empty()
    }

    /// Shards for `ownedShards`.
    pub(crate) fn owned(&self) -> Vec<ShardRef> {
        self.iter()
            .filter(|(_, state)| *state == ShardState::Reading)
            .map(|(shard_index, _)| ShardRef { shard_index })
            .collect()
    }

    /// Rows for `revokingShards`.
    pub(crate) fn revoking(&self) -> Vec<RevokingReport> {
        self.iter()
            .filter_map(|(shard_index, work)| {
                let (state, in_flight) = match work {
                    ShardState::Reading => return None,
                    ShardState::Draining { in_flight } => (RevokingState::Draining, in_flight),
                    ShardState::Drained => (RevokingState::Revoked, 0),
                };
                Some(RevokingReport { shard: ShardRef { shard_index }, state, in_flight, acked_at: None })
            })
            .collect()
    }

    /// Returns the shards that the next heartbeat reports as revoked.
    pub(crate) fn drained(&self) -> BTreeSet<u32> {
        self.iter().filter(|(_, state)| *state == ShardState::Drained).map(|(shard, _)| shard).collect()
    }
}
