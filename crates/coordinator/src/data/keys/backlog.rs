//! Has the owners skip all unfinished messages of one key.
//!
//! The coordinator moves no message. It only fixes the end of the backlog in each shard, and stores a
//! request there. The owners have the keys, and know when no handler is running.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::GroupKey;
use rsc_protocol::hash::shard_of;
use rsc_protocol::key_operations::SkippedBacklog;
use rsc_protocol::key_requests::{BacklogRequest, Disposal, KeyRequest, MAX_REQUESTS_BYTES};
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::{KeyState, SkipLimit, SkipRequest, SkipResponse};
use rsc_protocol::search::MessageRef;
use rsc_protocol::selection::Selection;
use rsc_store::ShardView;
use tokio::time::Instant;

use super::requests::{MAX_REQUESTER_CHARS, MAX_WAIT, POLL_INTERVAL, for_each_shard, list_full};
use crate::admin::validate::require_reason;
use crate::data::scan::{Budget, Scan, newest_id};
use crate::data::stream::failed;
use crate::data::{DataOperations, selection};
use crate::query::key_status::{self, KeyViews};
use crate::query::search::has_finished_key;
use crate::stream::dead_letter::Parsed;
use crate::stream::groups::load_group;

/// An older unfinished message would have put its key into its owner's list, or made the shard late.
const UNLISTED_AGE_MS: i64 = 60_000;
const MAX_COUNT_TIME: Duration = Duration::from_secs(2);

/// One request to skip a key's backlog.
struct BacklogSkip {
    data: Arc<DataOperations>,
    group: GroupKey,
    key: FieldText,
    disposal: Disposal,
    cancels_call: bool,
}

/// The ID in each shard up to which the key's messages are skipped.
type LastIds = BTreeMap<u32, EntryId>;

/// The part of the shards that a request covers.
struct Extent {
    last_ids: LastIds,
    /// Whether the group has acknowledged all messages in it, whatever their keys.
    is_finished: bool,
}

impl DataOperations {
    /// Handles a [skip](Self::skip) that has `backlog`.
    pub(super) async fn skip_backlog(
        self: &Arc<Self>,
        group: &GroupKey,
        request: SkipRequest,
    ) -> Result<SkipResponse> {
        selection::validate(&request.selection())?;
        let SkipRequest {
            key: Some(key),
            shard_index: None,
            id: None,
            error: None,
            exact_error: None,
            only: None,
            discard,
            cancel,
            last_ids,
            requested_by,
            reason,
            dry_run,
            ..
        } = request
        else {
            return Err(CoordinatorError::invalid(
                "backlog requires key, and excludes shardIndex, id, error, exactError and only",
            ));
        };
        if discard && !dry_run {
            require_reason(&reason, "a discard keeps no copies of the messages")?;
        }
        let requester = requested_by.chars().take(MAX_REQUESTER_CHARS).collect();
        let disposal = if discard { Disposal::Discard } else { Disposal::DeadLetter { requester } };
        let skip =
            BacklogSkip { data: Arc::clone(self), group: group.clone(), key, disposal, cancels_call: cancel };
        let operation = async move { skip.run(last_ids.as_ref(), dry_run).await };
        self.run_request("skip", dry_run, operation).await
    }

    pub(super) async fn read_key_views(
        &self,
        group: &Group,
        only: Option<&ShardSet>,
        key: &FieldText,
    ) -> Result<KeyViews> {
        let views = KeyViews::read(&self.storage, self.storage.messages()?, group, only, key).await;
        views.map_err(failed("read blocked keys", group.key.stream_prefix()))
    }

    /// Returns a warning if a selection that has found nothing names a key whose status is unknown, or whose
    /// shard is behind.
    pub(super) async fn warn_of_unknown_key(&self, group: &Group, selection: &Selection) -> Option<String> {
        let key = selection.key.as_ref()?;
        let status = self.read_key_views(group, None, key).await.ok()?.status(group, key);
        Some(format!("the key may be waiting all the same: {}", status.reason?))
    }
}

impl BacklogSkip {
    async fn run(&self, limit: Option<&BTreeSet<MessageRef>>, dry_run: bool) -> Result<SkipResponse> {
        let storage = &self.data.storage;
        let group = load_group(&self.data.catalog, &self.group).await?;
        // The dry run has already searched the other shards.
        let confirmed: Option<ShardSet> = limit.map(|limit| {
            let read_set = group.read_set();
            limit.iter().map(|last| last.shard_index).filter(|shard| read_set.contains(*shard)).collect()
        });
        let views = self.data.read_key_views(&group, confirmed.as_ref(), &self.key).await?;
        let status = views.status(&group, &self.key);
        let shards = confirmed.unwrap_or_else(|| views.shards_of_key(&group, &self.key));
        let Extent { last_ids, is_finished } = self.extent(&shards, limit).await?;
        // A request that cancels is in a hurry.
        let may_be_idle = status.state == KeyState::Ok && views.are_keys_routed() && !self.cancels_call;
        let is_empty = is_finished || (may_be_idle && self.has_finished_recent_messages(&group).await?);
        // The search may have taken long enough for a resize or a handoff.
        let group = load_group(&self.data.catalog, &self.group).await?;
        self.data.check_owners(&group, &shards).await?;
        let dead_letter_key = dead_letter_key(&self.group);
        let last_dead_letter = match self.disposal {
            Disposal::Discard => None,
            // Fails if the key has another type.
            Disposal::DeadLetter { .. } => Some(newest_id(storage, &dead_letter_key).await?),
        };

        let being_read = key_status::shards_being_read(&group);
        let unfinished = if dry_run {
            last_ids.keys().copied().collect()
        } else {
            self.store(&group, &last_ids).await?;
            let unfinished = self.wait_for_owners(&group, &last_ids).await;
            unfinished.map_err(|error| error.with_in_doubt(InDoubt::KeyRequest))?
        };
        let to_reference = |(&shard_index, &id)| MessageRef { id, shard_index };
        let confirmed = SkipLimit { only: None, last_ids: Some(last_ids.iter().map(to_reference).collect()) };
        // No owner has counted the messages of a key that is not listed.
        let waiting = if is_empty { Some(0) } else { status.waiting.filter(|_| !status.shards.is_empty()) };
        let is_finished = !dry_run && unfinished.is_empty();
        let skipped = match last_dead_letter {
            _ if is_empty && !dry_run => Some(0),
            Some(after) if is_finished => self.count_dead_letters(after, &last_ids).await,
            _ => None,
        };
        let backlog = SkippedBacklog {
            waiting,
            skipped,
            is_lower_bound: !is_empty && (status.is_lower_bound || waiting.is_none()),
            is_finished,
            shards_without_owner: unfinished
                .into_iter()
                .filter(|shard| !being_read.contains(*shard))
                .collect(),
        };
        let mut warnings = Vec::new();
        // Applications cancel routinely, and mostly before an owner has listed the key.
        let is_routine = self.cancels_call && !dry_run;
        if backlog.is_lower_bound && skipped.is_none() && !is_routine {
            warnings.push(
                "the number of the key's messages is unknown and can be large, because the request also covers \
                 unread ones; the consumers log how many they skip"
                    .to_owned(),
            );
        }
        if self.disposal != Disposal::Discard && !backlog.is_finished && self.is_redis_full().await {
            warnings.push(
                "Redis is full, so the copies advance only as retention trims their originals; if they stop, \
                 raise maxmemory or discard the backlog"
                    .to_owned(),
            );
        }
        Ok(SkipResponse {
            dry_run,
            warnings,
            dead_letter_key,
            backlog: Some(backlog),
            confirm_with: dry_run.then_some(confirmed),
            ..SkipResponse::default()
        })
    }

    /// Returns whether a key that is `OK` is certain to have no message that has just been published.
    async fn has_finished_recent_messages(&self, group: &Group) -> Result<bool> {
        let storage = &self.data.storage;
        let since = storage.redis_time(self.group.stream_prefix()).await?.plus(-UNLISTED_AGE_MS);
        let lowest = EntryId { milliseconds: since.as_millis().unsigned_abs(), sequence: 0 };
        has_finished_key(storage, group, self.key.as_ref(), lowest).await
    }

    /// Counts the key's dead letters `after` an ID whose messages the request covers.
    ///
    /// Returns `None` if that fails or takes too long. It also does if there are none, because the consumers
    /// may have a dead-letter stream of their own.
    async fn count_dead_letters(&self, after: EntryId, last_ids: &LastIds) -> Option<u64> {
        let dead_letter_key = dead_letter_key(&self.group);
        let is_covered = |parsed: &Parsed<'_>| {
            let last_id = parsed.shard.and_then(|shard| last_ids.get(&shard).copied());
            parsed.key == Some(self.key.as_ref())
                && parsed.source_id.zip(last_id).is_some_and(|(id, last)| id <= last)
        };
        let mut scan = Scan::new(&self.data.storage, &dead_letter_key, after.next()?, EntryId::MAX);
        let mut budget = Budget::lasting(MAX_COUNT_TIME);
        let mut count = 0;
        while !scan.is_complete() {
            if budget.is_spent() {
                return None;
            }
            let page = scan.next_page(&mut budget).await.ok()?;
            let dead_letters = page.iter().filter_map(|message| Parsed::of(&self.group, message));
            count += dead_letters.filter(|parsed| is_covered(parsed)).count() as u64;
        }
        (count > 0).then_some(count)
    }

    /// Returns the present end of each of `shards`, or else the ends that the caller has confirmed.
    ///
    /// A shard that has joined the read set since the dry run has only later messages, and one that has left
    /// it has no unfinished ones. Neither needs a request.
    async fn extent(&self, shards: &ShardSet, limit: Option<&BTreeSet<MessageRef>>) -> Result<Extent> {
        let prefix = self.group.stream_prefix();
        let name = self.group.consumer_group();
        let messages = self.data.storage.messages()?;
        let views = messages.shard_views(prefix, name, shards, &ShardSet::new()).await;
        let confirmed: Option<LastIds> =
            limit.map(|limit| limit.iter().map(|last| (last.shard_index, last.id)).collect());
        let mut last_ids = LastIds::new();
        let mut is_finished = true;
        for (shard, view) in views.map_err(failed("read the last IDs", prefix))? {
            let ShardView::Stream(stream) = view else { continue };
            let Some(reader) = stream.groups.iter().find(|reader| reader.consumer_group == name) else {
                continue;
            };
            // The group could never read up to the ID of a message that was deleted before its delivery.
            let present = stream.last_id.unwrap_or(EntryId::MIN).max(reader.cursor);
            let last_id = match &confirmed {
                Some(confirmed) => confirmed.get(&shard).copied(),
                None => Some(present),
            };
            let Some(last_id) = last_id else { continue };
            if last_id > present.max(stream.last_generated_id) {
                let message =
                    format!("lastIds has {last_id}, which is beyond the end of {}", shard_key(prefix, shard));
                return Err(CoordinatorError::invalid(message).with_hint("repeat the dry run"));
            }
            last_ids.insert(shard, last_id.min(present));
            is_finished &= reader.pending == 0 && reader.cursor >= last_id.min(present);
        }
        Ok(Extent { last_ids, is_finished })
    }

    /// Returns whether any master is known to be at `maxmemory`.
    async fn is_redis_full(&self) -> bool {
        let Ok(messages) = self.data.storage.messages() else { return false };
        messages.memory_by_node().await.unwrap_or_default().values().any(|memory| memory.is_full)
    }

    fn request(&self, last_id: EntryId) -> BacklogRequest {
        BacklogRequest {
            key: self.key.0.clone(),
            last_id,
            disposal: self.disposal.clone(),
            cancels_call: self.cancels_call,
        }
    }

    /// Begins with the key's current shard, because a skip in a former one releases the key there.
    async fn store(&self, group: &Group, last_ids: &LastIds) -> Result<()> {
        let routed = shard_of(self.key.as_ref(), group.shard_count);
        let (current, others) = last_ids.keys().copied().partition(|shard| Some(*shard) == routed);
        self.store_in_shards(current, last_ids).await?;
        self.store_in_shards(others, last_ids).await
    }

    async fn store_in_shards(&self, shards: Vec<u32>, last_ids: &LastIds) -> Result<()> {
        let store_in = |shard: u32| async move {
            let requests = [KeyRequest::SkipBacklog(self.request(last_ids[&shard]))];
            let added = self.data.add_requests(&self.group, shard, &requests, MAX_REQUESTS_BYTES).await?;
            Ok((added == 0).then_some(shard))
        };
        let refused = for_each_shard(&self.data, shards, store_in).await?;
        let full: ShardSet = refused.into_iter().flatten().collect();
        if full.is_empty() {
            return Ok(());
        }
        Err(list_full(&full).with_in_doubt(InDoubt::KeyRequest))
    }

    /// Waits a few seconds for the shards that have an owner. Returns the shards whose request has not ended.
    ///
    /// A request that cancels only looks once, because a user is waiting for its response.
    async fn wait_for_owners(&self, group: &Group, last_ids: &LastIds) -> Result<Vec<u32>> {
        let owners = group.owners();
        let deadline = Instant::now() + MAX_WAIT;
        let check = |shard: u32| async move {
            let view = self.data.read_key_view(&self.group, shard, self.key.as_ref()).await?;
            Ok(view.backlog_requests.contains(&self.request(last_ids[&shard])).then_some(shard))
        };
        let mut unfinished: Vec<u32> = last_ids.keys().copied().collect();
        loop {
            unfinished = for_each_shard(&self.data, unfinished, check).await?.into_iter().flatten().collect();
            let is_in_progress = unfinished.iter().any(|shard| owners.contains_key(shard));
            if !is_in_progress || self.cancels_call || self.data.must_stop(deadline) {
                return Ok(unfinished);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
