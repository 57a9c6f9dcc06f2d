//! Measures what each stream keeps on each node. The marks and all warnings use this one measurement.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::storage::catalog::Catalog;
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::{GroupKey, ShardSet};
use rsc_store::{
    MessageStore, SampleOptions, ShardSample, ShardSize, StoreError, StreamSample, StreamSettings,
};

use super::Reading;
use crate::stream::samples::MAX_CONCURRENT_READS;

/// The facts that only the lag sampler has, because it compares samples and reads the consumers' reports.
pub(crate) trait LagSamples: Send + Sync {
    /// Returns the unread messages of all groups on all nodes.
    fn total_unread(&self) -> u64;

    /// Returns the backlog of the Redis consumer group `name` in `stream`, a new sample of a shard.
    fn backlog(&self, prefix: &str, shard: u32, name: &str, stream: &StreamSample) -> GroupBacklog;
}

/// A group's unacknowledged messages in one shard.
#[derive(Default)]
pub(crate) struct GroupBacklog {
    /// An estimate if there are many.
    pub(crate) unread: u64,
    pub(crate) pending: u64,
    /// The start of the key for which most of the messages wait, and their number.
    pub(crate) largest_key: Option<(FieldText, u64)>,
    /// Whether the coordinator manages the group.
    pub(crate) is_managed: bool,
}

impl GroupBacklog {
    pub(super) fn count(&self) -> u64 {
        self.unread.saturating_add(self.pending)
    }
}

/// A stream as the group actors of this instance have last loaded it.
#[derive(Default)]
pub(super) struct KnownStream {
    pub(super) groups: Vec<GroupKey>,
    /// The number of shards that producers route to.
    pub(super) shard_count: u32,
}

/// One stream's keys on one node. `shards` and `dead_letters` are empty unless the node was measured.
#[derive(Default)]
pub(super) struct Footprint {
    /// The shards that producers route to.
    pub(super) routed: ShardSet,
    /// The shards that exist, including removed ones.
    pub(super) shards: BTreeMap<u32, ShardUsage>,
    /// By group.
    pub(super) dead_letters: BTreeMap<String, Size>,
    pub(super) retention: RetentionKind,
}

/// The footprints of one stream, by node.
pub(super) type Footprints = BTreeMap<String, Footprint>;

#[derive(Clone, Copy)]
pub(super) struct Size {
    pub(super) length: u64,
    /// `None` if it could not be measured.
    pub(super) bytes: Option<u64>,
}

pub(super) struct ShardUsage {
    pub(super) size: Size,
    /// By Redis consumer group. An unmanaged one also holds back retention.
    pub(super) backlogs: BTreeMap<String, GroupBacklog>,
}

/// A stream's setting for acknowledged messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RetentionKind {
    Default,
    Window,
    Off,
    /// The settings could not be read.
    #[default]
    Unknown,
}

impl RetentionKind {
    fn of(settings: Option<&Result<StreamSettings, StoreError>>) -> Self {
        match settings {
            None | Some(Ok(StreamSettings { retention_window_ms: None, .. })) => RetentionKind::Off,
            Some(Ok(settings)) if settings.is_default_retention => RetentionKind::Default,
            Some(Ok(_)) => RetentionKind::Window,
            Some(Err(_)) => RetentionKind::Unknown,
        }
    }
}

#[derive(Default)]
pub(super) struct Measurement {
    /// By stream prefix.
    pub(super) streams: BTreeMap<String, Footprints>,
    /// In the unit of `lag.max-reads-per-second`.
    pub(super) cost: u64,
}

/// The inputs of one measurement.
pub(super) struct Survey<'a> {
    pub(super) catalog: &'a Catalog,
    pub(super) messages: &'a dyn MessageStore,
    pub(super) lag: &'a dyn LagSamples,
    pub(super) streams: &'a BTreeMap<String, KnownStream>,
}

impl Survey<'_> {
    /// Finds the routed shards on all `nodes`, and measures the `due` ones. What fails stays unmeasured.
    pub(super) async fn measure(&self, nodes: &Reading, due: &BTreeSet<String>) -> Measurement {
        let mut measured = Measurement::default();
        for (prefix, stream) in self.streams {
            for shard in 0..stream.shard_count {
                let node = self.messages.node_of(&shard_key(prefix, shard));
                if let Some(node) = node.filter(|node| nodes.contains_key(node)) {
                    measured.footprint(prefix, node).routed.insert(shard);
                }
            }
        }
        if !due.is_empty()
            && let Err(error) = self.add_sizes(&mut measured, due).await
        {
            tracing::debug!(%error, "failed to measure the backlogs");
        }
        measured
    }

    async fn add_sizes(&self, measured: &mut Measurement, due: &BTreeSet<String>) -> Result<(), StoreError> {
        // Dead letters come first, because a shard that is measured without them could lose its mark.
        let mut reads = Vec::new();
        for group in self.streams.values().flat_map(|stream| &stream.groups) {
            if let Some(node) =
                self.messages.node_of(&dead_letter_key(group)).filter(|node| due.contains(node))
            {
                reads.push(async move { self.dead_letters(group).await.map(|size| (group, node, size)) });
            }
        }
        let sizes: Vec<_> = stream::iter(reads).buffer_unordered(MAX_CONCURRENT_READS).try_collect().await?;
        for (group, node, size) in sizes {
            measured.cost += 1;
            let footprint = measured.footprint(group.stream_prefix(), node);
            footprint.dead_letters.extend(size.map(|size| (group.consumer_group().to_owned(), size)));
        }

        let storage = &self.catalog.storage;
        let prefixes = Vec::from_iter(self.streams.keys().cloned());
        let sizes = self.messages.shard_sizes(&prefixes, due, storage.settings.max_shard_count).await?;
        let reads: Vec<_> = sizes.iter().map(|size| self.shard(size)).collect();
        let usages: Vec<_> = stream::iter(reads).buffered(MAX_CONCURRENT_READS).collect().await;
        let settings = storage.store.decode_stream_settings().await.ok();
        for (ShardSize { prefix, shard, .. }, (usage, cost)) in sizes.iter().zip(usages) {
            measured.cost += 1 + cost;
            let Some(node) = self.messages.node_of(&shard_key(prefix, *shard)) else { continue };
            let footprint = measured.footprint(prefix, node);
            footprint.shards.insert(*shard, usage);
            if let Some(settings) = &settings {
                footprint.retention = RetentionKind::of(settings.get(prefix));
            }
        }
        Ok(())
    }

    /// Returns `None` if the group has no dead letters, and a size without bytes if Redis rejects a read.
    async fn dead_letters(&self, group: &GroupKey) -> Result<Option<Size>, StoreError> {
        // A key that is denied must not keep the other streams from being measured.
        let length = match self.messages.dead_letter_count(group).await {
            Ok(None | Some(0)) => return Ok(None),
            Ok(Some(length)) => length,
            Err(StoreError::Rejected(_)) => return Ok(Some(Size { length: 0, bytes: None })),
            Err(error) => return Err(error),
        };
        let bytes = match self.messages.key_memory(&dead_letter_key(group)).await {
            Ok(bytes) => Some(bytes),
            Err(StoreError::Rejected(_)) => None,
            Err(error) => return Err(error),
        };
        Ok(Some(Size { length, bytes }))
    }

    /// Divides a shard among its groups. Also returns the cost of that.
    async fn shard(&self, size: &ShardSize) -> (ShardUsage, u64) {
        let ShardSize { prefix, shard, length, memory_bytes } = size;
        let unsampled =
            |bytes| ShardUsage { size: Size { length: *length, bytes }, backlogs: BTreeMap::new() };
        if *length == 0 {
            return (unsampled(*memory_bytes), 0);
        }
        let sample = self.messages.sample_shard(prefix, *shard, &[], SampleOptions::default()).await;
        let Ok(ShardSample::Stream(sample)) = sample else { return (unsampled(None), 0) };
        // A group that is missing from a routed shard has all of it to read.
        let routed = self.streams.get(prefix).filter(|stream| *shard < stream.shard_count);
        let required = routed.into_iter().flat_map(|stream| &stream.groups).map(GroupKey::consumer_group);
        let names: BTreeSet<&str> = sample.groups.keys().map(String::as_str).chain(required).collect();
        let mut backlogs = BTreeMap::new();
        for name in names {
            let mut backlog = self.lag.backlog(prefix, *shard, name, &sample);
            // A new group has no actor until the next index refresh, and must not look abandoned.
            backlog.is_managed = backlog.is_managed || self.may_be_indexed(prefix, name).await;
            backlogs.insert(name.to_owned(), backlog);
        }
        (ShardUsage { size: Size { length: sample.length, bytes: *memory_bytes }, backlogs }, sample.cost)
    }

    async fn may_be_indexed(&self, prefix: &str, name: &str) -> bool {
        let Ok(index) = self.catalog.index.recent().await else { return true };
        let mut groups = index.candidates_of(prefix).into_iter().flatten();
        groups.any(|group| group.stream_prefix() == prefix && group.consumer_group() == name)
    }
}

impl Measurement {
    fn footprint(&mut self, prefix: &str, node: String) -> &mut Footprint {
        self.streams.entry(prefix.to_owned()).or_default().entry(node).or_default()
    }

    /// Returns the footprints on `node`, by stream prefix.
    pub(super) fn on(&self, node: &str) -> BTreeMap<&str, &Footprint> {
        let streams = self.streams.iter();
        streams.filter_map(|(prefix, footprints)| Some((prefix.as_str(), footprints.get(node)?))).collect()
    }
}
