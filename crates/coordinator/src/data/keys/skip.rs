//! Asks the owners to dead-letter pending messages, and waits for the result.
//!
//! A skip takes no mutex and changes no metadata, so nothing that waits for the message can delay it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::keys::dead_letter_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::{SkipLimit, SkipRequest, SkipResponse, SkippedMessage};
use rsc_protocol::search::MessageRef;
use rsc_protocol::selection::Selection;
use rsc_protocol::{GroupKey, pluralize};
use tokio::time::Instant;

use super::requests::{
    MAX_DURATION, MAX_REQUESTER_CHARS, MAX_WAIT, POLL_INTERVAL, ShardRequests, for_each_shard, list_full,
};
use super::skip_targets::{self, Target, Targets, read_pending};
use crate::admin::validate::check_request;
use crate::data::DataOperations;
use crate::data::scan::{Budget, Scan, newest_id};
use crate::data::selection::{self, ErrorCounts};
use crate::query::key_status;
use crate::stream::dead_letter::Parsed;
use crate::stream::groups::load_group;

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

impl Scope {
    fn of(request: &SkipRequest) -> Result<Self> {
        let selection = request.selection();
        selection::validate(&selection)?;
        if request.discard {
            return Err(CoordinatorError::invalid("discard requires backlog"));
        }
        if request.cancel {
            return Err(CoordinatorError::invalid("cancel requires backlog"));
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
    /// Has the shards' owners dead-letter pending messages, or a key's backlog.
    ///
    /// # Errors
    /// Same as [`Queries::metadata`](crate::Queries::metadata), plus `NOT_FOUND` if the named message is
    /// not pending, and `SKIP_NOT_SUPPORTED` and `SKIP_LIST_FULL`.
    pub async fn skip(self: &Arc<Self>, group: &GroupKey, request: SkipRequest) -> Result<SkipResponse> {
        check_request(&request.requested_by, Some(&request.reason))?;
        if request.backlog {
            return self.skip_backlog(group, request).await;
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
        let operation = async move { skip.run(&scope, request.dry_run).await };
        self.run_request("skip", request.dry_run, operation).await
    }
}

impl Skip {
    async fn run(&self, scope: &Scope, dry_run: bool) -> Result<SkipResponse> {
        // This comes first, because Redis may deny the keys of a mistyped stream.
        let group = load_group(&self.data.catalog, &self.group).await?;
        // The messages are found to be pending after this, so their dead letters come later.
        let newest_dead_letter = newest_id(&self.data.storage, &self.dead_letter_key).await?;
        let targets = self.find_targets(&group, scope).await?;
        let mut response = SkipResponse {
            dry_run,
            dead_letter_key: self.dead_letter_key.clone(),
            remaining: targets.excess,
            warnings: targets.warnings(),
            ..SkipResponse::default()
        };
        let being_read = key_status::shards_being_read(&group);
        let found = targets.found.len();
        let requested =
            if dry_run { targets.found } else { self.request(targets.found, &being_read).await? };
        response.remaining += (found - requested.len()) as u64;

        let mut errors = ErrorCounts::default();
        for Target { mut message, last_error } in requested {
            errors.add(last_error.as_deref());
            message.has_dead_letter = dry_run && !message.is_deleted;
            response.messages.push(message);
        }
        // The requests are stored, so the skip goes on whatever happens to this wait.
        if !dry_run
            && let Err(error) =
                self.await_results(&mut response.messages, &being_read, newest_dead_letter).await
        {
            response.warnings.push(format!("the result of the skip is unknown: {error}"));
        }
        response.warnings.extend(warnings_about(&response.messages, &being_read));
        if let Scope::Selected { selection, .. } = scope {
            if found == 0 {
                response.warnings.extend(self.data.warn_of_unknown_key(&group, selection).await);
            }
            response.errors = errors.most_frequent();
            let listed = response.messages.iter().map(reference_to).collect();
            response.confirm_with = dry_run.then_some(SkipLimit { only: Some(listed), last_ids: None });
        }
        Ok(response)
    }

    /// Finds the messages, and checks only the owners of their shards.
    async fn find_targets(&self, group: &Group, scope: &Scope) -> Result<Targets> {
        let targets = match scope {
            Scope::One { shard, id } => {
                self.data.check_owners(group, &ShardSet::from_iter([*shard])).await?;
                skip_targets::by_id(&self.data, group, *shard, *id).await?
            }
            Scope::Selected { selection, only } => {
                let targets = skip_targets::by_selection(&self.data, group, selection, only.as_ref()).await?;
                // The messages may be with an owner that has to be refused.
                if targets.found.is_empty() {
                    self.data.check_owners(group, &targets.unsupported).await?;
                }
                targets
            }
        };
        Ok(targets)
    }

    /// Stores a request for each target, and returns those for which the lists had room.
    async fn request(&self, mut targets: Vec<Target>, being_read: &ShardSet) -> Result<Vec<Target>> {
        let to_request =
            |target: &Target| KeyRequest::Skip { id: target.message.id, requester: self.requester.clone() };
        let to_requests = |of_shard: &[Target]| {
            let shard = of_shard[0].message.shard_index;
            let requests = of_shard.iter().map(to_request).collect();
            ShardRequests { shard, has_owner: being_read.contains(shard), requests, stored: 0 }
        };
        let by_shard = targets.chunk_by(|one, next| one.message.shard_index == next.message.shard_index);
        let mut shards: Vec<ShardRequests> = by_shard.map(to_requests).collect();
        self.data.store_requests(&self.group, &mut shards, self.deadline).await?;
        if !shards.is_empty() && shards.iter().all(|shard| shard.stored == 0) {
            return Err(list_full(&shards.iter().map(|shard| shard.shard).collect()));
        }
        let mut is_stored =
            shards.iter().flat_map(|shard| (0..shard.requests.len()).map(|index| index < shard.stored));
        targets.retain(|_| is_stored.next() == Some(true));
        Ok(targets)
    }

    /// Waits while the owners acknowledge the messages, and then finds their dead letters.
    async fn await_results(
        &self,
        messages: &mut [SkippedMessage],
        being_read: &ShardSet,
        newest_dead_letter: EntryId,
    ) -> Result<()> {
        let mut pending: BTreeSet<MessageRef> = messages.iter().map(reference_to).collect();
        let mut progress_at = Instant::now();
        while pending.iter().any(|message| being_read.contains(message.shard_index)) {
            tokio::time::sleep(POLL_INTERVAL).await;
            let still_pending = self.still_pending(&pending).await?;
            if still_pending.len() < pending.len() {
                progress_at = Instant::now();
            }
            pending = still_pending;
            if progress_at.elapsed() >= MAX_WAIT || self.data.must_stop(self.deadline) {
                break;
            }
        }
        if pending.len() == messages.len() {
            return Ok(());
        }
        let (dead_letters, is_complete) = self.dead_letters_after(newest_dead_letter, messages).await?;
        for message in messages {
            message.is_acknowledged = !pending.contains(&reference_to(message));
            message.dead_letter_id = dead_letters.get(&reference_to(message)).copied();
            let may_be_unread = !is_complete && message.is_acknowledged && !message.is_deleted;
            message.has_dead_letter = message.dead_letter_id.is_some() || may_be_unread;
        }
        Ok(())
    }

    async fn still_pending(&self, messages: &BTreeSet<MessageRef>) -> Result<BTreeSet<MessageRef>> {
        let shards: BTreeSet<u32> = messages.iter().map(|message| message.shard_index).collect();
        let check = |shard_index: u32| async move {
            let of_shard = messages.iter().filter(|message| message.shard_index == shard_index);
            let ids: Vec<EntryId> = of_shard.map(|message| message.id).collect();
            let entries = read_pending(&self.data, &self.group, shard_index, &ids).await?.entries;
            Ok(entries.into_keys().map(move |id| MessageRef { id, shard_index }))
        };
        let pending = for_each_shard(&self.data, shards.into_iter().collect(), check).await?;
        Ok(pending.into_iter().flatten().collect())
    }

    /// Returns the dead letters after the ID `after` by their originals, and whether those of all `messages`
    /// must be among them.
    async fn dead_letters_after(
        &self,
        after: EntryId,
        messages: &[SkippedMessage],
    ) -> Result<(BTreeMap<MessageRef, EntryId>, bool)> {
        let wanted: BTreeSet<MessageRef> = messages.iter().map(reference_to).collect();
        let first = after.next().unwrap_or(EntryId::MAX);
        let mut scan = Scan::new(&self.data.storage, &self.dead_letter_key, first, EntryId::MAX);
        let mut budget = Budget::lasting(MAX_WAIT);
        let mut found = BTreeMap::new();
        while !scan.is_complete() && !budget.is_spent() && found.len() < wanted.len() {
            for letter in scan.next_page(&mut budget).await? {
                if let Some(Parsed { shard: Some(shard_index), source_id: Some(id), .. }) =
                    Parsed::of(&self.group, &letter)
                    && wanted.contains(&MessageRef { id, shard_index })
                {
                    found.insert(MessageRef { id, shard_index }, letter.id);
                }
            }
        }
        Ok((found, scan.is_complete()))
    }
}

fn reference_to(message: &SkippedMessage) -> MessageRef {
    MessageRef { id: message.id, shard_index: message.shard_index }
}

/// Says which skips wait for an owner, and which came too late.
fn warnings_about(messages: &[SkippedMessage], being_read: &ShardSet) -> Vec<String> {
    let mut warnings = Vec::new();
    let shards = messages.iter().map(|message| message.shard_index);
    let without_owner: ShardSet = shards.filter(|shard| !being_read.contains(*shard)).collect();
    if !without_owner.is_empty() {
        warnings.push(format!("the skip in {} waits for an owner", without_owner.describe()));
    }
    let handled = messages.iter().filter(|message| message.was_handled()).count();
    if handled > 0 {
        let handled = pluralize(handled as u64, "message");
        warnings
            .push(format!("{handled} finished before the skip could take effect, and got no dead letter"));
    }
    warnings
}
