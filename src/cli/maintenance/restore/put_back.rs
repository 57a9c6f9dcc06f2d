//! Putting one record back: under the group's mutex, once, and never a second time on the strength of a guess.

use std::time::{Duration, Instant};

use rsc_core::{RawFields, lifecycle, record};
use rsc_protocol::{GroupKey, Timestamp, shell_quote};
use rsc_store::{GroupStore, LockResult, MutexToken, StoreError};

use super::verdict::{Current, Decision, decide};
use super::{
    Backup, GroupResult, Outcome, RestoreArguments, classify_current, parse_reply, sound, unchanged,
};
use crate::cli::maintenance::{INSTANCE, RedisContext};

const RESTORE: &str = include_str!("../scripts/restore.lua");
/// Between two attempts to take a mutex, and to reach a Redis that has not answered.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How often a restore is tried whose answer was lost, or under which the record moved.
const MAX_ATTEMPTS: u32 = 5;
/// The field of the hash that tells a restore from every other: drawn for each, it is written with the record and stays as long
/// as it does, because coordinators leave fields alone that they do not know. So a restore whose answer was lost is found again
/// when coordinators have long built upon it.
const RESTORE_ID: &str = "restoreId";
/// What tells two states of a record apart.
const VERSION_FIELDS: [&str; 3] = ["revision", "liveRevision", "writeId"];

/// What the mutex protects: what is stored, and how the script recognises it.
struct LockedState {
    now: Timestamp,
    kind: String,
    fields: RawFields,
    current: Current,
}

impl LockedState {
    /// Whether nobody has written since.
    fn is_unchanged_since(&self, before: &LockedState) -> bool {
        let stamp = |locked: &LockedState| VERSION_FIELDS.map(|field| locked.fields.get(field).cloned());
        let deletion = |locked: &LockedState| match &locked.current {
            Current::Missing(tombstone) => tombstone.clone(),
            _ => None,
        };
        self.kind == before.kind && stamp(self) == stamp(before) && deletion(self) == deletion(before)
    }
}

/// A restore that was sent and not answered.
struct InDoubtWrite {
    token: MutexToken,
    /// What it would have been put over.
    before: LockedState,
    error: StoreError,
}

impl InDoubtWrite {
    /// What is said when nobody can tell whether it was done.
    fn unresolved(&self, group: &GroupKey, reason: &str) -> GroupResult {
        let message = format!(
            "its answer was lost ({}), and {reason}: it may have been restored. Look at metadataVersion and history of the group \
             (a RESTORED entry) and at rsc doctor before you restore it again",
            self.error
        );
        GroupResult::new(group, Outcome::Failed, message)
    }
}

pub(super) async fn restore_group(
    redis: &RedisContext,
    arguments: &RestoreArguments,
    backup: &Backup<'_>,
) -> GroupResult {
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
                    "the group's mutex is held by {holder}: try again, or look for a mutex without TTL with rsc doctor"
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
            // From here on it can no longer come late: its token does not hold the mutex.
            if locked.fields.get(RESTORE_ID).is_some_and(|stored| *stored == restore_id.as_bytes()) {
                unlock(redis, group, &token).await;
                return finish_restored(redis, group, "its answer was lost, and it stands".to_owned()).await;
            }
            if !locked.is_unchanged_since(&lost.before) {
                unlock(redis, group, &token).await;
                return lost.unresolved(group, "what is stored now is neither it nor what was there before");
            }
        }
        if let Some(reason) = sound::rejection_reason(redis, arguments, &backup.loaded.group, locked.now) {
            unlock(redis, group, &token).await;
            return GroupResult::new(group, Outcome::Refused, reason);
        }
        let (observed, reason) = match decide(&backup.loaded, &locked.current, arguments.force) {
            Decision::Restore { observed, reason } => (observed, reason),
            decision => {
                unlock(redis, group, &token).await;
                return match decision {
                    Decision::Reject(reason) => GroupResult::new(group, Outcome::Refused, reason),
                    _ => finish_unchanged(redis, group).await,
                };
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
            // Somebody without the mutex has changed it, or the mutex ran out: look again.
            Ok(_) => {}
            Err(error @ (StoreError::Unavailable(_) | StoreError::Unexpected(_))) => {
                in_doubt = Some(InDoubtWrite { token: token.clone(), before: locked, error });
            }
            Err(error) => {
                // Certainly nothing was written.
                unlock(redis, group, &token).await;
                return GroupResult::new(group, Outcome::Failed, error.to_string());
            }
        }
        token = MutexToken::generate(INSTANCE);
    }
    match in_doubt {
        Some(lost) => lost.unresolved(group, "so were those of all attempts to look again"),
        None => GroupResult::new(group, Outcome::Failed, "the record moved again and again: try again"),
    }
}

/// A mutex that cannot be given back expires by itself.
async fn unlock(redis: &RedisContext, group: &GroupKey, token: &MutexToken) {
    let _best_effort = redis.store.unlock(group, token).await;
}

/// The end of a restore that had nothing to do: the index names the group at least.
async fn finish_unchanged(redis: &RedisContext, group: &GroupKey) -> GroupResult {
    match redis.store.index_add(group).await {
        Ok(()) => unchanged(group),
        Err(error) => {
            let message = format!(
                "what is stored is what the file has; but the index could not be written, run rsc repair index: {error}"
            );
            GroupResult::new(group, Outcome::Failed, message)
        }
    }
}

/// The end of a successful restore: the index names the group again.
async fn finish_restored(redis: &RedisContext, group: &GroupKey, reason: String) -> GroupResult {
    match redis.store.index_add(group).await {
        Ok(()) => GroupResult::new(group, Outcome::Restored, reason),
        Err(error) => {
            let message = format!("{reason}; but the index does not name it, run rsc repair index: {error}");
            GroupResult::new(group, Outcome::RestoredNotIndexed, message)
        }
    }
}

/// A restore that could not write the history is told as that.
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
        "{}; but its history was not written ({key}: {error}): if the key holds something else, move it away (RENAME {} …)",
        result.message,
        shell_quote(&key)
    );
    GroupResult::new(group, Outcome::RestoredWithoutHistory, message)
}

/// Takes the group's mutex; `Err` with its holder when it is not to be had.
async fn lock_and_load(
    redis: &RedisContext,
    backup: &Backup<'_>,
    token: &MutexToken,
    takeover: Option<&MutexToken>,
) -> Result<Result<LockedState, String>, StoreError> {
    let group = &backup.group;
    let coordination = &redis.config.coordination;
    // A coordinator that was killed in its section leaves the mutex for its TTL.
    let deadline = Instant::now() + coordination.mutex_ttl + coordination.mutex_acquire_timeout;
    loop {
        let (now, kind, fields, current) =
            match redis.store.lock_and_load(group, token, takeover, None).await? {
                LockResult::Busy { holder } if Instant::now() < deadline => {
                    tracing::debug!(%group, holder, "the mutex is busy");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                LockResult::Busy { holder } => return Ok(Err(holder)),
                LockResult::Loaded { now, fields, .. } => {
                    let current = classify_current(redis, backup, &fields);
                    (now, "hash".to_owned(), fields, current)
                }
                LockResult::Missing { now, tombstone } => {
                    let current = Current::Missing(tombstone.filter(|tombstone| tombstone.belongs_to(group)));
                    (now, "none".to_owned(), RawFields::new(), current)
                }
                LockResult::WrongType { now, found } => {
                    (now, found.clone(), RawFields::new(), Current::WrongType(found))
                }
                LockResult::Unchanged { .. } | LockResult::Changed { .. } => {
                    return Err(StoreError::Unexpected(
                        "a record was left out that nobody remembers".to_owned(),
                    ));
                }
            };
        return Ok(Ok(LockedState { now, kind, fields, current }));
    }
}

/// Every field that the hash is to have: what the backup has, and on top of it the write that begins the correction round.
fn restored_fields(backup: &Backup<'_>, write: &rsc_core::Write, restore_id: &str) -> RawFields {
    let mut fields = backup.fields.clone();
    write.apply(&mut fields, &backup.loaded.store_version, &uuid::Uuid::new_v4().simple().to_string());
    fields.insert(RESTORE_ID.to_owned(), restore_id.as_bytes().to_vec());
    fields
}

/// Runs the script; the words of its answer.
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
    // The stamp is part of the first of several calls.
    let (first, rest): (Vec<_>, Vec<_>) =
        fields.iter().partition(|(name, _)| !name.starts_with(record::LEASE_FIELD_PREFIX));
    for (name, value) in first.into_iter().chain(rest) {
        call.arg(name).arg(value.as_slice());
    }
    for entry in entries {
        call.arg(entry.id.to_string()).arg(&entry.entry);
    }
    for name in locked.fields.keys().filter(|name| !fields.contains_key(*name)) {
        call.arg(name);
    }
    parse_reply(redis.admin.send_by_key(&metadata, &call).await?)
}
