//! Dead-letters a pending message on an operator's request (protocol: "Skip").
//!
//! The coordinator copies the message and records the skip in the shard's fence. Only the shard's
//! owner knows whether a handler is running, so it acknowledges the message. The coordinator does that
//! only while no client may read the shard.
//!
//! A skip takes no mutex and changes no metadata, so nothing that waits for the message can delay it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_actors::error::{CoordinatorError, InDoubt, Result, may_have_executed};
use rsc_actors::runtime::timeout::report_progress;
use rsc_core::ShardSet;
use rsc_protocol::envelope::{self, dead_letter};
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{KeyState, SkipRequest, SkipResponse};
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{MessageRange, NewMessage, PendingEntry, SkipOutcome, SkipStep, StoreError};

use super::DataOperations;
use super::stream::failed;
use crate::admin::validate::check_reason;
use crate::metrics;
use crate::stream::groups::load_group;
use crate::stream::shell_arguments;

/// How long a request waits for the owner, which looks for skips once per second.
const MAX_WAIT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Leaves room for the last error in the 1,024 characters of `rsc-error`.
const MAX_REQUESTER_CHARS: usize = 200;

/// One request to skip a message.
struct Skip {
    data: Arc<DataOperations>,
    group: GroupKey,
    shard: u32,
    id: EntryId,
    stream_key: String,
    dead_letter_key: String,
}

impl DataOperations {
    /// Copies a pending message to the group's dead-letter stream and has it acknowledged.
    ///
    /// # Errors
    /// Same as [`Queries::metadata`](crate::Queries::metadata), plus `NOT_FOUND` if the message is not
    /// pending, and `SKIP_NOT_SUPPORTED` and `SKIP_LIST_FULL`.
    pub async fn skip(self: &Arc<Self>, group: &GroupKey, request: SkipRequest) -> Result<SkipResponse> {
        check_reason(&request.requested_by, &request.reason, "the message is skipped")?;
        self.storage.messages()?;
        let skip = Skip {
            data: Arc::clone(self),
            group: group.clone(),
            shard: request.shard_index,
            id: request.id,
            stream_key: shard_key(group.stream_prefix(), request.shard_index),
            dead_letter_key: dead_letter_key(group),
        };
        let in_doubt = (!request.dry_run).then_some(InDoubt::Skip(request.id));
        let operation = async move {
            let result = skip.run(&request).await;
            if !request.dry_run {
                metrics::admin_operation("skip", &result);
            }
            result
        };
        self.tasks.run_detached(in_doubt, operation).await
    }
}

impl Skip {
    async fn run(&self, request: &SkipRequest) -> Result<SkipResponse> {
        let group = load_group(&self.data.catalog, &self.group).await?;
        if !group.read_set().contains(self.shard) {
            let message = format!("group {} does not read shard {}", self.group, self.shard);
            return Err(CoordinatorError::new(ErrorCode::NotFound, message));
        }
        let found = self.data.storage.messages()?.pending(&self.group, self.shard, &[self.id]).await;
        let found = found.map_err(failed("read a pending entry", &self.stream_key))?;
        let entry = found.entries.get(&self.id).ok_or_else(|| self.not_pending())?;
        let owner = group.owners().get(&self.shard).map(|owner| (*owner).to_owned());
        let report = found.report.unwrap_or_default();
        if let Some(owner) = &owner
            && !report.is_from(owner, group.instance_id_of(owner))
        {
            return Err(self.unsupported_by(owner));
        }
        let reported = report.keys.iter().find(|row| row.id == self.id);
        let mut response = SkipResponse {
            dry_run: request.dry_run,
            shard_index: self.shard,
            id: self.id,
            is_running: owner.is_some() && reported.is_some_and(|row| row.state == KeyState::Running),
            owner,
            dead_letter_key: None,
            dead_letter_id: None,
            is_acknowledged: false,
        };

        // A repeated request copies the message again only if its dead letter is gone.
        let recorded = found.skips.get(&self.id).copied();
        let is_kept = self.exists(&self.dead_letter_key, recorded.unwrap_or(EntryId::MIN)).await?;
        if request.dry_run {
            let has_message = is_kept || self.exists(&self.stream_key, self.id).await?;
            response.dead_letter_key = has_message.then(|| self.dead_letter_key.clone());
            return Ok(response);
        }
        response.dead_letter_id = if is_kept {
            recorded
        } else {
            let requester: String = request.requested_by.chars().take(MAX_REQUESTER_CHARS).collect();
            let mut error = format!("skipped by {requester}");
            if let Some(last_error) = reported.and_then(|row| row.last_error.as_ref()) {
                error = format!("{error}: {last_error}");
            }
            let attempts = reported.map_or(entry.deliveries, |row| row.attempts);
            let dead_letter = self.copy(attempts, error).await?;
            self.record(dead_letter, recorded).await?
        };
        response.dead_letter_key = response.dead_letter_id.map(|_| self.dead_letter_key.clone());
        let acknowledged = self.wait_until_acknowledged().await;
        response.is_acknowledged =
            acknowledged.map_err(|error| error.with_in_doubt(InDoubt::Skip(self.id)))?;
        Ok(response)
    }

    /// Returns whether the stream at `key` has the entry `id`. Fails if the key has another type.
    async fn exists(&self, key: &str, id: EntryId) -> Result<bool> {
        let page = self.data.storage.messages()?.preview_stream(key, &MessageRange::only(id)).await;
        let page = page.map_err(failed("read a message", key))?;
        report_progress();
        match page.key_type.as_deref() {
            None | Some("stream") => Ok(!page.messages.is_empty()),
            Some(found) => Err(CoordinatorError::not_a_stream(key, found)),
        }
    }

    /// Stores the dead letter and returns its ID, or `None` if the message was trimmed or deleted.
    async fn copy(&self, attempts: u64, error: String) -> Result<Option<EntryId>> {
        let store = self.data.storage.messages()?;
        let _only_copy = self.data.skip_copy.lock().await;
        let page = store.read_stream(&self.stream_key, &MessageRange::only(self.id)).await;
        let mut page = page.map_err(failed("read a message", &self.stream_key))?;
        report_progress();
        let Some(message) = page.messages.pop() else { return Ok(None) };
        let header = [
            (dead_letter::STREAM, self.stream_key.clone()),
            (dead_letter::ID, self.id.to_string()),
            (dead_letter::DELIVERIES, attempts.to_string()),
            (dead_letter::GROUP, self.group.consumer_group().to_owned()),
            (dead_letter::ERROR, error),
        ];
        let mut fields: NewMessage = header.map(|(name, value)| (name.into(), value.into())).into();
        let (mut reserved, own): (NewMessage, NewMessage) =
            message.fields.into_iter().partition(|(name, _)| envelope::is_reserved(name));
        reserved.retain(|(name, _)| {
            name != envelope::ONLY_GROUP.as_bytes() && name != envelope::EPOCH.as_bytes()
        });
        fields.extend(reserved.into_iter().chain(own));
        let added = store.add_dead_letter(&self.dead_letter_key, fields).await;
        report_progress();
        added
            .map(Some)
            .map_err(|error| self.write_failed("store a dead letter", &self.dead_letter_key, error))
    }

    /// Records the skip and returns `dead_letter`. Deletes that dead letter if the skip is refused.
    async fn record(
        &self,
        dead_letter: Option<EntryId>,
        replaces: Option<EntryId>,
    ) -> Result<Option<EntryId>> {
        let store = self.data.storage.messages()?;
        let step = SkipStep::Record { dead_letter: dead_letter.unwrap_or(EntryId::MIN), replaces };
        let error = match store.skip(&self.group, self.shard, self.id, step).await {
            Ok(SkipOutcome::Done) => return Ok(dead_letter),
            Ok(SkipOutcome::NotPending) => self.not_pending(),
            Ok(SkipOutcome::Changed) => {
                let message = format!("another request has just skipped message {}", self.id);
                CoordinatorError::new(ErrorCode::StateVersionConflict, message)
            }
            Ok(SkipOutcome::Full) => {
                let message =
                    format!("too many skipped messages in {} wait for their owner", self.stream_key);
                CoordinatorError::new(ErrorCode::SkipListFull, message).with_hint("restart that member")
            }
            Err(error) if may_have_executed(&error) => {
                return Err(self.write_failed("record a skip", &self.stream_key, error));
            }
            Err(error) => failed("record a skip", &self.stream_key)(error),
        };
        if let Some(id) = dead_letter {
            let deleted = store.delete_messages(&self.dead_letter_key, &[id]).await;
            let failed = failed("delete a surplus dead letter", &self.dead_letter_key);
            deleted.map_err(|error| failed(error).with_in_doubt(InDoubt::Skip(self.id)))?;
        }
        Err(error)
    }

    /// Waits for the owner's acknowledgement, or acknowledges the message if the shard is free.
    async fn wait_until_acknowledged(&self) -> Result<bool> {
        let store = self.data.storage.messages()?;
        let shards = ShardSet::from_iter([self.shard]);
        let deadline = Instant::now() + MAX_WAIT;
        loop {
            // The entry is read before the metadata. An owner that the metadata does not show yet
            // must therefore claim it afterwards, which makes the acknowledgement fail.
            let found = store.pending(&self.group, self.shard, &[self.id]).await;
            let found = found.map_err(failed("read a pending entry", &self.stream_key))?;
            let read_at = Instant::now();
            let Some(entry) = found.entries.get(&self.id) else { return Ok(true) };
            if load_group(&self.data.catalog, &self.group).await?.are_free(&shards) {
                // Half of the time allows for clocks that differ in speed and resolution.
                let elapsed_ms = u64::try_from(read_at.elapsed().as_millis() / 2).unwrap_or(u64::MAX);
                let idle_ms = entry.idle_ms.map(|idle| idle.saturating_add(elapsed_ms));
                let step = SkipStep::Acknowledge(PendingEntry { idle_ms, ..*entry });
                let outcome = store.skip(&self.group, self.shard, self.id, step).await;
                if outcome.map_err(failed("acknowledge a message", &self.stream_key))? == SkipOutcome::Done {
                    return Ok(true);
                }
            }
            if Instant::now() >= deadline || self.data.runtime.shutdown.is_terminating() {
                return Ok(false);
            }
            report_progress();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn write_failed(&self, operation: &'static str, key: &str, error: StoreError) -> CoordinatorError {
        let in_doubt = may_have_executed(&error).then_some(InDoubt::Skip(self.id));
        failed(operation, key)(error).with_in_doubt(in_doubt)
    }

    fn not_pending(&self) -> CoordinatorError {
        let message = format!(
            "message {} in {} is not pending: it was already acknowledged or skipped, or has not been delivered",
            self.id, self.stream_key
        );
        CoordinatorError::new(ErrorCode::NotFound, message)
            .with_hint(format!("see rsc pending {}", shell_arguments(&self.group)))
    }

    fn unsupported_by(&self, owner: &str) -> CoordinatorError {
        let message = format!(
            "member {owner:?} does not report on shard {}, so it may be handling the message",
            self.shard
        );
        CoordinatorError::new(ErrorCode::SkipNotSupported, message).with_hint(format!(
            "unless it has just started, run rsc pause {} --shard {}, skip again and resume",
            shell_arguments(&self.group),
            self.shard
        ))
    }
}
