//! Warns about the groups that will wait after a resize (protocol: "Waiting groups").
//!
//! This reads the current backlog and says what will wait for it. The group's problems say why the
//! backlog is there.

use std::collections::BTreeMap;
use std::time::Duration;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_group_core::{Group, ScanLimits, ShardSet};
use rsc_protocol::lag::Backlog;
use rsc_store::ShardSample;

use crate::stream::samples::{backlog, sample_now};

/// A backlog is worth a warning once its oldest message is this old.
const NOTICEABLE_DELAY: Duration = Duration::from_secs(5);
/// A backlog of this many messages is worth a warning, however new it is.
const LARGE_BACKLOG: u64 = 1_000;

/// Returns a warning about each of `groups` that will not finish its messages promptly.
///
/// A failure to read the backlog becomes a warning, so that it does not prevent the resize.
pub(super) async fn warnings(storage: &Storage, groups: &[Group]) -> Vec<String> {
    let delay = NOTICEABLE_DELAY.min(storage.settings.lag.stall_timeout);
    match read_shards(storage, groups).await {
        Ok(samples) => groups.iter().filter_map(|group| describe_wait(group, &samples, delay)).collect(),
        Err(error) => vec![format!("could not check which groups will wait: {error}")],
    }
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

/// Describes a group's wait, unless it will be shorter than `delay` by all appearances.
fn describe_wait(group: &Group, samples: &BTreeMap<u32, ShardSample>, delay: Duration) -> Option<String> {
    let name = group.key.consumer_group();
    let read_set = group.read_set();
    let mut shards = ShardSet::new();
    let mut backlogs = Vec::new();
    for (&shard, sample) in samples.iter().filter(|(shard, _)| read_set.contains(**shard)) {
        let ShardSample::Stream(stream) = sample else { continue };
        let left = backlog(stream, name);
        if left.lag > 0 {
            shards.insert(shard);
            backlogs.push(left);
        }
    }
    let total = Backlog::sum(backlogs);
    let has_members = group.live_members().next().is_some();
    let is_prompt = has_members
        && !shards.iter().any(|shard| group.controls.is_paused(shard))
        && !total.lag_is_at_least
        && total.lag < LARGE_BACKLOG
        && Duration::from_millis(total.oldest_unacked_age_ms) < delay;
    if shards.is_empty() || is_prompt {
        return None;
    }
    let max_keys = ScanLimits::default().keys;
    // The scan for held keys does not run without members or during a seek (protocol: "Held keys").
    let effect = if !has_members || group.controls.seek.is_some() {
        "the whole group waits".to_owned()
    } else if total.lag_is_at_least || total.lag > max_keys as u64 {
        format!("the whole group waits while these have more than {max_keys} keys, and then only their keys")
    } else {
        "only their keys wait, unless a message has no key or a consumer keeps shard order".to_owned()
    };
    Some(format!(
        "group {name:?} will wait to keep key order until it has finished {} in {}; {effect}",
        total.describe(),
        shards.describe()
    ))
}
