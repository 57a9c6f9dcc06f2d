//! The shards a consumer works on, and how far each one is.

use std::collections::{BTreeMap, BTreeSet};

use rsc_protocol::{AssignedShard, RevokingReport, RevokingState, ShardRef};

/// What is being done with one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardState {
    /// Records are read.
    Reading,
    /// No new reads; what is in flight is being finished. Never read again before a later `OK` names it.
    Draining {
        /// Records handed to the application and not acknowledged yet, as last told.
        in_flight: u64,
    },
    /// Nothing is in flight any more; reported until an answer shows that the coordinator knows.
    Drained,
}

/// What an answer makes of the shards.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) started: Vec<AssignedShard>,
    pub(crate) drained: Vec<u32>,
}

/// Every shard the consumer has anything to do with.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shards {
    states: BTreeMap<u32, ShardState>,
}

impl Shards {
    /// `OK`: the assignment is what is read from now on; the rest is drained.
    pub(crate) fn apply(&mut self, assigned: &[AssignedShard], reported: &BTreeSet<u32>) -> Changes {
        let mut changes = self.retain_assigned(assigned, reported);
        for shard in assigned {
            if self.states.insert(shard.shard_index, ShardState::Reading) != Some(ShardState::Reading) {
                changes.started.push(*shard);
            }
        }
        changes
    }

    /// Keeps reading only what is read and assigned, drains the rest, starts nothing; forgets the finished
    /// drains that the answered request had reported.
    pub(crate) fn retain_assigned(
        &mut self,
        assigned: &[AssignedShard],
        reported: &BTreeSet<u32>,
    ) -> Changes {
        self.states.retain(|shard, state| *state != ShardState::Drained || !reported.contains(shard));
        let is_assigned = |shard: u32| assigned.iter().any(|one| one.shard_index == shard);
        let drained = self.drain_where(|shard| !is_assigned(shard));
        Changes { started: Vec::new(), drained }
    }

    /// Begins to drain everything that is read.
    pub(crate) fn drain_all(&mut self) -> Vec<u32> {
        self.drain_where(|_| true)
    }

    fn drain_where(&mut self, predicate: impl Fn(u32) -> bool) -> Vec<u32> {
        let mut drained = Vec::new();
        for (shard, state) in &mut self.states {
            if *state == ShardState::Reading && predicate(*shard) {
                // Until the shell has told, one record counts as in flight.
                *state = ShardState::Draining { in_flight: 1 };
                drained.push(*shard);
            }
        }
        drained
    }

    /// The shell tells how many records a draining shard still has in flight; 0 ends the drain. `true` if
    /// one ended.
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

    /// Forgets everything; returns what was not finished.
    pub(crate) fn abandon(&mut self) -> Vec<u32> {
        let unfinished = self.in_use().collect();
        self.states.clear();
        unfinished
    }

    /// Shards that are read or still have records in flight.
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

    /// Shards that a request built now reports as given back.
    pub(crate) fn drained(&self) -> BTreeSet<u32> {
        self.iter().filter(|(_, state)| *state == ShardState::Drained).map(|(shard, _)| shard).collect()
    }
}
