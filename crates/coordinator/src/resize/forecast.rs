//! Predicts which groups will wait or stop after a resize.
//!
//! This reads the current backlog and says what will wait for it. The group's problems say why the
//! backlog is there.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_group_core::{Group, ScanLimits, ScanRequest, ShardSet};
use rsc_protocol::ErrorCode;
use rsc_protocol::key_list::Coverage;
use rsc_protocol::lag::Backlog;
use rsc_protocol::pending::{KeyReport, KeyState, ShardReport};
use rsc_store::{MessageStore, ShardSample, StoreError};

use super::key_order;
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

/// The part of a shard's backlog that more consumers would not finish, according to its owner's report.
#[derive(Default)]
struct Blocked {
    keys: u64,
    messages: u64,
    /// Describes a message that would stop the group on its own.
    obstacle: Option<String>,
}

/// The predicted effects of a change of the shard count, by a resize or by a rollback.
#[derive(Default)]
pub(super) struct Forecast {
    pub(super) warnings: Vec<String>,
    /// The error for a request that must not stop any group, if it would.
    pub(super) rejection: Option<CoordinatorError>,
}

/// A description of each group that will not finish its messages promptly.
#[derive(Default)]
struct Delays {
    /// The groups that would stop until someone repairs their blocked keys.
    stops: Vec<String>,
    waits: Vec<String>,
}

impl Forecast {
    /// Reads the backlogs of `groups` and their stream's newest messages.
    ///
    /// A failure becomes a warning, so that it does not prevent the resize.
    pub(super) async fn read(storage: &Storage, groups: &[Group], reject_if_blocked: bool) -> Self {
        let mut delays = Delays::default();
        if let Err(error) = delays.add_groups(storage, groups).await {
            delays.waits.push(format!("could not check which groups will wait: {error}"));
        }
        let rejection = (reject_if_blocked && !delays.stops.is_empty()).then(|| {
            CoordinatorError::new(ErrorCode::GroupWouldStop, delays.stops.join("; "))
                .with_hint("fix or skip the messages that rsc pending shows, or accept the stop with --force")
        });
        let mut warnings = [delays.stops, delays.waits].concat();
        match key_order::other_writers(storage, groups).await {
            Ok(warning) => warnings.extend(warning),
            Err(error) => warnings.push(format!("could not check for other writers: {error}")),
        }
        Forecast { warnings, rejection }
    }
}

impl Delays {
    async fn add_groups(&mut self, storage: &Storage, groups: &[Group]) -> Result<()> {
        let delay = NOTICEABLE_DELAY.min(storage.settings.lag.stall_timeout);
        let samples = read_shards(storage, groups).await?;
        for group in groups {
            let unfinished = Unfinished::of(group, &samples);
            let blocked = self.read_blocked(storage.messages()?, group, &unfinished.shards).await;
            if let Some(cause) = cause_of_stop(blocked) {
                let name = group.key.consumer_group();
                self.stops.push(format!(
                    "the resize stops group {name:?} until its blocked messages are finished, because {cause}"
                ));
            } else if !unfinished.is_finished_within(group, delay) {
                self.waits.push(describe_wait(group, &unfinished));
            }
        }
        Ok(())
    }

    /// Warns about the shards that cannot be read, so that they do not hide the blocked keys of others.
    async fn read_blocked(
        &mut self,
        store: &dyn MessageStore,
        group: &Group,
        shards: &ShardSet,
    ) -> Vec<Blocked> {
        let reads: Vec<_> = shards.iter().map(|shard| Blocked::read(store, group, shard)).collect();
        let results: Vec<_> =
            stream::iter(reads).buffered(store.concurrency(MAX_CONCURRENT_SHARDS)).collect().await;
        if let Some(error) = results.iter().find_map(|result| result.as_ref().err()) {
            let error = CoordinatorError::store_logged(error, "read blocked keys", &group.key.to_string());
            self.waits.push(format!("could not check every shard: {error}"));
        }
        results.into_iter().flatten().collect()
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

impl Blocked {
    /// Reads a shard's report. That of a former owner counts too, because a handoff does not fix a key.
    async fn read(store: &dyn MessageStore, group: &Group, shard: u32) -> Result<Self, StoreError> {
        let pending = store.pending(&group.key, shard, &[]).await?;
        let Some(report) = pending.report else { return Ok(Blocked::default()) };
        Ok(Blocked {
            // If the older message of a held key is blocked, that message's shard counts the key.
            keys: report.blocked_keys.saturating_sub(report.held_keys).min(pending.count),
            messages: report.blocked.map_or(0, |blocked| blocked.count).min(pending.count),
            obstacle: find_obstacle(store, group, shard, &report).await?,
        })
    }
}

/// Describes a blocked message for which holding its key would not let the other keys continue.
async fn find_obstacle(
    store: &dyn MessageStore,
    group: &Group,
    shard: u32,
    report: &ShardReport,
) -> Result<Option<String>, StoreError> {
    // A shard is also reported as blocked while the whole group waits for an earlier resize.
    let blocks_shard =
        report.key_list == Some(Coverage::ShardBlocked) && group.ordering.group_wait_cause().is_none();
    if report.are_keys_routed && report.key_list != Some(Coverage::ShardBlocked) {
        return Ok(None);
    }
    let needs_repair = |row: &&KeyReport| {
        matches!(row.state, KeyState::Failing | KeyState::Overdue)
            || (row.state == KeyState::Delayed && report.keeps_declining)
    };
    for id in report.keys.iter().filter(needs_repair).map(|row| row.id) {
        // The reported key may come from a field, which the scan for held keys does not know.
        let Some(after) = id.previous() else { continue };
        let page = store.scan(&group.key, shard, &ScanRequest::Pending { after, limit: 1 }).await?;
        let Some(message) = page.messages.iter().find(|message| message.id == id) else { continue };
        if message.key_hash.is_none() {
            return Ok(Some(format!("message {id} in shard {shard} is blocked and has no rsc-key field")));
        }
        if blocks_shard {
            return Ok(Some(format!("all keys of shard {shard} wait behind blocked messages, such as {id}")));
        }
    }
    Ok(None)
}

/// Returns why the blocked keys of a group's shards cannot wait on their own, if they cannot.
fn cause_of_stop(shards: Vec<Blocked>) -> Option<String> {
    let limits = ScanLimits::default();
    let keys: u64 = shards.iter().map(|blocked| blocked.keys).sum();
    let messages: u64 = shards.iter().map(|blocked| blocked.messages).sum();
    if keys > limits.keys as u64 {
        return Some(format!(
            "it has {keys} blocked keys, and at most {} can wait on their own",
            limits.keys
        ));
    }
    if keys > 0 && messages > limits.messages as u64 {
        return Some(format!(
            "it has {messages} such messages, and at most {} can wait on their own",
            limits.messages
        ));
    }
    shards.into_iter().find_map(|blocked| blocked.obstacle)
}

fn describe_wait(group: &Group, unfinished: &Unfinished) -> String {
    let name = group.key.consumer_group();
    let total = &unfinished.total;
    let max_keys = ScanLimits::default().keys as u64;
    // The scan for held keys does not run without members or during a seek.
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
