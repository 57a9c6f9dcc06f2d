//! Erases the messages of a key or a prefix from a stream (protocol: "Erasure").
//!
//! Each request runs one step of a few seconds, and its caller keeps the progress. A *pass* searches the
//! shards and then the dead letters. Meanwhile consumers write dead letters and operators redrive them, so
//! further passes search the new entries, until one finds nothing.
//!
//! | Module | Decides |
//! | --- | --- |
//! | `matching` | Which entries the erasure covers |
//! | `holders` | How the groups let go of their pending messages |
//! | `mailboxes` | What is removed from the consumers' reports |

mod holders;
mod mailboxes;
mod matching;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_protocol::GroupKey;
use rsc_protocol::erasure::{EraseRequest, EraseResponse, ErasureFields, ErasureLimit, ErasureProgress};
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::shorten_key;
use rsc_store::{MessageRange, StreamView};
use tokio::time::Instant;

use self::matching::{Coverage, Match, Selector};
use super::requests::{MAX_REQUESTER_CHARS, for_each_shard};
use crate::admin::validate::{check_request, require_reason};
use crate::data::DataOperations;
use crate::data::scan::newest_id;
use crate::data::stream::{Stream, failed};
use crate::data::streams::deletion::find_shards;
use crate::metrics;

/// A step starts no further search after this time.
const STEP_TIME: Duration = Duration::from_secs(3);
/// One script examines at most this many entries or bytes, which takes Redis a few milliseconds.
const MAX_READ_ENTRIES: usize = 500;
const MAX_READ_BYTES: usize = 1 << 20;
const MAX_LISTED_KEYS: usize = 10;

/// A Redis stream in which an erasure searches.
enum Source {
    Shard(u32),
    DeadLetters(GroupKey),
}

impl Source {
    /// Returns the name that identifies it in a limit and in the progress.
    fn name(&self) -> String {
        match self {
            Source::Shard(shard) => shard.to_string(),
            Source::DeadLetters(group) => format!("{}:dlq", group.consumer_group()),
        }
    }

    fn key(&self, prefix: &str) -> String {
        match self {
            Source::Shard(shard) => shard_key(prefix, *shard),
            Source::DeadLetters(group) => dead_letter_key(group),
        }
    }
}

/// One request's part of an erasure.
struct Step {
    data: Arc<DataOperations>,
    prefix: String,
    stream: Stream,
    shards: BTreeMap<u32, Box<StreamView>>,
    /// The current and former groups.
    groups: Vec<GroupKey>,
    coverage: Coverage,
    requester: String,
    dry_run: bool,
    deadline: Instant,
    progress: Mutex<ErasureProgress>,
}

impl DataOperations {
    /// Runs one step of an erasure, or of its dry run.
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND` if Redis has no shard or dead letter of the stream.
    pub async fn erase(self: &Arc<Self>, prefix: &str, request: EraseRequest) -> Result<EraseResponse> {
        check_request(&request.requested_by, Some(&request.reason))?;
        let selector = Selector::of(&request)?;
        let dry_run = request.dry_run;
        if !dry_run {
            require_reason(&request.reason, "an erasure keeps no copies of the messages")?;
        }
        if request.progress.is_some() && request.until.is_none() {
            return Err(CoordinatorError::invalid("progress requires until"));
        }
        self.storage.messages()?;
        let data = Arc::clone(self);
        let prefix = prefix.to_owned();
        let operation = async move {
            let step = Step::start(data, prefix, selector, request).await?;
            let result = step.run().await;
            let is_unfinished = result.as_ref().is_ok_and(|response| response.continue_with.is_some());
            if !dry_run && !is_unfinished {
                metrics::admin_operation("erase", &result);
            }
            result.map_err(|error| error.with_in_doubt((!dry_run).then_some(InDoubt::Erasure)))
        };
        self.tasks.run_detached((!dry_run).then_some(InDoubt::Erasure), operation).await
    }
}

impl Step {
    async fn start(
        data: Arc<DataOperations>,
        prefix: String,
        selector: Selector,
        request: EraseRequest,
    ) -> Result<Self> {
        let storage = &data.storage;
        let time = storage.redis_time(&prefix).await?;
        // A stream that was deleted without its data has no groups, but still has messages.
        let stream = Stream::load(&data.catalog, &prefix).await?;
        let shards = find_shards(storage, &prefix, &stream).await?;
        let mut total: u64 = shards.values().map(|view| view.length).sum();
        let mut last_ids = BTreeMap::new();
        for (shard, view) in &shards {
            last_ids.insert(Source::Shard(*shard).name(), view.last_generated_id);
        }
        let groups: Vec<GroupKey> =
            stream.keys.groups().filter_map(|name| GroupKey::new(&prefix, name).ok()).collect();
        for group in &groups {
            let count = storage.messages()?.dead_letter_count(group).await;
            let count = count.map_err(failed("count dead letters", &prefix))?.unwrap_or(0);
            if count > 0 && request.until.is_none() {
                let last_id = newest_id(storage, &dead_letter_key(group)).await?;
                last_ids.insert(Source::DeadLetters(group.clone()).name(), last_id);
            }
            total += count;
        }
        if !stream.exists() && shards.is_empty() && total == 0 {
            return Err(CoordinatorError::no_stream(&prefix).with_hint("check its name, or see rsc streams"));
        }
        last_ids.retain(|_, last_id| *last_id > EntryId::MIN);
        let limit = request.until.unwrap_or(ErasureLimit { time, last_ids });
        let progress = request.progress.unwrap_or_else(|| {
            let mut progress = ErasureProgress::default();
            progress.result.total = total;
            progress
        });
        Ok(Step {
            coverage: Coverage::new(prefix.clone(), selector, limit, progress.late_copies.clone()),
            requester: request.requested_by.chars().take(MAX_REQUESTER_CHARS).collect(),
            dry_run: request.dry_run,
            deadline: Instant::now() + STEP_TIME,
            progress: Mutex::new(progress),
            data,
            prefix,
            stream,
            shards,
            groups,
        })
    }

    async fn run(self) -> Result<EraseResponse> {
        let is_last = self.run_passes().await?;
        let late_copies = self.coverage.late_copies.into_inner();
        let progress = ErasureProgress { late_copies, ..self.progress.into_inner() };
        let result = progress.result.clone();
        let until = self.coverage.limit;
        let (continue_with, confirm_with) = if is_last {
            (None, self.dry_run.then_some(ErasureFields { until, progress: None }))
        } else {
            (Some(ErasureFields { until, progress: Some(progress) }), None)
        };
        Ok(EraseResponse {
            dry_run: self.dry_run,
            is_complete: is_last && !self.dry_run && result.remaining == 0,
            is_unchanged: is_last && result.found() == 0 && result.reports == 0,
            result,
            warnings: self.coverage.selector.warning().into_iter().collect(),
            continue_with,
            confirm_with,
        })
    }

    /// Returns whether the last pass has ended.
    async fn run_passes(&self) -> Result<bool> {
        while self.continue_pass().await? {
            let found = self.progress.lock().result.found();
            if self.dry_run || self.progress.lock().found_before == Some(found) {
                return Ok(true);
            }
            // A redrive holds the mutex, and may have read dead letters before this pass deleted them.
            let token = self.data.locks.lock(&self.prefix).await?;
            self.data.locks.unlock(&self.prefix, token).await;
            let stream = Stream::load(&self.data.catalog, &self.prefix).await?;
            let mut progress = self.progress.lock();
            progress.found_before = Some(found);
            progress.finished.clear();
            // A group that is newer than this step can have dead letters too, which only the next step searches.
            if stream.keys.groups().any(|name| !self.stream.keys.has_group(name)) {
                break;
            }
        }
        Ok(false)
    }

    /// Returns whether the pass has ended.
    async fn continue_pass(&self) -> Result<bool> {
        let search_shard = |shard: u32| async move { self.search(&Source::Shard(shard)).await };
        let finished =
            for_each_shard(&self.data, self.shards.keys().copied().collect(), search_shard).await?;
        if finished.contains(&false) {
            return Ok(false);
        }
        // A dead letter is written before its message is acknowledged, so all of them exist by now.
        for group in &self.groups {
            if !self.search(&Source::DeadLetters(group.clone())).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Erases from `source` until the step's time is up. Returns whether this pass has reached its end.
    async fn search(&self, source: &Source) -> Result<bool> {
        let name = source.name();
        let key = source.key(&self.prefix);
        while !self.progress.lock().finished.contains(&name) {
            if self.data.must_stop(self.deadline) {
                return Ok(false);
            }
            let position = self.progress.lock().positions.get(&name).copied().unwrap_or(EntryId::MIN);
            let lowest = position.next().unwrap_or(EntryId::MAX);
            let range =
                MessageRange { lowest, highest: EntryId::MAX, newest_first: false, limit: MAX_READ_ENTRIES };
            let filter = self.coverage.selector.filter();
            let page = self.data.storage.messages()?.search(&key, &filter, &range, MAX_READ_BYTES).await;
            let page = page.map_err(failed("search for a key", &key))?;
            self.coverage.check_key_field(&page.messages)?;
            let matches = self.coverage.select(source, &page.messages);
            let is_counting = self.dry_run || matches.is_empty();
            let remaining = if is_counting { 0 } else { self.erase(source, &matches).await? };
            if let (Source::Shard(shard), false) = (source, page.more) {
                self.clean_mailboxes(*shard).await?;
            }

            let mut progress = self.progress.lock();
            progress.positions.insert(name.clone(), page.last_examined.unwrap_or(position));
            if !page.more {
                progress.finished.insert(name.clone());
            }
            progress.result.examined = progress.result.examined.saturating_add(page.examined);
            progress.result.with_key_field =
                progress.result.with_key_field.saturating_add(page.with_first_field);
            count(&mut progress, source, &matches, remaining);
        }
        Ok(true)
    }
}

/// Adds the `matches` of one page to the result. Of those, `remaining` could not be erased.
fn count(progress: &mut ErasureProgress, source: &Source, matches: &[Match], remaining: usize) {
    let result = &mut progress.result;
    let erased = match source {
        Source::Shard(_) => &mut result.messages,
        Source::DeadLetters(_) => &mut result.dead_letters,
    };
    *erased = erased.saturating_add((matches.len() - remaining) as u64);
    result.remaining = result.remaining.saturating_add(remaining as u64);
    for found in matches {
        let key = shorten_key(&found.key);
        if result.keys.len() < MAX_LISTED_KEYS && !result.keys.contains(&key) {
            result.keys.push(key);
        }
    }
}
