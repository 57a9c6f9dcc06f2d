//! Writes one group under its mutex, at most once even if replies are lost.

use std::time::{Duration, Instant};

use rsc_group_core::{RESTORE_ID_FIELD, RawFields, lifecycle};
use rsc_protocol::{GroupKey, Timestamp, redis_quote};
use rsc_store::{GroupIndex, LockResult, MetadataStore, MutexToken, StoreError};

use super::decision::{Backup, Current, Decision, classify_current, validate_and_decide};
use super::result::{GroupResult, Outcome, unchanged};
use crate::commands::maintenance::{INSTANCE, RedisContext};

const RESTORE: &str = include_str!("restore.lua");
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Limits retries after a lost reply or a concurrent change.
const MAX_ATTEMPTS: u32 = 5;
const VERSION_FIELDS: [&str; 3] = ["revision", "liveRevision", "writeId"];

/// The state that was read when the mutex was acquired.
struct LockedState {
    now: Timestamp,
    kind: String,
    fields: RawFields,
    current: Current,
}

impl LockedState {
    fn is_unchanged_since(&self, before: &LockedState) -> bool {
        let version = |locked: &LockedState| VERSION_FIELDS.map(|field| locked.fields.get(field).cloned());
        let deletion = |locked: &LockedState| match &locked.current {
            Current::Missing(tombstone) => tombstone.clone(),
            _ => None,
        };
        self.kind == before.kind && version(self) == version(before) && deletion(self) == deletion(before)
    }
}

/// A write that was sent but got no reply.
struct InDoubtWrite {
    token: MutexToken,
    before: LockedState,
    error: StoreError,
}

impl InDoubtWrite {
    /// Reports that the outcome could not be determined.
    fn unresolved(&self, group: &GroupKey, reason: &str) -> GroupResult {
        let message = format!(
            "the group may have been restored: the reply was lost ({}) and {reason}. Before \
             retrying, run rsc doctor and check the group's history for a RESTORED entry",
            self.error
        );
        GroupResult::new(group, Outcome::Failed, message)
    }
}

pub(super) async fn restore_group(redis: &RedisContext, force: bool, backup: &Backup<'_>) -> GroupResult {
    let group = &backup.group;
    let restore_id = uuid::Uuid::new_v4().simple().to_string();
    let mut in_doubt: Option<InDoubtWrite> = None;
    let mut token = MutexToken::generate(INSTANCE);
    for attempt in 1..=MAX_ATTEMPTS {
        let takeover = in_doubt.as_ref().map(|lost| &lost.token);
        let locked = match (lock_and_load(redis, backup, &token, takeover).await, &in_doubt) {
            (Ok(Ok(locked)), _) => locked,
            (Ok(Err(holder)), None) => {
                let message = format!(
                    "the group mutex is held by {holder}: retry, or run rsc doctor to check for a stuck mutex"
                );
                return GroupResult::new(group, Outcome::Failed, message);
            }
            (Ok(Err(holder)), Some(lost)) => {
                return lost.unresolved(group, &format!("the group's mutex is held by {holder}"));
            }
            (Err(StoreError::Unavailable(_)), Some(_)) if attempt < MAX_ATTEMPTS => {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            (Err(error), Some(lost)) => return lost.unresolved(group, &error.to_string()),
            (Err(error), None) => return GroupResult::new(group, Outcome::Failed, error.to_string()),
        };
        if let Some(lost) = in_doubt.take() {
            // The earlier write is fenced now, because its token no longer holds the mutex. Its ID
            // shows that it was applied, even after later writes.
            if locked.fields.get(RESTORE_ID_FIELD).is_some_and(|stored| *stored == restore_id.as_bytes()) {
                unlock(redis, group, &token).await;
                return finish_restored(
                    redis,
                    group,
                    "the reply was lost, but the write was applied".to_owned(),
                )
                .await;
            }
            if !locked.is_unchanged_since(&lost.before) {
                unlock(redis, group, &token).await;
                return lost.unresolved(group, "the stored metadata has changed since");
            }
        }
        let decision = validate_and_decide(redis, &backup.loaded, &locked.current, locked.now, force);
        let (observed, reason) = match decision {
            Decision::Restore { observed, reason } => (observed, reason),
            Decision::Reject(reason) => {
                unlock(redis, group, &token).await;
                return GroupResult::new(group, Outcome::Refused, reason);
            }
            Decision::Unchanged => {
                unlock(redis, group, &token).await;
                return finish_unchanged(redis, group).await;
            }
        };
        let restoration = lifecycle::restore(backup.loaded.clone(), locked.now, observed);
        let fields = restored_fields(backup, &restoration.write, &restore_id);
        let history = restoration.write.history.unwrap_or_default();
        match write(redis, backup, &token, &locked, &fields, &history).await {
            Ok(reply) if reply.first().is_some_and(|word| word == "restored") => {
                let result = finish_restored(redis, group, reason).await;
                return with_history_error(redis, result, group, reply.get(1).map_or("", String::as_str));
            }
            // The mutex expired or the key was changed without it. Retry.
            Ok(_) => {}
            Err(error @ (StoreError::Unavailable(_) | StoreError::Unexpected(_))) => {
                in_doubt = Some(InDoubtWrite { token: token.clone(), before: locked, error });
            }
            Err(error) => {
                // Nothing was written.
                unlock(redis, group, &token).await;
                return GroupResult::new(group, Outcome::Failed, error.to_string());
            }
        }
        token = MutexToken::generate(INSTANCE);
    }
    match in_doubt {
        Some(lost) => lost.unresolved(group, "all retries failed"),
        None => GroupResult::new(group, Outcome::Failed, "the metadata kept changing: try again"),
    }
}

/// If unlocking fails, the mutex expires by its TTL.
async fn unlock(redis: &RedisContext, group: &GroupKey, token: &MutexToken) {
    let _best_effort = redis.store.unlock(group, token).await;
}

/// Makes sure that an unchanged group is indexed.
async fn finish_unchanged(redis: &RedisContext, group: &GroupKey) -> GroupResult {
    match redis.store.index_add(group).await {
        Ok(()) => unchanged(group),
        Err(error) => {
            let message = format!(
                "the stored metadata matches the backup, but indexing failed; run rsc repair index: {error}"
            );
            GroupResult::new(group, Outcome::Failed, message)
        }
    }
}

/// Indexes a restored group.
async fn finish_restored(redis: &RedisContext, group: &GroupKey, reason: String) -> GroupResult {
    match redis.store.index_add(group).await {
        Ok(()) => GroupResult::new(group, Outcome::Restored, reason),
        Err(error) => {
            let message = format!("{reason}; indexing failed, run rsc repair index: {error}");
            GroupResult::new(group, Outcome::RestoredNotIndexed, message)
        }
    }
}

/// Downgrades a successful result if the history could not be written.
fn with_history_error(
    redis: &RedisContext,
    result: GroupResult,
    group: &GroupKey,
    error: &str,
) -> GroupResult {
    if error.is_empty() || result.outcome != Outcome::Restored {
        return result;
    }
    let key = redis.keys.history(group);
    let message = format!(
        "{}; the history was not written ({key}: {error}): if the key has the wrong type, RENAME \
         {} <new-key>",
        result.message,
        redis_quote(&key)
    );
    GroupResult::new(group, Outcome::RestoredWithoutHistory, message)
}

/// Acquires the group mutex. The inner error is the holder if the wait times out.
async fn lock_and_load(
    redis: &RedisContext,
    backup: &Backup<'_>,
    token: &MutexToken,
    takeover: Option<&MutexToken>,
) -> Result<Result<LockedState, String>, StoreError> {
    let group = &backup.group;
    let coordination = &redis.config.coordination;
    // A crashed coordinator's mutex lasts for a full TTL.
    let deadline = Instant::now() + coordination.mutex_ttl + coordination.mutex_acquire_timeout;
    loop {
        let locked = match redis.store.lock_and_load(group, token, takeover, None).await? {
            LockResult::Busy { holder } if Instant::now() < deadline => {
                tracing::debug!(%group, holder, "the mutex is busy");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            LockResult::Busy { holder } => return Ok(Err(holder)),
            LockResult::Loaded { now, fields, .. } => {
                let current = classify_current(redis, backup, &fields);
                LockedState { now, kind: "hash".to_owned(), fields, current }
            }
            LockResult::Missing { now, tombstone } => {
                let current = Current::Missing(tombstone.filter(|tombstone| tombstone.belongs_to(group)));
                LockedState { now, kind: "none".to_owned(), fields: RawFields::new(), current }
            }
            LockResult::WrongType { now, found } => LockedState {
                now,
                kind: found.clone(),
                fields: RawFields::new(),
                current: Current::WrongType(found),
            },
            LockResult::Unchanged { .. } | LockResult::Changed { .. } => {
                return Err(StoreError::Unexpected("incremental load without a cached version".to_owned()));
            }
        };
        return Ok(Ok(locked));
    }
}

/// Applies the write that starts the metadata correction to the backed-up fields.
fn restored_fields(backup: &Backup<'_>, write: &rsc_group_core::Write, restore_id: &str) -> RawFields {
    let mut fields = backup.fields.clone();
    write.apply(&mut fields, &backup.loaded.store_version, &uuid::Uuid::new_v4().simple().to_string());
    fields.insert(RESTORE_ID_FIELD.to_owned(), restore_id.as_bytes().to_vec());
    fields
}

/// Runs `restore.lua`.
async fn write(
    redis: &RedisContext,
    backup: &Backup<'_>,
    token: &MutexToken,
    locked: &LockedState,
    fields: &RawFields,
    history: &str,
) -> Result<Vec<String>, StoreError> {
    let group = &backup.group;
    let metadata = redis.keys.metadata(group);
    let mut call = redis::cmd("EVAL");
    call.arg(RESTORE).arg(4).arg(&metadata).arg(redis.keys.mutex(group));
    call.arg(redis.keys.tombstone(group)).arg(redis.keys.history(group));
    call.arg(token.as_str()).arg(&locked.kind);
    for field in VERSION_FIELDS {
        call.arg(locked.fields.get(field).map(Vec::as_slice).unwrap_or_default());
    }
    let entries = &backup.saved.history;
    call.arg(fields.len() * 2).arg(entries.len() * 2).arg(history);
    // Keep the version fields in the first `HSET`.
    let (first, rest): (Vec<_>, Vec<_>) =
        fields.iter().partition(|(name, _)| !name.starts_with(rsc_group_core::LEASE_FIELD_PREFIX));
    for (name, value) in first.into_iter().chain(rest) {
        call.arg(name).arg(value.as_slice());
    }
    for entry in entries {
        call.arg(entry.id.to_string()).arg(&entry.entry);
    }
    for name in locked.fields.keys().filter(|name| !fields.contains_key(*name)) {
        call.arg(name);
    }
    let reply = redis.admin.send_by_key(&metadata, &call).await?;
    reply.into_sequence().unwrap_or_else(|single| vec![single]).into_iter().map(rsc_redis::text).collect()
}
