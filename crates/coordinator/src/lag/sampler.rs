//! The background task that samples every shard within a budget.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dashmap::DashMap;
use futures_util::{StreamExt, stream};
use parking_lot::{Mutex, RwLock};
use rsc_actors::LagSettings;
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::runtime::Job;
use rsc_actors::runtime::time::millis;
use rsc_actors::storage::Storage;
use rsc_actors::storage::catalog::Catalog;
use rsc_actors::storage::retained::{RetainedShards, poll};
use rsc_group_core::{Group, KeyOrder, Settings, ShardSet};
use rsc_protocol::lag::{Backlog, Rate};
use rsc_protocol::pending::ShardReport;
use rsc_protocol::problems::Problem;
use rsc_protocol::{GroupKey, StoreRevision, Timestamp};
use rsc_store::{MessageStore, SampleOptions, ShardSample};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::delays;
use super::drains::{self, StalledDrain, Unmanaged};
use super::failing::Failures;
use super::filling::MemoryReport;
use super::handlers;
use super::history::{Figures, History};
use super::idle::Occasion;
use super::ordering::Wait;
use super::problems;
use super::rates::{Interval, Rates};
use super::reports::{self, Activity};
use super::retained::{self, RetainedJobs};
use super::shard::{ShardState, Throughput};
use crate::stream::groups::load_group;
use crate::stream::samples::{MAX_CONCURRENT_READS, sample_shards};

/// Unused budget accumulates for this long, so that cheap reads need no timer.
const MAX_BURST: Duration = Duration::from_millis(20);
/// Trimming is reported for this many stall timeouts, because nothing else shows it later.
const TRIMMED_REPORT_TIMEOUTS: u32 = 10;

/// The latest sample of every group that has an actor in this process.
pub struct Sampler {
    pub(super) storage: Arc<Storage>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) settings: LagSettings,
    pub(super) groups: DashMap<GroupKey, Entry>,
    /// By stream prefix. Held while a round or a request updates the samples of the stream.
    pub(super) turns: DashMap<String, Arc<tokio::sync::Mutex<()>>>,
    pub(super) memory: RwLock<MemoryReport>,
    /// Wakes the memory report, which uses the samples.
    pub(super) round_finished: Notify,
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
        self.sampler.round_finished.notify_one();
    }

    async fn wait(&self, last_pass: Duration) {
        tokio::time::sleep(self.sampler.settings.sample_interval.saturating_sub(last_pass)).await;
    }
}

/// The groups of each stream, by its prefix.
pub(super) type Streams = BTreeMap<String, Vec<GroupKey>>;

/// The values read from Redis for one group's sample.
pub(super) struct Readings<'r> {
    pub(super) at: Instant,
    pub(super) shards: &'r BTreeMap<u32, ShardSample>,
    /// The names of the stream's groups.
    pub(super) coordinated: &'r [String],
    pub(super) wait: Wait,
    pub(super) dead_letters: Option<u64>,
}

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

pub(super) struct Sample {
    pub(super) group: Arc<SampledGroup>,
    /// When the shards or their counters were last read.
    pub(super) at: Instant,
    pub(super) redis_time: Option<Timestamp>,
    /// In index order.
    pub(super) shards: Vec<(u32, ShardState)>,
    pub(super) total: Backlog,
    pub(super) oldest_unpaused_age_ms: u64,
    /// The part of the lag that waits behind failing, declined or held keys.
    pub(super) blocked_messages: u64,
    pub(super) retained: RetainedJobs,
    /// The reported activity of each shard that was examined.
    pub(super) activity: BTreeMap<u32, Activity>,
    pub(super) failures: Option<Failures>,
    /// When a sample last showed an outage of Redis, the end of an error, or other owners.
    pub(super) disrupted_at: Option<Instant>,
    /// When a sample first showed the running seek.
    pub(super) seeking_since: Instant,
    pub(super) wait: Wait,
    /// When a sample first showed shards that block the group, or else `at`.
    pub(super) waiting_since: Instant,
    /// The last count that could be read.
    pub(super) dead_letters: Option<u64>,
    /// Whether this sample failed to read `dead_letters`.
    pub(super) dead_letters_are_outdated: bool,
    pub(super) rates: Rates,
    /// When a sample last differed from the one before it.
    pub(super) changed_at: Option<Instant>,
    pub(super) unmanaged: Unmanaged,
    pub(super) drains: Vec<StalledDrain>,
    /// The errors that the samples show.
    pub(super) problems: Vec<Problem>,
    /// Their other problems.
    pub(super) notices: Vec<Problem>,
}

/// The part of a group's metadata that the sampler needs. Reloaded when the revision changes.
pub(super) struct SampledGroup {
    pub(super) revision: StoreRevision,
    pub(super) created_at: Timestamp,
    pub(super) read_set: ShardSet,
    /// `read_set`, and the removed shards that a stale producer could still write to.
    pub(super) known: ShardSet,
    /// Shards that a pause or a seek keeps unassigned.
    pub(super) paused: ShardSet,
    /// The ID and the shards of the running seek.
    pub(super) seek: Option<(String, ShardSet)>,
    /// The longest rebalance timeout of the group and its live members.
    pub(super) rebalance_timeout: Duration,
    /// The longest rebalance timeout that the coordinator allows.
    pub(super) longest_job: Duration,
    pub(super) has_members: bool,
    owners: BTreeMap<u32, Box<str>>,
    /// The `instanceId` of each live member that has one.
    instances: BTreeMap<Box<str>, Box<str>>,
    /// The shards that their owners have to release.
    pub(super) revoked: ShardSet,
    /// The shards that the running migration removes.
    pub(super) removed: ShardSet,
    /// When the running migration began, in Redis time.
    pub(super) resizing_since: Option<Timestamp>,
    pub(super) ordering: KeyOrder,
}

impl SampledGroup {
    fn of(group: &Group, defaults: &Settings) -> Self {
        let member_timeouts = group.live_members().map(|(_, member)| member.rebalance_timeout_ms);
        let longest_timeout_ms =
            member_timeouts.fold(group.settings(defaults).rebalance_timeout_ms, u64::max);
        let instances = group
            .live_members()
            .filter_map(|(id, _)| Some((id.as_str().into(), group.instance_id_of(id)?.into())));
        let mut revoked = ShardSet::new();
        for (id, member) in group.live_members() {
            revoked.extend(member.ownership().minus(&group.target(id)).iter());
        }
        SampledGroup {
            revision: group.store_revision,
            created_at: group.created_at,
            read_set: group.read_set().to_set(),
            known: group.known_shards(),
            paused: group.paused_shards(),
            seek: group.controls.seek.as_ref().map(|seek| (seek.seek_id.clone(), seek.shards())),
            rebalance_timeout: Duration::from_millis(longest_timeout_ms),
            longest_job: Duration::from_millis(defaults.max_rebalance_timeout_ms),
            has_members: group.live_members().next().is_some(),
            owners: group.owners().into_iter().map(|(shard, id)| (shard, id.into())).collect(),
            instances: instances.collect(),
            revoked,
            removed: group.active_migration().map(|migration| migration.removed()).unwrap_or_default(),
            resizing_since: group.active_migration().map(|migration| migration.created_at),
            ordering: group.ordering.clone(),
        }
    }

    /// Returns a group in which `member` owns all shards.
    #[cfg(test)]
    pub(super) fn owned_by(member: &str, shard_count: u32) -> Self {
        SampledGroup {
            revision: StoreRevision(1),
            created_at: Timestamp::default(),
            read_set: ShardSet::from(0..shard_count),
            known: ShardSet::from(0..shard_count),
            paused: ShardSet::new(),
            seek: None,
            rebalance_timeout: Duration::from_secs(60),
            longest_job: Duration::from_secs(300),
            has_members: true,
            owners: (0..shard_count).map(|shard| (shard, member.into())).collect(),
            instances: BTreeMap::new(),
            revoked: ShardSet::new(),
            removed: ShardSet::new(),
            resizing_since: None,
            ordering: KeyOrder::starting_at(rsc_protocol::ordering::ShardLayout::initial(shard_count)),
        }
    }

    /// Makes `member` the owner of `shard`.
    #[cfg(test)]
    pub(super) fn assign(&mut self, shard: u32, member: &str) {
        self.owners.insert(shard, member.into());
    }

    /// Returns the group after all of its members have gone.
    #[cfg(test)]
    pub(super) fn without_members(self) -> Self {
        SampledGroup { has_members: false, owners: BTreeMap::new(), ..self }
    }

    /// Returns whether a seek, a scale-in or a wait for key order is in progress.
    pub(super) fn is_in_transition(&self) -> bool {
        self.seek.is_some() || !self.removed.is_empty() || self.ordering.is_waiting()
    }

    pub(super) fn owner(&self, shard: u32) -> Option<&str> {
        self.owners.get(&shard).map(AsRef::as_ref)
    }

    /// Returns the number of members that own a shard.
    pub(super) fn owner_count(&self) -> usize {
        self.owners.values().collect::<BTreeSet<_>>().len()
    }

    /// Returns whether the shard's current owner wrote `report`.
    pub(super) fn is_from_owner(&self, shard: u32, report: &ShardReport) -> bool {
        self.owner(shard)
            .is_some_and(|owner| report.is_from(owner, self.instances.get(owner).map(AsRef::as_ref)))
    }
}

impl Sampler {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Self {
        Sampler {
            storage: Arc::clone(&catalog.storage),
            settings: catalog.storage.settings.lag,
            catalog,
            groups: DashMap::new(),
            turns: DashMap::new(),
            memory: RwLock::default(),
            round_finished: Notify::new(),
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
            let dead_letters =
                messages.dead_letter_count(key).await.map_err(|error| CoordinatorError::store(&error))?;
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
            sample.find_problems(previous.as_deref(), key, &reports, &self.settings);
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

impl Sample {
    /// Builds the sample that follows `previous`. [`Self::find_problems`] completes it.
    pub(super) fn next(
        previous: Option<&Sample>,
        key: &GroupKey,
        group: Arc<SampledGroup>,
        readings: Readings<'_>,
        settings: &LagSettings,
    ) -> Sample {
        let unmanaged = drains::track_unmanaged(previous, &group, &readings);
        let Readings { at, shards: samples, wait, dead_letters, .. } = readings;
        let earlier = previous.map_or(&[][..], |previous| &previous.shards);
        let report_period = settings.stall_timeout * TRIMMED_REPORT_TIMEOUTS;
        let exempt = shards_exempt_from_stall(&group, &wait, previous);
        let mut shards = Vec::with_capacity(group.known.len());
        for (index, sample) in samples.iter().filter(|(index, _)| group.known.contains(**index)) {
            let position = earlier.binary_search_by_key(index, |(index, _)| *index).ok();
            let before = position.map(|position| &earlier[position].1);
            let mut state = ShardState::next(before, sample, key.consumer_group(), group.created_at, at);
            if let (Some(previous), Some(before)) = (previous, before)
                && previous.group.revision == group.revision
            {
                state.backdate(before, at - previous.at);
            }
            // An instance that has just started must not give a group without consumers another timeout.
            if previous.is_none() && !group.has_members {
                state.backdate_by(settings.stall_timeout);
            }
            state.trimmed.take_if(|trimmed| at - trimmed.at > report_period);
            if let Some(head) = &mut state.head {
                // The stall timeout starts when the pause or the wait ends. A seek has its own timeout.
                if exempt.contains(*index) {
                    head.restart_timeout(at);
                }
                // A new owner gets the full timeout. Only one does, so that a crash loop still stalls.
                let owner = group.owner(*index);
                let is_new =
                    owner.is_some() && previous.is_some_and(|previous| previous.group.owner(*index) != owner);
                if is_new && !head.has_changed_owner {
                    head.has_changed_owner = true;
                    head.restart_timeout(at);
                }
            }
            shards.push((*index, state));
        }
        let unreadable = Backlog {
            lag_is_at_least: true,
            entries_added: Some(0),
            memory_bytes: Some(0),
            ..Backlog::default()
        };
        let assigned = shards.iter().filter(|(index, _)| group.read_set.contains(*index));
        let mut seeking_since = at;
        let mut waiting_since = at;
        let mut disrupted_at = None;
        if let Some(previous) = previous {
            let has_same_owners = previous.group.owners == group.owners;
            disrupted_at = if has_same_owners { previous.disrupted_at } else { Some(at) };
            if previous.group.seek == group.seek {
                seeking_since = previous.seeking_since;
            }
            if !previous.wait.blocking.is_empty() && !wait.blocking.is_empty() {
                waiting_since = previous.waiting_since;
            }
        }
        let total = Backlog::sum(assigned.map(|(_, state)| state.backlog.unwrap_or(unreadable)));
        let redis_time = samples.values().find_map(|sample| match sample {
            ShardSample::Stream(stream) => Some(stream.now),
            ShardSample::Absent | ShardSample::OtherType(_) => None,
        });
        let mut sample = Sample {
            group,
            at,
            redis_time,
            shards,
            total,
            oldest_unpaused_age_ms: 0,
            blocked_messages: 0,
            retained: RetainedJobs::default(),
            activity: BTreeMap::new(),
            failures: None,
            disrupted_at,
            seeking_since,
            wait,
            waiting_since,
            // Dropping the count after a failed read would resolve its alert.
            dead_letters: dead_letters.or(previous.and_then(|previous| previous.dead_letters)),
            dead_letters_are_outdated: dead_letters.is_none(),
            rates: Rates::default(),
            changed_at: None,
            unmanaged,
            drains: Vec::new(),
            problems: Vec::new(),
            notices: Vec::new(),
        };
        if let Some(previous) = previous {
            sample.rates = previous.rates.followed_by(sample.interval_since(previous));
            sample.changed_at = if sample.differs_from(previous) { Some(at) } else { previous.changed_at };
        }
        sample
    }

    /// Restarts the stall timeouts after Redis could not be read, which has stopped the consumers too.
    ///
    /// An error that began before the outage remains. Each message is forgiven only once, so that
    /// frequent failures cannot hide a stall.
    pub(super) fn forgive_outage(&mut self, previous: &Sample) {
        self.disrupted_at = Some(self.at);
        for (index, state) in &mut self.shards {
            let had_error = previous.problems.iter().any(|problem| problem.shards.contains(*index));
            if !had_error && let Some(head) = state.head.as_mut().filter(|head| !head.has_seen_outage) {
                head.has_seen_outage = true;
                head.restart_timeout(self.at);
            }
        }
    }

    /// Exempts what waits for a retained job from the stall timeout.
    pub(super) fn add_retained(&mut self, previous: Option<&Sample>, records: &RetainedShards) {
        self.retained = RetainedJobs::next(previous, self, records);
        retained::restart_timeouts(self);
    }

    /// Derives the problems from the figures and from the `reports` of the shards' owners.
    pub(super) fn find_problems(
        &mut self,
        previous: Option<&Sample>,
        key: &GroupKey,
        reports: &BTreeMap<u32, ShardReport>,
        settings: &LagSettings,
    ) {
        reports::apply(self, previous, reports, settings.stall_timeout);
        let group = &self.group;
        let unpaused = self
            .shards
            .iter()
            .filter(|(index, _)| group.read_set.contains(*index) && !group.paused.contains(*index));
        let longest_wait = unpaused.map(|(index, state)| reports::longest_wait(self, *index, state)).max();
        self.oldest_unpaused_age_ms = millis(longest_wait.unwrap_or_default()).unsigned_abs();
        let blocked = self.activity.values().map(|activity| activity.blocked_messages);
        self.blocked_messages = blocked.fold(0, u64::saturating_add).min(self.total.lag);
        self.failures = Failures::find(self, previous, reports, settings);
        self.drains = drains::find(key, self, previous, settings.stall_timeout);

        let mut found = problems::find(key, self, settings.stall_timeout);
        found.extend(handlers::find(self));
        // Only the end of an error starts a recovery. While it lasts, other shards may well be overloaded.
        let has_ended =
            |error: &Problem| !found.iter().any(|problem| problem.is_error() && problem.kind == error.kind);
        if previous.is_some_and(|previous| previous.problems.iter().any(has_ended)) {
            self.disrupted_at = Some(self.at);
        }
        found.extend(delays::find(self, previous, settings.stall_timeout));
        found.sort_by_key(|problem| problem.kind);
        (self.problems, self.notices) = found.into_iter().partition(Problem::is_error);
    }

    /// Returns whether the latest samples have seen the number of dead letters rise.
    pub(super) fn has_new_dead_letters(&self) -> bool {
        self.rates.dead_letter().is_some_and(|Rate(rate)| rate > 0.0)
    }

    /// Returns whether messages of other keys wait for as long as a message of the shard does.
    pub(super) fn holds_up_other_keys(&self, shard: u32) -> bool {
        let position = self.shards.binary_search_by_key(&shard, |(index, _)| *index).ok();
        let backlog = position.and_then(|position| self.shards[position].1.backlog);
        let blocks_own_shard = backlog.is_some_and(|backlog| backlog.lag > 1)
            && self.activity.get(&shard).is_some_and(|activity| activity.is_shard_blocked);
        let blocks_other_shards = self.wait.blocking.contains(shard)
            && !self.wait.delayed.is_empty()
            && self.group.ordering.group_wait_cause().is_some();
        blocks_own_shard || blocks_other_shards
    }

    fn interval_since(&self, previous: &Sample) -> Interval {
        let readable = self.shards.iter().filter(|(_, state)| state.fault.is_none());
        let shards: Option<Vec<_>> = readable.map(|(_, state)| state.throughput).collect();
        let sum = |count: fn(&Throughput) -> Option<u64>| {
            shards.as_ref()?.iter().try_fold(0_u64, |sum, shard| Some(sum.saturating_add(count(shard)?)))
        };
        Interval {
            length: self.at - previous.at,
            published: sum(|shard| Some(shard.published)),
            acknowledged: sum(|shard| shard.acknowledged),
            dead_lettered: self
                .dead_letters
                .zip(previous.dead_letters)
                .map(|(now, before)| now.saturating_sub(before)),
        }
    }

    fn differs_from(&self, previous: &Sample) -> bool {
        let facts = |sample: &Sample| (sample.group.revision, sample.total.length, sample.dead_letters);
        let cursor = |(_, state): &(u32, ShardState)| state.cursor;
        facts(self) != facts(previous)
            || self.shards.iter().map(cursor).ne(previous.shards.iter().map(cursor))
    }
}

/// Returns the shards that are not expected to make progress.
fn shards_exempt_from_stall(group: &SampledGroup, wait: &Wait, previous: Option<&Sample>) -> ShardSet {
    // A paused shard is expected to make progress only if unpaused shards or a scale-in wait for it.
    let is_awaited = group.seek.is_none() && !wait.delayed.minus(&group.paused).is_empty();
    let mut exempt = if is_awaited { group.paused.minus(&wait.blocking) } else { group.paused.clone() };
    if group.seek.is_none() {
        exempt = exempt.minus(&group.removed);
    }
    exempt.extend(wait.delayed.iter().filter(|shard| group.owner(*shard).is_some()));
    if let Some(previous) = previous {
        // The timeout of such a shard kept running during its pause, so restart it on a resume.
        let resumed = previous.group.paused.minus(&group.paused);
        exempt.extend(resumed.iter());
    }
    exempt
}

/// Logs the first problem of each new kind, and the recovery.
fn log_changes(group: &GroupKey, before: &[Problem], now: &[Problem]) {
    let first_of_each_kind = now.chunk_by(|one, other| one.kind == other.kind).filter_map(<[_]>::first);
    for Problem { kind, title, detail, .. } in first_of_each_kind {
        if before.iter().all(|problem| problem.kind != *kind) {
            tracing::warn!(%group, ?kind, problem = title, detail, "group is degraded");
        }
    }
    if now.is_empty() && !before.is_empty() {
        tracing::info!(%group, "group is no longer degraded");
    }
}
