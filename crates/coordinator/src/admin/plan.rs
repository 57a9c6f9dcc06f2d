//! Makes and checks the plans of operations on a whole stream (protocol: "Confirming a plan").
//!
//! An operation declares its [`Coverage`]. It returns [`Coverage::plan`] from its dry run, and calls
//! [`Coverage::check`] under the stream mutex. Any admin change to the stream in between outdates the
//! plan, and so does its age. The rule for one group is [`plan_covering`].

use std::collections::BTreeMap;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_group_core::{CommandError, Group, check_plan, plan_covering};
use rsc_protocol::GroupKey;
use rsc_protocol::envelope::dead_letter::SKIPPED_BY;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::keys::dead_letter_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::plan::{ChangedBy, GroupMark, PlanLimit, fingerprint};
use rsc_store::{MessageRange, MessageStore, StoreError, StreamMessage, report_progress};
use serde_json::Value;

use crate::stream::dead_letter::Parsed;

const DEAD_LETTERS_PER_PAGE: usize = 500;
/// The number of shards whose requests are read at a time, if Redis is nearby.
const CONCURRENT_READS: usize = 16;

/// The state that an operation's plan covers: the stream's retention, and its groups.
pub(crate) struct Coverage<'a> {
    pub(crate) prefix: &'a str,
    /// All readable groups of the stream. A dry run must read them before what it shows.
    pub(crate) groups: Vec<&'a Group>,
    /// The name of the operation, with anything else that must be the same at the confirmation.
    pub(crate) operation: Value,
    /// Whether the operation removes messages. Its plan then also covers skips, redrives and purges.
    pub(crate) removes_messages: bool,
}

impl Coverage<'_> {
    /// Returns the plan for the `confirmWith` of a dry run. It expires, and has no bounds yet.
    ///
    /// Call it before counting messages, so that a change during the count outdates the plan.
    pub(crate) async fn plan(&self, storage: &Storage) -> Result<PlanLimit> {
        let mut limit = self.plan_without_marks(storage).await?;
        if self.removes_messages {
            limit.state.marks = read_marks(storage, &self.groups).await?;
        }
        Ok(limit.with_expiry(true))
    }

    /// Fails with `PLAN_OUTDATED` if the `confirmed` plan has expired, or what it covers has changed.
    ///
    /// An operation that sets bounds on messages or members also calls [`rsc_group_core::check_bounds`].
    pub(crate) async fn check(&self, storage: &Storage, confirmed: Option<&PlanLimit>) -> Result<()> {
        let Some(confirmed) = confirmed else { return Ok(()) };
        let current = self.plan_without_marks(storage).await?;
        check_plan(Some(confirmed), &current, format!("stream {}", self.prefix))?;
        if self.removes_messages {
            check_marks(storage, &self.groups, confirmed).await?;
        }
        Ok(())
    }

    async fn plan_without_marks(&self, storage: &Storage) -> Result<PlanLimit> {
        let now = storage.redis_time(self.prefix).await?;
        let settings = storage.store.stream_settings(self.prefix).await;
        let settings = settings.map_err(|error| failed(&error, self.prefix))?;
        let retention = settings.unwrap_or_default().retention();
        Ok(plan_covering(&self.groups, &(&self.operation, retention), now))
    }
}

/// Reads the mark of each of `groups`. A stream in the memory store has none.
pub(crate) async fn read_marks(storage: &Storage, groups: &[&Group]) -> Result<BTreeMap<String, GroupMark>> {
    let mut marks = BTreeMap::new();
    let Some(messages) = storage.store.message_store() else { return Ok(marks) };
    for group in groups {
        let mark = read_mark(messages, group).await;
        let mark = mark.map_err(|error| failed(&error, group.key.stream_prefix()))?;
        marks.insert(group.key.consumer_group().to_owned(), mark);
    }
    Ok(marks)
}

/// Fails with `PLAN_OUTDATED` if one of `groups` has had a skip, redrive or purge since its mark.
///
/// A group without a mark passes, because it is not the plan's, which the fingerprint shows.
pub(crate) async fn check_marks(storage: &Storage, groups: &[&Group], confirmed: &PlanLimit) -> Result<()> {
    let Some(messages) = storage.store.message_store() else { return Ok(()) };
    for group in groups {
        let Some(mark) = confirmed.state.marks.get(group.key.consumer_group()) else { continue };
        let change = match mark.changed_by {
            Some(ChangedBy::Operator) => Ok(Some("has had a skip, redrive or purge")),
            Some(ChangedBy::Applications) => Ok(None),
            None => change_since(messages, group, mark).await,
        };
        if let Some(change) = change.map_err(|error| failed(&error, group.key.stream_prefix()))? {
            return Err(CommandError::PlanOutdated { subject: format!("group {}", group.key), change }.into());
        }
    }
    Ok(())
}

async fn read_mark(messages: &dyn MessageStore, group: &Group) -> Result<GroupMark, StoreError> {
    let key = dead_letter_key(&group.key);
    // The length comes first, so that a dead letter that arrives in between cannot make it too high.
    let (_, length) = messages.time_and_length(&key).await?;
    let newest = MessageRange { lowest: EntryId::MIN, highest: EntryId::MAX, newest_first: true, limit: 1 };
    let page = messages.preview_stream(&key, &newest).await?;
    let last_id = page.messages.first().map_or(EntryId::MIN, |letter| letter.id);
    let open_skips = fingerprint_open_skips(messages, group).await?;
    Ok(GroupMark { last_id, length, open_skips, changed_by: None })
}

/// Describes the admin change that `group` has had since `mark`, if any.
///
/// The dead letters of failing handlers are traffic, and do not count.
async fn change_since(
    messages: &dyn MessageStore,
    group: &Group,
    mark: &GroupMark,
) -> Result<Option<&'static str>, StoreError> {
    const SKIPPED: &str = "has had a skip";
    // A skip stays open until its dead letter is stored, so one of these two reads finds it.
    if fingerprint_open_skips(messages, group).await? != mark.open_skips {
        return Ok(Some(SKIPPED));
    }
    let key = dead_letter_key(&group.key);
    let mut added = 0;
    let mut next = mark.last_id.next();
    while let Some(lowest) = next {
        let range =
            MessageRange { lowest, highest: EntryId::MAX, newest_first: false, limit: DEAD_LETTERS_PER_PAGE };
        let page = messages.preview_stream(&key, &range).await?;
        report_progress();
        if page.messages.iter().any(|letter| was_skipped(&group.key, letter)) {
            return Ok(Some(SKIPPED));
        }
        added += page.messages.len() as u64;
        next = page.messages.last().filter(|_| page.more).and_then(|last| last.id.next());
    }
    // The length comes last, so that a dead letter that arrives in between cannot look like a removal.
    let (_, length) = messages.time_and_length(&key).await?;
    let has_lost_entries = length.saturating_sub(added) < mark.length;
    Ok(has_lost_entries.then_some("has had a redrive or purge"))
}

fn was_skipped(group: &GroupKey, letter: &StreamMessage) -> bool {
    let error = Parsed::of(group, letter).and_then(|parsed| parsed.error);
    error.is_some_and(|error| error.starts_with(SKIPPED_BY))
}

/// Hashes the skips that wait in the group's shards. Retries are left out, because they lose nothing.
async fn fingerprint_open_skips(messages: &dyn MessageStore, group: &Group) -> Result<String, StoreError> {
    let key = &group.key;
    let shards: Vec<u32> = group.read_set().iter().collect();
    let read_shard = move |shard: u32| async move {
        let requests = messages.open_requests(key, shard).await?;
        report_progress();
        Ok::<_, StoreError>((shard, requests))
    };
    let reads = stream::iter(shards).map(read_shard).buffered(messages.concurrency(CONCURRENT_READS));
    let by_shard: Vec<(u32, Vec<KeyRequest>)> = reads.try_collect().await?;
    let mut skips = Vec::new();
    for (shard, requests) in by_shard {
        let of_shard = requests.iter().filter(|request| !matches!(request, KeyRequest::Retry { .. }));
        skips.extend(of_shard.map(|request| (shard, request.to_string())));
    }
    Ok(fingerprint(&skips))
}

fn failed(error: &StoreError, prefix: &str) -> CoordinatorError {
    CoordinatorError::store_logged(error, "read what a plan covers", prefix)
}
