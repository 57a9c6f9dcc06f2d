//! Builds groups for the tests of the sampler.

use super::*;

impl SampledGroup {
    /// Returns a group in which `member` owns all shards.
    pub(crate) fn owned_by(member: &str, shard_count: u32) -> Self {
        SampledGroup {
            revision: StoreRevision(1),
            created_at: Timestamp::default(),
            read_set: ShardSet::from(0..shard_count),
            known: ShardSet::from(0..shard_count),
            paused: ShardSet::new(),
            seek: None,
            rebalance_timeout: Duration::from_mins(1),
            longest_job: Duration::from_mins(5),
            has_members: true,
            owners: (0..shard_count).map(|shard| (shard, member.into())).collect(),
            instances: BTreeMap::new(),
            revoked: ShardSet::new(),
            removed: ShardSet::new(),
            resizing_since: None,
            retired: Vec::new(),
            ordering: KeyOrder::starting_at(rsc_protocol::ordering::ShardLayout::initial(shard_count)),
        }
    }

    /// Makes `member` the owner of `shard`.
    pub(crate) fn assign(&mut self, shard: u32, member: &str) {
        self.owners.insert(shard, member.into());
    }

    /// Returns the group after all of its members have gone.
    pub(crate) fn without_members(self) -> Self {
        SampledGroup { has_members: false, owners: BTreeMap::new(), ..self }
    }
}
