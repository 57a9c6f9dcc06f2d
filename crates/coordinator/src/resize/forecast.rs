//! Predicts which groups will wait after a resize, and why (protocol: "Waiting groups").
//!
//! The backlog is read now. Whether a consumer is stuck shows only over time, so that comes from the
//! sampler's memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_core::{Group, ScanLimits, ShardSet};
use rsc_protocol::lag::{Backlog, FlowProblem, FlowProblemKind};
use rsc_protocol::resize::{WaitReason, WaitScope, WaitingGroup, WaitingShards};
use rsc_protocol::{GroupKey, Timestamp, pluralize};
use rsc_store::ShardSample;

use crate::stream::samples::{backlog, sample_now};
use crate::stream::shell_arguments;

/// A shard is worth a warning once its oldest message is this old. Health waits longer, because it
/// pages someone.
const NOTICEABLE_DELAY: Duration = Duration::from_secs(5);
/// A backlog of this many messages is worth a warning, however new it is.
const LARGE_BACKLOG: u64 = 1_000;

/// The groups that will wait after a change, and a warning about each.
#[derive(Debug, Default)]
pub(crate) struct Forecast {
    pub(crate) groups: Vec<WaitingGroup>,
    pub(crate) warnings: Vec<String>,
}

/// The problems that the lag sampler has found. The sampler builds on this module, and implements it.
pub(crate) trait KnownProblems: Send + Sync {
    /// Returns the problems in a group's latest sample, counting a shard as stuck after `timeout`.
    fn problems(&self, group: &GroupKey, timeout: Duration) -> Vec<FlowProblem>;

    /// Returns when the Redis consumer group `reader` stopped draining a removed shard, according to
    /// the latest sample of `group`. That is the reader itself, unless the reader is unmanaged.
    fn drain_stalled_since(&self, group: &GroupKey, reader: &str, shard: u32) -> Option<Timestamp>;
}

pub(crate) struct Forecaster {
    storage: Arc<Storage>,
    known_problems: Arc<dyn KnownProblems>,
}

impl Forecaster {
    pub(crate) fn new(storage: Arc<Storage>, known_problems: Arc<dyn KnownProblems>) -> Self {
        Forecaster { storage, known_problems }
    }

    /// Predicts the waits if the stream of `groups` changed to `shard_count` shards.
    ///
    /// A failure to read the backlog becomes a warning, so that it does not prevent the change.
    pub(crate) async fn of_change(&self, groups: &[Group], shard_count: u32) -> Forecast {
        let mut forecast = Forecast::default();
        let samples = match self.read_shards(groups).await {
            Ok(samples) => samples,
            Err(error) => {
                forecast.warnings.push(format!("could not check which groups will wait: {error}"));
                return forecast;
            }
        };
        for group in groups {
            let causes = self.causes(group, &samples);
            if causes.is_empty() {
                continue;
            }
            let scope = scope(group, &causes);
            let consumer_group = group.key.consumer_group().to_owned();
            let waiting = WaitingGroup { consumer_group, scope, causes };
            forecast.warnings.push(describe(&group.key, &waiting, shard_count));
            forecast.groups.push(waiting);
        }
        forecast
    }

    async fn read_shards(&self, groups: &[Group]) -> Result<BTreeMap<u32, ShardSample>> {
        let Some(first) = groups.first() else {
            return Ok(BTreeMap::new());
        };
        let prefix = first.key.stream_prefix();
        let mut shards = ShardSet::new();
        for group in groups {
            shards.extend(group.read_set().iter());
        }
        let names: Vec<String> = groups.iter().map(|group| group.key.consumer_group().to_owned()).collect();
        let samples = sample_now(self.storage.messages()?, prefix, &shards, &names).await;
        samples.map_err(|error| CoordinatorError::store_logged(&error, "inspect shards", prefix))
    }

    /// Sorts the shards that `group` will not finish promptly by their reason.
    fn causes(&self, group: &Group, samples: &BTreeMap<u32, ShardSample>) -> Vec<WaitingShards> {
        let read_set = group.read_set();
        let seeking = group.seeking_shards();
        let has_members = group.live_members().next().is_some();
        let problems = self.known_problems.problems(&group.key, self.delay());
        let mut by_reason: BTreeMap<WaitReason, Vec<(u32, Backlog)>> = BTreeMap::new();
        for (&shard, sample) in samples.iter().filter(|(shard, _)| read_set.contains(**shard)) {
            let ShardSample::Stream(stream) = sample else { continue };
            let left = backlog(stream, group.key.consumer_group());
            // The latest sample may show a problem that has ended since.
            let has_problem = |kind| {
                self.is_delayed(&left)
                    && problems.iter().any(|problem| problem.kind == kind && problem.shards.contains(shard))
            };
            let reason = if seeking.contains(shard) {
                WaitReason::Seeking
            } else if left.lag == 0 {
                continue;
            } else if group.controls.is_paused(shard) {
                WaitReason::Paused
            } else if !has_members {
                WaitReason::NoConsumer
            } else if has_problem(FlowProblemKind::MessageStuck) {
                WaitReason::MessageStuck
            } else if has_problem(FlowProblemKind::Stalled) {
                WaitReason::Stalled
            } else {
                WaitReason::Backlog
            };
            by_reason.entry(reason).or_default().push((shard, left));
        }
        let mut causes = Vec::new();
        for (reason, shards) in by_reason {
            let total = Backlog::sum(shards.iter().map(|(_, left)| *left));
            if reason != WaitReason::Backlog || total.lag >= LARGE_BACKLOG || self.is_delayed(&total) {
                let shards = shards.iter().map(|(shard, _)| *shard).collect();
                causes.push(WaitingShards { reason, shards, messages: total.lag });
            }
        }
        causes
    }

    fn delay(&self) -> Duration {
        NOTICEABLE_DELAY.min(self.storage.settings.lag.stall_timeout)
    }

    fn is_delayed(&self, backlog: &Backlog) -> bool {
        Duration::from_millis(backlog.oldest_unacked_age_ms) >= self.delay()
    }
}

/// Returns what waits in a group (protocol: "Held keys").
fn scope(group: &Group, causes: &[WaitingShards]) -> WaitScope {
    // The scan for held keys does not run without members or during a seek.
    if group.live_members().next().is_none() || group.controls.seek.is_some() {
        return WaitScope::Group;
    }
    let most_keys = causes.iter().map(|cause| match cause.reason {
        // The other keys of these shards are being acknowledged.
        WaitReason::MessageStuck => cause.shards.len() as u64,
        _ => cause.messages,
    });
    if most_keys.fold(0, u64::saturating_add) <= ScanLimits::default().keys as u64 {
        WaitScope::BlockedKeys
    } else {
        WaitScope::GroupIfManyKeys
    }
}

/// Returns the warning about a waiting group.
fn describe(key: &GroupKey, waiting: &WaitingGroup, shard_count: u32) -> String {
    let causes: Vec<String> = waiting.causes.iter().map(|cause| describe_cause(key, cause)).collect();
    let name = key.consumer_group();
    let causes = causes.join(", and ");
    let effect = match waiting.scope {
        WaitScope::Group => "the whole group waits".to_owned(),
        WaitScope::GroupIfManyKeys => format!(
            "the whole group waits while these messages have more than {} keys, and then only their keys",
            ScanLimits::default().keys
        ),
        WaitScope::BlockedKeys => "only the blocked keys wait, unless a message has no key, or a consumer \
                                   keeps shard order or has a client without held keys"
            .to_owned(),
    };
    let is_removed = waiting.causes.iter().any(|cause| cause.shards.last() >= Some(shard_count));
    let drain = if is_removed { "; the resize does not complete until then" } else { "" };
    format!("group {name:?} will wait to keep key order: {causes}; {effect}{drain}")
}

fn describe_cause(key: &GroupKey, cause: &WaitingShards) -> String {
    let names = shell_arguments(key);
    let shards = cause.shards.describe();
    let shards_are = cause.shards.describe_with_verb();
    let messages = pluralize(cause.messages, "unprocessed message");
    match cause.reason {
        WaitReason::Seeking => format!("it is seeking in {shards}"),
        WaitReason::Paused => format!("{shards_are} paused with {messages} (run rsc resume {names})"),
        WaitReason::NoConsumer => format!("it has no consumer for {messages} in {shards}"),
        WaitReason::MessageStuck => {
            format!("a message keeps failing or hangs in {shards} (see rsc lag {names})")
        }
        WaitReason::Stalled => {
            format!(
                "its consumer is stalled on {shards} with {messages}, or keeps failing the oldest one \
                 (see rsc lag {names})"
            )
        }
        WaitReason::Backlog => format!("it must first finish a backlog of {messages} in {shards}"),
    }
}
