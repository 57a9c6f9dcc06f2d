//! Dead-letters pending messages on an operator's request (protocol: "Skip").
//!
//! The coordinator copies a message and records the skip in the shard's fence. Only the shard's
//! owner knows whether a handler is running, so it acknowledges the message. The coordinator does that
//! only while the shard is free. A shard's list of skips is short, so a request works in
//! rounds: it fills the lists, and continues as they empty.
//!
//! A skip takes no mutex and changes no metadata, so nothing that waits for the message can delay it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::error::{CoordinatorError, InDoubt, Result, may_have_executed};
use rsc_actors::storage::retained;
use rsc_group_core::ShardSet;
use rsc_protocol::envelope::{self, dead_letter};
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::{MAX_SKIPS, SkipLimit, SkipRequest, SkipResponse};
use rsc_protocol::search::MessageRef;
use rsc_protocol::selection::Selection;
use rsc_protocol::{ErrorCode, GroupKey, pluralize};
use rsc_store::{MessageRange, NewMessage, PendingEntry, SkipOutcome, SkipStep, StoreError};
use tokio::time::Instant;

use super::DataOperations;
use super::selection::{self, ErrorCounts};
use super::skip_targets::{self, Target, check_owner, not_pending, read_pending};
use super::stream::{failed, too_large_to_copy};
use crate::admin::validate::check_request;
use crate::metrics;
use crate::stream::groups::load_group;

/// How long a request waits for acknowledgements. An owner looks for skips once per second.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(4);
/// How long a request waits for an owner that keeps it from recording a skip.
pub(super) const MAX_STALL: Duration = Duration::from_secs(15);
/// How long a request goes on recording skips.
pub(super) const MAX_DURATION: Duration = Duration::from_secs(45);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Leaves room for the last error in the 1,024 characters of `rsc-error`.
pub(super) const MAX_REQUESTER_CHARS: usize = 200;

/// The outcome of a request that has found its messages.
#[derive(Debug)]
pub struct SkipResult {
    /// The skipped messages, even if the request has failed afterwards.
    pub response: SkipResponse,
    /// Why the request has failed.
    pub error: Option<CoordinatorError>,
}

/// How a request identifies its messages.
enum Scope {
    One { shard: u32, id: EntryId },
    Selected { selection: Selection, only: Option<BTreeSet<MessageRef>> },
}

/// One request to skip messages.
struct Skip {
    data: Arc<DataOperations>,
    group: GroupKey,
    requester: String,
    dead_letter_key: String,
    deadline: Instant,
}

/// A message and how far its skip has come.
struct Item {
    target: Target,
    stage: Stage,
}

enum Stage {
    /// The skip is not recorded yet. The error is the reason, if there has been an attempt.
    Waiting(Option<CoordinatorError>),
    /// The skip is recorded. The message says whether it is acknowledged too.
    Recorded,
    /// The message has been handled, or skipped by another request.
    Gone(CoordinatorError),
}

impl Item {
    fn is_waiting(&self) -> bool {
        matches!(self.stage, Stage::Waiting(_))
    }

    fn awaits_acknowledgement(&self) -> bool {
        matches!(self.stage, Stage::Recorded) && !self.target.message.is_acknowledged
    }
}

impl Scope {
    fn of(request: &SkipRequest) -> Result<Self> {
        let selection = request.selection();
        selection::validate(&selection)?;
        if request.discard {
            return Err(CoordinatorError::invalid("discard requires backlog"));
        }
        if request.last_ids.is_some() {
            return Err(CoordinatorError::invalid("lastIds requires backlog"));
        }
        match (request.shard_index, request.id) {
            (Some(shard), Some(id)) if selection.is_empty() && request.only.is_none() => {
                Ok(Scope::One { shard, id })
            }
            (None, None) if !selection.is_empty() => {
                Ok(Scope::Selected { selection, only: request.only.clone() })
            }
            _ => Err(CoordinatorError::invalid(
                "either shardIndex and id, or a selection by key or error is required",
            )),
        }
    }
}

impl DataOperations {
    /// Copies pending messages to the group's dead-letter stream and has them acknowledged. A key's
    /// backlog is left to the shards' owners.
    ///
    /// # Errors
    /// Same as [`Queries::metadata`](crate::Queries::metadata), plus `NOT_FOUND` if the named message is
    /// not pending, and `SKIP_NOT_SUPPORTED` and `SKIP_LIST_FULL`. Once the messages are found, an
    /// error is part of the result.
    pub async fn skip(self: &Arc<Self>, group: &GroupKey, request: SkipRequest) -> Result<SkipResult> {
        check_request(&request.requested_by, Some(&request.reason))?;
        if request.backlog {
            let response = self.skip_backlog(group, request).await?;
            return Ok(SkipResult { response, error: None });
        }
        let scope = Scope::of(&request)?;
        self.storage.messages()?;
        let skip = Skip {
            data: Arc::clone(self),
            group: group.clone(),
            requester: request.requested_by.chars().take(MAX_REQUESTER_CHARS).collect(),
            dead_letter_key: dead_letter_key(group),
            deadline: Instant::now() + MAX_DURATION,
        };
        let operation = async move {
            let result = skip.run(&scope, request.dry_run).await;
            if !request.dry_run {
                let outcome = match &result {
                    Ok(SkipResult { error: None, .. }) => Ok(()),
                    Ok(SkipResult { error: Some(error), .. }) | Err(error) => Err(error.clone()),
                };
                metrics::admin_operation("skip", &outcome);
            }
            result
        };
        self.tasks.run_detached((!request.dry_run).then_some(InDoubt::Skip), operation).await
    }
}

impl Skip {
    async fn run(&self, scope: &Scope, dry_run: bool) -> Result<SkipResult> {
        let group = load_group(&self.data.catalog, &self.group).await?;
        let targets = match scope {
            Scope::One { shard, id } => skip_targets::by_id(&self.data, &group, *shard, *id).await?,
            Scope::Selected { selection, only } => {
                skip_targets::by_selection(&self.data, &group, selection, only.as_ref()).await?
            }
        };
        // Fails if the key has another type.
        self.has_dead_letter(EntryId::MIN).await?;
        let mut response = SkipResponse {
            dry_run,
            dead_letter_key: self.dead_letter_key.clone(),
            remaining: targets.excess,
            warnings: targets.warnings(),
            ..SkipResponse::default()
        };
        if let Scope::Selected { selection, .. } = scope
            && targets.found.is_empty()
        {
            response.warnings.extend(self.data.warn_of_unknown_key(&group, selection).await);
        }
        let to_item =
            |target| Item { target, stage: if dry_run { Stage::Recorded } else { Stage::Waiting(None) } };
        let mut items: Vec<Item> = targets.found.into_iter().map(to_item).collect();
        let mut error = if dry_run { None } else { self.skip_all(&mut items).await.err() };

        let is_selection = matches!(scope, Scope::Selected { .. });
        let mut errors = ErrorCounts::default();
        let mut obstacle = None;
        for Item { target, stage } in items {
            match stage {
                Stage::Recorded => {
                    errors.add(target.last_error.as_deref());
                    response.messages.push(target.message);
                }
                Stage::Waiting(reason) => {
                    response.remaining += 1;
                    obstacle = obstacle.or(reason);
                }
                Stage::Gone(_) if is_selection => {}
                Stage::Gone(reason) => error = error.or(Some(reason)),
            }
        }
        if is_selection {
            response.errors = errors.most_frequent();
            let listed = response
                .messages
                .iter()
                .map(|message| MessageRef { id: message.id, shard_index: message.shard_index });
            response.confirm_with =
                dry_run.then(|| SkipLimit { only: Some(listed.collect()), last_ids: None });
        }
        if response.messages.is_empty() {
            let out_of_time = (response.remaining > 0).then(CoordinatorError::store_timeout);
            return Ok(SkipResult { response, error: error.or(obstacle).or(out_of_time) });
        }
        response.warnings.extend(obstacle.map(|obstacle| obstacle.to_string()));
        let context =
            format!("stopped after skipping {}", pluralize(response.messages.len() as u64, "message"));
        let error = error.map(|error| {
            let code = error.code;
            error.context(code, &context).with_in_doubt(InDoubt::Skip)
        });
        Ok(SkipResult { response, error })
    }

    /// Works on all shards until their messages are acknowledged, or nothing moves any more.
    async fn skip_all(&self, items: &mut [Item]) -> Result<()> {
        let count_waiting = |items: &[Item]| items.iter().filter(|item| item.is_waiting()).count();
        let mut progress_at = Instant::now();
        loop {
            let waiting_before = count_waiting(items);
            let shard_of = |item: &Item| item.target.message.shard_index;
            let by_shard: Vec<&mut [Item]> =
                items.chunk_by_mut(|one, next| shard_of(one) == shard_of(next)).collect();
            for of_shard in by_shard {
                self.advance(shard_of(&of_shard[0]), of_shard).await?;
            }
            let waiting = count_waiting(items);
            if waiting < waiting_before {
                progress_at = Instant::now();
                continue;
            }
            let is_done = waiting == 0 && !items.iter().any(Item::awaits_acknowledgement);
            let timeout = if waiting == 0 { MAX_WAIT } else { MAX_STALL };
            if is_done || progress_at.elapsed() >= timeout || self.must_stop() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn must_stop(&self) -> bool {
        Instant::now() >= self.deadline || self.data.runtime.shutdown.is_terminating()
    }

    /// Completes the recorded skips of a shard where that is possible, and records further ones.
    async fn advance(&self, shard: u32, items: &mut [Item]) -> Result<()> {
        let (waiting, mut recorded): (Vec<&mut Item>, Vec<&mut Item>) =
            items.iter_mut().partition(|item| item.is_waiting());
        recorded.retain(|item| item.awaits_acknowledgement());
        let next: Vec<&mut Item> = waiting.into_iter().take(MAX_SKIPS).collect();
        let ids: Vec<EntryId> = recorded.iter().chain(&next).map(|item| item.target.message.id).collect();
        if ids.is_empty() {
            return Ok(());
        }
        // The entries are read before the metadata. An owner that the metadata does not show yet
        // must therefore claim them afterwards, which makes the acknowledgement fail.
        let mut found = read_pending(&self.data, &self.group, shard, &ids).await?;
        let read_at = Instant::now();
        let group = load_group(&self.data.catalog, &self.group).await?;
        let is_free = retained::are_free(&self.data.storage, &group, &ShardSet::from_iter([shard])).await;
        let is_free =
            is_free.map_err(failed("read retained keys", &shard_key(self.group.stream_prefix(), shard)))?;
        for item in recorded {
            item.target.message.is_acknowledged = match found.entries.get(&item.target.message.id) {
                Some(entry) => is_free && self.acknowledge(&item.target, entry, read_at).await?,
                None => true,
            };
        }

        for item in next {
            let id = item.target.message.id;
            let recorded = found.skips.get(&id).copied();
            item.stage = if !found.entries.contains_key(&id) {
                Stage::Gone(not_pending(&self.group, shard, id))
            } else if let Err(error) = check_owner(&group, shard, &found) {
                Stage::Waiting(Some(error))
            } else if recorded.is_none() && found.skips.len() >= MAX_SKIPS {
                Stage::Waiting(Some(self.list_full(&item.target)))
            } else if self.data.runtime.shutdown.is_terminating() {
                Stage::Waiting(Some(CoordinatorError::terminating()))
            } else if self.must_stop() {
                Stage::Waiting(None)
            } else {
                self.copy_and_record(&mut item.target, recorded).await?
            };
            if matches!(item.stage, Stage::Recorded) {
                found.skips.insert(id, item.target.message.dead_letter_id.unwrap_or(EntryId::MIN));
            }
        }
        Ok(())
    }

    async fn copy_and_record(&self, target: &mut Target, recorded: Option<EntryId>) -> Result<Stage> {
        // A repeated request copies the message again only if its dead letter is gone.
        let is_kept = match recorded {
            Some(dead_letter) => self.has_dead_letter(dead_letter).await?,
            None => false,
        };
        let dead_letter = if is_kept { recorded } else { self.copy(target).await? };
        target.message.dead_letter_id = dead_letter;
        target.message.has_dead_letter = dead_letter.is_some();
        if is_kept { Ok(Stage::Recorded) } else { self.record(target, recorded).await }
    }

    /// Returns whether the dead-letter stream has the entry `id`. Fails if the key has another type.
    async fn has_dead_letter(&self, id: EntryId) -> Result<bool> {
        let key = &self.dead_letter_key;
        let page = self.data.storage.messages()?.preview_stream(key, &MessageRange::only(id)).await;
        let page = page.map_err(failed("read a message", key))?;
        match page.key_type.as_deref() {
            None | Some("stream") => Ok(!page.messages.is_empty()),
            Some(found) => Err(CoordinatorError::not_a_stream(key, found)),
        }
    }

    /// Stores the dead letter and returns its ID, or `None` if the message was trimmed or deleted.
    async fn copy(&self, target: &Target) -> Result<Option<EntryId>> {
        let store = self.data.storage.messages()?;
        let id = target.message.id;
        let stream_key = self.stream_key(target);
        let mut error = format!("skipped by {}", self.requester);
        if let Some(last_error) = &target.last_error {
            error = format!("{error}: {last_error}");
        }
        let _only_copy = self.data.skip_copy.lock().await;
        let page = store.read_stream(&stream_key, &MessageRange::only(id)).await;
        let mut page = page.map_err(failed("read a message", &stream_key))?;
        let Some(message) = page.messages.pop() else { return Ok(None) };
        if message.omitted_bytes.is_some() {
            return Err(too_large_to_copy(id).with_hint("acknowledge it with XACK, which keeps no copy"));
        }
        let header = [
            (dead_letter::STREAM, stream_key),
            (dead_letter::ID, id.to_string()),
            (dead_letter::DELIVERIES, target.attempts.to_string()),
            (dead_letter::GROUP, self.group.consumer_group().to_owned()),
            (dead_letter::ERROR, error),
        ];
        let mut fields: NewMessage = header.map(|(name, value)| (name.into(), value.into())).into();
        if let Some(FieldText(key)) = &target.reported_key
            && envelope::field(&message.fields, envelope::KEY).is_none()
        {
            fields.push((dead_letter::FIELD_KEY.into(), key.clone()));
        }
        let (mut reserved, own): (NewMessage, NewMessage) =
            message.fields.into_iter().partition(|(name, _)| envelope::is_reserved(name));
        reserved.retain(|(name, _)| envelope::is_kept_in_dead_letter(name));
        fields.extend(reserved.into_iter().chain(own));
        let added = store.add_dead_letter(&self.dead_letter_key, fields).await;
        added.map(Some).map_err(|error| write_failed("store a dead letter", &self.dead_letter_key, error))
    }

    /// Records the skip. Deletes the target's dead letter if the skip is refused.
    async fn record(&self, target: &Target, replaces: Option<EntryId>) -> Result<Stage> {
        let store = self.data.storage.messages()?;
        let shard = target.message.shard_index;
        let id = target.message.id;
        let dead_letter = target.message.dead_letter_id;
        let step = SkipStep::Record { dead_letter: dead_letter.unwrap_or(EntryId::MIN), replaces };
        let refusal = match store.skip(&self.group, shard, id, step).await {
            Ok(SkipOutcome::Done) => return Ok(Stage::Recorded),
            Ok(SkipOutcome::NotPending) => Ok(Stage::Gone(not_pending(&self.group, shard, id))),
            Ok(SkipOutcome::Changed) => {
                let message = format!("another request has just skipped message {id}");
                Ok(Stage::Gone(CoordinatorError::new(ErrorCode::StateVersionConflict, message)))
            }
            Ok(SkipOutcome::Full) => Ok(Stage::Waiting(Some(self.list_full(target)))),
            Err(error) if may_have_executed(&error) => {
                return Err(write_failed("record a skip", &self.stream_key(target), error));
            }
            Err(error) => Err(failed("record a skip", &self.stream_key(target))(error)),
        };
        if let Some(id) = dead_letter {
            let deleted = store.delete_messages(&self.dead_letter_key, &[id]).await;
            let failed = failed("delete a surplus dead letter", &self.dead_letter_key);
            deleted.map_err(|error| failed(error).with_in_doubt(InDoubt::Skip))?;
        }
        refusal
    }

    /// Acknowledges a message in a free shard, unless it has been claimed since `entry` was read.
    async fn acknowledge(&self, target: &Target, entry: &PendingEntry, read_at: Instant) -> Result<bool> {
        // Half of the time allows for clocks that differ in speed and resolution.
        let elapsed_ms = u64::try_from(read_at.elapsed().as_millis() / 2).unwrap_or(u64::MAX);
        let idle_ms = entry.idle_ms.map(|idle| idle.saturating_add(elapsed_ms));
        let step = SkipStep::Acknowledge(PendingEntry { idle_ms, ..*entry });
        let store = self.data.storage.messages()?;
        let outcome = store.skip(&self.group, target.message.shard_index, target.message.id, step).await;
        Ok(outcome.map_err(failed("acknowledge a message", &self.stream_key(target)))? == SkipOutcome::Done)
    }

    fn stream_key(&self, target: &Target) -> String {
        shard_key(self.group.stream_prefix(), target.message.shard_index)
    }

    fn list_full(&self, target: &Target) -> CoordinatorError {
        let message =
            format!("too many skipped messages in {} wait for their owner", self.stream_key(target));
        CoordinatorError::new(ErrorCode::SkipListFull, message).with_hint("restart that member")
    }
}

fn write_failed(operation: &'static str, key: &str, error: StoreError) -> CoordinatorError {
    let in_doubt = may_have_executed(&error).then_some(InDoubt::Skip);
    failed(operation, key)(error).with_in_doubt(in_doubt)
}
