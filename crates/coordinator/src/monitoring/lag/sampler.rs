//! The background task that samples every shard within a budget.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dashmap::DashMap;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use rsc_actors::LagSettings;
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::runtime::{Job, Overload};
use rsc_actors::storage::Storage;
use rsc_actors::storage::catalog::Catalog;
use rsc_actors::storage::retained::{RetainedShards, poll};
use rsc_group_core::ShardSet;
use rsc_protocol::GroupKey;
use rsc_protocol::pending::ShardReport;
use rsc_protocol::problems::Problem;
use rsc_store::{MessageStore, SampleOptions, StoreError};
use tokio::time::Instant;

use super::history::{Figures, History};
use super::idle::Occasion;
use crate::memory::Memory;
use crate::monitoring::problems;
use crate::monitoring::sample::ordering::Wait;
use crate::monitoring::sample::{Readings, Sample, SampledGroup, reports, retained};
use crate::stream::groups::load_group;
use crate::stream::samples::{MAX_CONCURRENT_READS, sample_shards};

/// Unused budget accumulates for this long, so that cheap reads need no timer.
const MAX_BURST: Duration = Duration::from_millis(20);

/// The latest sample of every group that has an actor in this process.
pub struct Sampler {
    pub(super) storage: Arc<Storage>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) settings: LagSettings,
    pub(super) groups: DashMap<GroupKey, Entry>,
    /// By stream prefix. Held while a round or a request updates the samples of the stream.
    pub(super) turns: DashMap<String, Arc<tokio::sync::Mutex<()>>>,
    /// Adds its problems to the views.
    pub(super) memory: Arc<Memory>,
    overload: Arc<Overload>,
    /// The time until which past reads have used up the budget.
    spent_until: Mutex<Instant>,
}

/// Starts a round of samples every sample interval.
pub(crate) struct Sampling {
    sampler: Arc<Sampler>,
}

impl Sampling {
    pub(crate) fn new(sampler: Arc<Sampler>) -> Self {
        Sampling { sampler }
    }
}

impl Job for Sampling {
    const NAME: &'static str = "lag_sampling";

    async fn run_once(&mut self) {
        self.sampler.round().await;
    }

    async fn wait(&self, last_pass: Duration) {
        tokio::time::sleep(self.sampler.settings.sample_interval.saturating_sub(last_pass)).await;
    }
}

/// The groups of each stream, by its prefix.
pub(super) type Streams = BTreeMap<String, Vec<GroupKey>>;

pub(super) struct Entry {
    /// When the sampler first saw the group.
    added_at: Instant,
    pub(super) sample: Option<Arc<Sample>>,
    /// Why the last attempt failed.
    pub(super) error: Option<String>,
    pub(super) history: History,
}

impl Entry {
    fn new() -> Self {
        let now = Instant::now();
        Entry { added_at: now, sample: None, error: None, history: History::starting_at(now) }
    }

    /// Adds the latest sample to the history. Time in which the sample was stale becomes a gap.
    pub(super) fn extend_history(&mut self, stale_after: Duration) {
        if let Some(sample) = &self.sample {
            self.history.record(sample.at, Figures::of(sample), stale_after);
        }
    }

    /// Returns the time since the last sample, or since the group was added if there is none.
    pub(super) fn age(&self) -> Duration {
        self.sample.as_ref().map_or(self.added_at, |sample| sample.at).elapsed()
    }
}

impl Sampler {
    pub(crate) fn new(catalog: Arc<Catalog>, memory: Arc<Memory>, overload: Arc<Overload>) -> Self {
        Sampler {
            storage: Arc::clone(&catalog.storage),
            settings: catalog.storage.settings.lag,
            catalog,
            groups: DashMap::new(),
            turns: DashMap::new(),
            memory,
            overload,
            spent_until: Mutex::new(Instant::now()),
        }
    }

    /// Returns the age above which a sample is too old to judge a group.
    pub(super) fn stale_after(&self) -> Duration {
        self.settings.stall_timeout.max(self.settings.sample_interval * 3)
    }

    /// Drops the sample and the history of a deleted group.
    pub(crate) fn forget(&self, group: &GroupKey) {
        self.groups.remove(group);
    }

    async fn round(&self) {
        self.groups.retain(|key, _| self.catalog.registry.is_known_to_exist(key));
        let mut streams = Streams::new();
        let registry = &self.catalog.registry;
        for key in registry.groups().into_iter().filter(|key| registry.is_known_to_exist(key)) {
            self.groups.entry(key.clone()).or_insert_with(Entry::new);
            streams.entry(key.stream_prefix().to_owned()).or_default().push(key);
        }
        self.turns.retain(|prefix, _| streams.contains_key(prefix));
        let plan = self.plan(&streams);
        let sample = |(prefix, may_be_idle): (String, bool)| {
            let keys = streams.get(&prefix).map_or(&[][..], Vec::as_slice);
            async move {
                let _turn = self.take_turn(&prefix).await;
                if !(may_be_idle && self.confirm_idle(&prefix, keys, Occasion::Round).await) {
                    self.sample_or_record_failure(&prefix, keys).await;
                }
            }
        };
        let active = plan.active.into_iter().map(|prefix| (prefix, false));
        let due = active.chain(plan.idle.into_iter().map(|prefix| (prefix, true)));
        stream::iter(due).for_each_concurrent(MAX_CONCURRENT_READS, sample).await;
    }

    pub(super) async fn sample_or_record_failure(&self, prefix: &str, keys: &[GroupKey]) {
        if let Err(error) = self.sample_stream(prefix, keys).await {
            keys.iter().for_each(|key| self.record_failure(key, &error));
        }
    }

    /// Samples each shard once for all groups of the stream.
    async fn sample_stream(&self, prefix: &str, keys: &[GroupKey]) -> Result<()> {
        let messages = self.storage.messages()?;
        let mut groups = Vec::new();
        let mut shards = ShardSet::new();
        for key in keys {
            match self.sampled_group(key).await {
                Ok(Some(group)) => {
                    shards.extend(group.known.iter());
                    groups.push((key, group));
                }
                Ok(None) => {}
                Err(error) => self.record_failure(key, &error),
            }
            self.spend(1).await;
        }
        let options = SampleOptions::default();
        let coordinated: Vec<String> = keys.iter().map(|key| key.consumer_group().to_owned()).collect();
        // A scale-in also waits for unmanaged consumer groups, so all groups are sampled then.
        let is_scaling_in = groups.iter().any(|(_, group)| !group.removed.is_empty());
        let names = if is_scaling_in { &[][..] } else { &coordinated[..] };
        let at = Instant::now();
        let samples = sample_shards(messages, prefix, &shards, names, options, |cost| self.spend(cost)).await;
        let samples = samples.map_err(|error| CoordinatorError::store(&error))?;
        for (key, group) in groups {
            let mut wait = Wait::default();
            if group.ordering.is_waiting() {
                wait = Wait::read(messages, key, &group.ordering, &group.read_set).await;
                self.spend(group.read_set.len() as u64).await;
            }
            let dead_letters = match messages.dead_letter_count(key).await {
                Ok(count) => count,
                // A key that is denied must not keep the stream's other groups from being sampled.
                Err(error @ StoreError::Rejected(_)) => {
                    self.record_failure(key, &CoordinatorError::store(&error));
                    continue;
                }
                Err(error) => return Err(CoordinatorError::store(&error)),
            };
            let previous = self.groups.get(key).and_then(|entry| entry.sample.clone());
            let previous = previous.filter(|previous| previous.group.created_at == group.created_at);
            let readings = Readings { at, shards: &samples, coordinated: &coordinated, wait, dead_letters };
            let mut sample = Sample::next(previous.as_deref(), key, group, readings, &self.settings);
            if let Some(previous) = &previous
                && self.groups.get(key).is_some_and(|entry| entry.error.is_some())
            {
                sample.forgive_outage(previous);
            }
            let retained = self.read_retained(key, &sample).await;
            sample.add_retained(previous.as_deref(), &retained);
            let reports = self.read_reports(messages, key, &sample, previous.as_deref()).await;
            problems::add_to_sample(&mut sample, previous.as_deref(), key, &reports, &self.settings);
            let Some(mut entry) = self.groups.get_mut(key) else { continue };
            log_changes(
                key,
                previous.as_ref().map_or(&[], |previous| previous.problems.as_slice()),
                &sample.problems,
            );
            entry.sample = Some(Arc::new(sample));
            entry.error = None;
            if previous.is_none() {
                // A recreated group does not inherit the history of its predecessor.
                entry.history = History::starting_at(at);
            }
            entry.extend_history(self.stale_after());
        }
        Ok(())
    }

    /// Reads the retained keys that could explain a wait, and those that were seen before.
    async fn read_retained(&self, key: &GroupKey, sample: &Sample) -> RetainedShards {
        let mut shards = retained::shards_to_examine(sample, self.settings.stall_timeout);
        shards.extend(self.storage.retained.of(key).into_keys());
        let read = |shard| async move {
            self.spend(1).await;
            Some((shard, poll(&self.storage, key, shard).await.ok()?))
        };
        let records = stream::iter(shards.iter()).map(read).buffer_unordered(MAX_CONCURRENT_READS);
        records.filter_map(std::future::ready).collect().await
    }

    /// Reads the reports that could explain a lack of progress. One that cannot be read explains nothing.
    async fn read_reports(
        &self,
        messages: &dyn MessageStore,
        key: &GroupKey,
        sample: &Sample,
        previous: Option<&Sample>,
    ) -> BTreeMap<u32, ShardReport> {
        let shards = reports::shards_to_examine(sample, previous, self.settings.stall_timeout);
        let read = |shard| async move {
            self.spend(1).await;
            let pending = messages.pending(key, shard, &[]).await.ok()?;
            Some((shard, pending.report?))
        };
        let reports = stream::iter(shards.iter()).map(read).buffer_unordered(MAX_CONCURRENT_READS);
        reports.filter_map(std::future::ready).collect().await
    }

    /// Returns the group's current metadata, or `None` while its shards are being created.
    async fn sampled_group(&self, key: &GroupKey) -> Result<Option<Arc<SampledGroup>>> {
        let stored =
            self.storage.store.read_version(key).await.map_err(|error| CoordinatorError::store(&error))?;
        let cached = self.groups.get(key).and_then(|entry| Some(Arc::clone(&entry.sample.as_ref()?.group)));
        if let (Some(group), Some(stored)) = (cached, stored)
            && stored.revision == group.revision
        {
            return Ok(Some(group));
        }
        let group = load_group(&self.catalog, key).await?;
        self.spend(1 + group.members.len() as u64).await;
        if group.provisioning_pending {
            return Ok(None);
        }
        Ok(Some(Arc::new(SampledGroup::of(&group, &self.storage.settings.timing))))
    }

    fn record_failure(&self, group: &GroupKey, error: &CoordinatorError) {
        tracing::debug!(%group, %error, "failed to sample lag");
        if let Some(mut entry) = self.groups.get_mut(group) {
            entry.error = Some(error.to_string());
        }
    }

    /// Charges `cost` reads to the budget, and waits until it has recovered.
    pub(super) async fn spend(&self, cost: u64) {
        let cost = cost * self.overload.sampling_slowdown();
        let now = Instant::now();
        let until = {
            let mut until = self.spent_until.lock();
            let price = Duration::from_secs(cost) / self.settings.max_reads_per_second.max(1);
            *until = now.max(*until) + price;
            *until
        };
        if until > now + MAX_BURST {
            tokio::time::sleep(until - now - MAX_BURST).await;
        }
    }
}

/// Logs the first error of each new kind, and the recovery.
fn log_changes(group: &GroupKey, before: &[Problem], now: &[Problem]) {
    let first_of_each_kind = now.chunk_by(|one, other| one.kind == other.kind).filter_map(<[_]>::first);
    for Problem { kind, title, detail, next_step, .. } in first_of_each_kind {
        if before.iter().all(|problem| problem.kind != *kind) {
            let hint = next_step.as_ref().map(|step| step.text.as_str());
            tracing::error!(%group, ?kind, problem = title, detail, hint, "group is degraded");
        }
    }
    if now.is_empty() && !before.is_empty() {
        tracing::info!(%group, "group is no longer degraded");
    }
}
