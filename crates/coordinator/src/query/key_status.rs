//! Answers how one key is doing.
//!
//! A key that a consumer takes from a field can be in any shard, so every shard is asked. Each returns
//! only one page of its key list, so the time does not depend on the number of blocked keys.
//!
//! A key without a row is `OK` only if each of its shards has a complete list from its owner and is not
//! behind. `OK` means only that nothing is stuck, not that the key exists or that its messages succeed.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::try_join;
use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::storage::{Storage, retained};
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::Timestamp;
use rsc_protocol::hash::{key_hash, shard_of};
use rsc_protocol::key_list::{Coverage, ListedKey};
use rsc_protocol::key_operations::{KeyInShard, KeyStatus};
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::{KeyState, ShardReport};
use rsc_protocol::retained::RetainedKeys;
use rsc_store::{KeyView, MessageStore, StoreError};

/// Number of shards read concurrently.
const MAX_IN_FLIGHT: usize = 64;

/// The key's status in one shard.
struct ShardStatus {
    shard: u32,
    /// The key's unfinished messages.
    row: Option<ListedKey>,
    /// Why the key may wait in this shard although it is not listed.
    doubt: Option<String>,
    /// The oldest late message that could be the key's.
    late: Option<EntryId>,
    has_unread: bool,
    is_skipping_backlog: bool,
}

/// The facts that the shards of a group's read set have on one key.
#[derive(Debug)]
pub struct KeyViews(pub BTreeMap<u32, (KeyView, Arc<RetainedKeys>)>);

impl KeyViews {
    /// Reads the whole read set, or `only` those of its shards.
    pub(crate) async fn read(
        storage: &Storage,
        messages: &dyn MessageStore,
        group: &Group,
        only: Option<&ShardSet>,
        key: &FieldText,
    ) -> Result<Self, StoreError> {
        let read_shard = |shard: u32| async move {
            let view = messages.key_view(&group.key, shard, key.as_ref());
            Ok((shard, try_join(view, retained::poll(storage, &group.key, shard)).await?))
        };
        let is_wanted = |shard: &u32| only.is_none_or(|only| only.contains(*shard));
        let shards: Vec<u32> = group.read_set().iter().filter(is_wanted).collect();
        stream::iter(shards).map(read_shard).buffered(MAX_IN_FLIGHT).try_collect().await.map(KeyViews)
    }

    /// Returns whether the owners report that every key is in the shard that its hash selects.
    pub(crate) fn are_keys_routed(&self) -> bool {
        let mut reports = self.0.values().filter_map(|(view, _)| view.report.as_ref()).peekable();
        reports.peek().is_some() && reports.all(|report| report.are_keys_routed)
    }

    /// Returns the shards that can have messages of the key.
    pub(crate) fn shards_of_key(&self, group: &Group, key: &FieldText) -> ShardSet {
        // During a correction, Redis may have lost a resize.
        let has_several_layouts = group.ordering.is_waiting()
            || group.active_migration().is_some()
            || group.metadata_correction.is_some();
        // A stream without shards routes no key, but a seek can replay its removed ones.
        let routed = shard_of(key.as_ref(), group.shard_count);
        if !self.are_keys_routed() || has_several_layouts || routed.is_none() {
            return self.0.keys().copied().collect();
        }
        let may_have_key = |shard: u32, view: &KeyView| {
            routed == Some(shard) || !view.rows.is_empty() || !view.backlog_requests.is_empty()
        };
        self.0
            .iter()
            .filter(|(shard, (view, _))| may_have_key(**shard, view))
            .map(|(shard, _)| *shard)
            .collect()
    }

    /// Combines the views into the key's status. Performs no I/O.
    #[must_use]
    pub fn status(&self, group: &Group, key: &FieldText) -> KeyStatus {
        let owners = group.owners();
        let hash = key_hash(key.as_ref());
        let status_in = |shard: u32| {
            let (view, retained) = self.0.get(&shard)?;
            Some(
                ShardStatus::new(group, shard, owners.get(&shard).copied(), view, key)
                    .with_retained(retained, hash),
            )
        };
        let shards: Vec<ShardStatus> = self.shards_of_key(group, key).iter().filter_map(status_in).collect();
        combine(group, key, &shards)
    }
}

/// Reads the status of `key`.
pub(crate) async fn read(
    storage: &Storage,
    messages: &dyn MessageStore,
    group: &Group,
    key: &FieldText,
) -> Result<KeyStatus, StoreError> {
    Ok(KeyViews::read(storage, messages, group, None, key).await?.status(group, key))
}

/// Returns whether `owner` has to give up the shard, and so starts no more messages in it.
fn is_draining(group: &Group, owner: &str, shard: u32) -> bool {
    !group.targets.get(owner).is_some_and(|target| target.contains(shard))
}

/// Returns the shards that have an owner which is not draining them. In the others, a request has to wait.
pub(crate) fn shards_being_read(group: &Group) -> ShardSet {
    let owners = group.owners().into_iter();
    owners.filter(|(shard, owner)| !is_draining(group, owner, *shard)).map(|(shard, _)| shard).collect()
}

impl ShardStatus {
    fn new(group: &Group, shard: u32, owner: Option<&str>, view: &KeyView, key: &FieldText) -> Self {
        let is_from_owner = |report: &&ShardReport| {
            owner.is_some_and(|owner| report.is_from(owner, group.instance_id_of(owner)))
        };
        let report = view.report.as_ref().filter(is_from_owner);
        let doubt = match report.and_then(|report| report.key_list) {
            None if owner.is_none() => Some("has no owner"),
            _ if owner.is_some_and(|owner| is_draining(group, owner, shard)) => {
                Some("is being drained by its owner")
            }
            None => Some("has an owner that does not list its keys"),
            Some(Coverage::Partial) => Some("has an owner that has not listed all of its keys yet"),
            Some(Coverage::ShardBlocked) => Some("waits for other messages, and this key may wait with it"),
            Some(Coverage::Complete) if view.is_cut_short => Some("has more blocked keys than it can list"),
            Some(Coverage::Complete) => None,
        };
        let rows = view.rows.iter().filter_map(|row| match report {
            Some(_) => row_of_owner(row, view),
            None => row_of_former_owner(row, view),
        });
        let unlisted_id = report.and_then(|report| match &report.tenants {
            Some(tenants) => tenants.unlisted_id_for(key.as_ref()),
            None => report.unlisted_id,
        });
        let late_unlisted = unlisted_id.filter(|id| id.milliseconds <= view.late_until_ms);
        ShardStatus {
            shard,
            row: rows.min_by_key(|row| row.id),
            doubt: doubt.map(|doubt| format!("shard {shard} {doubt}")),
            late: late_unlisted.or(view.late_unread),
            has_unread: view.late_unread.is_some() || report.is_some_and(|report| report.has_unread),
            is_skipping_backlog: !view.backlog_requests.is_empty(),
        }
    }

    /// Adds the key's job in a former owner. The records know better than any list.
    fn with_retained(mut self, retained: &RetainedKeys, hash: u32) -> Self {
        let job = retained.running().map(|(_, key)| key).find(|key| key.key_hash == hash);
        let Some((id, running)) = job.and_then(|job| Some((*job.ids.first()?, job.ids.len() as u64))) else {
            return self;
        };
        let waiting = self.row.as_ref().map_or(running, |row| row.waiting.max(running));
        let row = self.row.take().filter(|row| row.id == id).unwrap_or_else(|| untried(id, waiting));
        let attempts = row.attempts.max(1);
        self.row = Some(ListedKey { state: KeyState::Running, attempts, waiting, due_at: None, ..row });
        self
    }
}

/// Returns what is still true of a row that the shard's owner has stored.
fn row_of_owner(row: &ListedKey, view: &KeyView) -> Option<ListedKey> {
    if view.pending.contains(&row.id) {
        return Some(row.clone());
    }
    // The key has moved on since the page was stored, as a busy key usually has. Its queue is still there.
    let has_more = row.waiting > 1 && view.newest_pending > Some(row.id);
    has_more.then(|| untried(row.id, row.waiting - 1))
}

/// Returns what is still true of a row whose author has left: nothing is running or scheduled.
fn row_of_former_owner(row: &ListedKey, view: &KeyView) -> Option<ListedKey> {
    let state = if row.state.is_in_handler() { KeyState::Delayed } else { row.state };
    view.pending.contains(&row.id).then(|| ListedKey { state, due_at: None, ..row.clone() })
}

/// Returns a row for messages of which only the place and the number are known.
fn untried(id: EntryId, waiting: u64) -> ListedKey {
    ListedKey {
        hash: None,
        key: None,
        id,
        state: KeyState::Busy,
        attempts: 0,
        waiting,
        error: None,
        failing_ms: None,
        due_at: None,
    }
}

fn combine(group: &Group, key: &FieldText, shards: &[ShardStatus]) -> KeyStatus {
    let group_wait = group.ordering.group_wait_cause().map(|_| "the group waits for a resize".to_owned());
    let doubt = shards.iter().find_map(|status| status.doubt.clone()).or(group_wait);
    let mut rows: Vec<(&ShardStatus, &ListedKey)> =
        shards.iter().filter_map(|status| Some((status, status.row.as_ref()?))).collect();
    rows.sort_by_key(|(_, row)| row.id);
    let owners = group.owners();
    let describe = |(status, row): &(&ShardStatus, &ListedKey)| KeyInShard {
        shard_index: status.shard,
        id: row.id,
        state: row.state,
        waiting: row.waiting,
        owner: owners.get(&status.shard).map(|owner| (*owner).to_owned()),
    };
    // A key without a row could have unread messages in any shard.
    let may_have_unread =
        |status: &ShardStatus| status.has_unread && (rows.is_empty() || status.row.is_some());
    let status = KeyStatus {
        key: key.clone(),
        state: KeyState::Ok,
        reason: None,
        behind_since: None,
        waiting: Some(rows.iter().map(|(_, row)| row.waiting).fold(0, u64::saturating_add)),
        is_lower_bound: doubt.is_some() || shards.iter().any(may_have_unread),
        oldest_published_at: rows.first().map(|(_, row)| timestamp(row.id.milliseconds)),
        attempts: None,
        last_error: None,
        next_attempt_at: None,
        is_skipping_backlog: shards.iter().any(|status| status.is_skipping_backlog),
        shards: rows.iter().map(describe).collect(),
    };
    match rows.iter().find(|(_, row)| row.state != KeyState::Held).or(rows.first()) {
        Some((_, row)) => KeyStatus {
            state: row.state,
            attempts: Some(row.attempts),
            last_error: row.error.clone(),
            next_attempt_at: row.due_at.map(timestamp),
            ..status
        },
        None if doubt.is_some() => {
            KeyStatus { state: KeyState::Unknown, reason: doubt, waiting: None, ..status }
        }
        None => with_late_messages(status, shards),
    }
}

/// Makes a key without rows `BEHIND` if one of its shards does not keep up.
fn with_late_messages(status: KeyStatus, shards: &[ShardStatus]) -> KeyStatus {
    let oldest = shards.iter().filter_map(|status| Some((status.late?, status.shard))).min();
    let Some((id, shard)) = oldest else { return status };
    let since = timestamp(id.milliseconds);
    KeyStatus {
        state: KeyState::Behind,
        reason: Some(format!(
            "shard {shard} is behind, so messages that were published since {since} may be waiting"
        )),
        behind_since: Some(since),
        waiting: None,
        is_lower_bound: true,
        ..status
    }
}

fn timestamp(milliseconds: u64) -> Timestamp {
    Timestamp::from_millis(i64::try_from(milliseconds).unwrap_or(i64::MAX))
}
