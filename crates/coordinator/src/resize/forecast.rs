//! Warns about the groups that will wait after a resize (protocol: "Waiting groups").
//!
//! This reads the current backlog and says what will wait for it. The group's problems say why the
//! backlog is there.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_group_core::{Group, ScanLimits, ShardSet};
use rsc_protocol::lag::Backlog;
use rsc_store::{MessageStore, ShardSample};

use crate::stream::samples::{backlog, sample_now};

/// A backlog is worth a warning once its oldest message is this old.
const NOTICEABLE_DELAY: Duration = Duration::from_secs(5);
/// A backlog of this many messages is worth a warning, however new it is.
const LARGE_BACKLOG: u64 = 1_000;
const MAX_CONCURRENT_SHARDS: usize = 16;

/// The messages that a group has yet to finish.
struct Unfinished {
    /// The shards that have any.
    shards: ShardSet,
    total: Backlog,
}

/// A group's keys that more consumers would not finish, according to the reports of the shards' owners.
#[derive(Default)]
struct BlockedKeys {
    failing: u64,
    /// Includes the failing ones.
    all: u64,
}

/// Returns a warning about each of `groups` that will not finish its messages promptly.
///
/// A failure to read the backlog becomes a warning, so that it does not prevent the resize.
pub(super) async fn warnings(storage: &Storage, groups: &[Group]) -> Vec<String> {
    let described = describe_waits(storage, groups).await;
    described.unwrap_or_else(|error| vec![format!("could not check which groups will wait: {error}")])
}

async fn describe_waits(storage: &Storage, groups: &[Group]) -> Result<Vec<String>> {
    let delay = NOTICEABLE_DELAY.min(storage.settings.lag.stall_timeout);
    let samples = read_shards(storage, groups).await?;
    let mut warnings = Vec::new();
    for group in groups {
        let unfinished = Unfinished::of(group, &samples);
        if !unfinished.is_finished_within(group, delay) {
            let blocked = BlockedKeys::read(storage.messages()?, group, &unfinished).await;
            warnings.push(describe_wait(group, &unfinished, &blocked));
        }
    }
    Ok(warnings)
}

async fn read_shards(storage: &Storage, groups: &[Group]) -> Result<BTreeMap<u32, ShardSample>> {
    let Some(first) = groups.first() else {
        return Ok(BTreeMap::new());
    };
    let prefix = first.key.stream_prefix();
    let mut shards = ShardSet::new();
    for group in groups {
        shards.extend(group.read_set().iter());
    }
    let names: Vec<String> = groups.iter().map(|group| group.key.consumer_group().to_owned()).collect();
    let samples = sample_now(storage.messages()?, prefix, &shards, &names).await;
    samples.map_err(|error| CoordinatorError::store_logged(&error, "inspect shards", prefix))
}

impl Unfinished {
    fn of(group: &Group, samples: &BTreeMap<u32, ShardSample>) -> Self {
        let read_set = group.read_set();
        let mut shards = ShardSet::new();
        let mut backlogs = Vec::new();
        for (&shard, sample) in samples.iter().filter(|(shard, _)| read_set.contains(**shard)) {
            let ShardSample::Stream(stream) = sample else { continue };
            let left = backlog(stream, group.key.consumer_group());
            if left.lag > 0 {
                shards.insert(shard);
                backlogs.push(left);
            }
        }
        Unfinished { shards, total: Backlog::sum(backlogs) }
    }

    /// Returns whether the group's wait will be shorter than `delay` by all appearances.
    fn is_finished_within(&self, group: &Group, delay: Duration) -> bool {
        let is_prompt = group.live_members().next().is_some()
            && !self.shards.iter().any(|shard| group.controls.is_paused(shard))
            && !self.total.lag_is_at_least
            && self.total.lag < LARGE_BACKLOG
            && Duration::from_millis(self.total.oldest_unacked_age_ms) < delay;
        self.shards.is_empty() || is_prompt
    }
}

impl BlockedKeys {
    /// Adds up the reports, unless too few messages are pending for their keys to exceed the limit.
    ///
    /// A former owner's report counts too, because a handoff does not fix a key. One that cannot be read
    /// does not.
    async fn read(messages: &dyn MessageStore, group: &Group, unfinished: &Unfinished) -> Self {
        let mut blocked = BlockedKeys::default();
        if unfinished.total.pending <= max_held_keys() {
            return blocked;
        }
        let reads = unfinished.shards.iter().map(|shard| messages.pending(&group.key, shard, &[]));
        let reads: Vec<_> = reads.collect();
        let mut shards = stream::iter(reads).buffer_unordered(messages.concurrency(MAX_CONCURRENT_SHARDS));
        while let Some(shard) = shards.next().await {
            let Ok(pending) = shard else { continue };
            let Some(report) = pending.report else { continue };
            blocked.failing += report.failing.map_or(0, |failing| failing.count).min(pending.count);
            blocked.all += report.blocked_keys.min(pending.count);
        }
        blocked
    }
}

fn max_held_keys() -> u64 {
    ScanLimits::default().keys as u64
}

fn describe_wait(group: &Group, unfinished: &Unfinished, blocked: &BlockedKeys) -> String {
    let name = group.key.consumer_group();
    let total = &unfinished.total;
    let max_keys = max_held_keys();
    let stop = |count: u64, state: &str, end: &str| {
        format!(
            "group {name:?} has {count} {state} keys, and at most {max_keys} can wait on their own: \
             the whole group will stop until they {end}"
        )
    };
    if blocked.failing > max_keys {
        return stop(blocked.failing, "failing", "recover");
    }
    if blocked.all > max_keys {
        return stop(blocked.all, "blocked", "continue");
    }
    // The scan for held keys does not run without members or during a seek (protocol: "Held keys").
    let effect = if group.live_members().next().is_none() || group.controls.seek.is_some() {
        "the whole group waits".to_owned()
    } else if total.lag_is_at_least || total.lag > max_keys {
        let max_messages = ScanLimits::default().messages;
        format!(
            "the whole group waits while these have more than {max_keys} keys or {max_messages} messages, \
             and then only their keys"
        )
    } else {
        "only their keys wait, unless a message has no key or a consumer keeps shard order".to_owned()
    };
    format!(
        "group {name:?} will wait to keep key order until it has finished {} in {}; {effect}",
        total.describe(),
        unfinished.shards.describe()
    )
}
