//! Reserves a new group's metadata key, then activates the group or rolls the reservation back.

use rsc_actors::MAX_UNKNOWN_OUTCOME_RETRIES;
use rsc_actors::error::{Absence, CoordinatorError, Corruption, InDoubt, Result};
use rsc_actors::runtime::backoff::MutexBackoff;
use rsc_actors::runtime::time::millis;
use rsc_actors::storage::catalog::Catalog;
use rsc_actors::storage::{Storage, index};
use rsc_group_core::{Group, KeyOrder, LoadError, Loaded, Migration, StoreVersion, Tombstone, lifecycle};
use rsc_protocol::controls::Controls;
use rsc_protocol::{ErrorCode, GroupKey, Timestamp};
use rsc_store::{MutexToken, ReadResult, StoreError, WriteOutcome, report_progress};
use tokio::time::Instant;

use super::GroupAdmin;
use crate::metrics;
use crate::stream::stream_lock::StreamLocks;
use crate::stream::unlock::HeldMutex;

/// A newly written group whose mutex is still held, so members cannot join before its streams
/// exist.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(crate) group: Group,
    pub(crate) token: MutexToken,
    version: StoreVersion,
    /// Redis time when the key was reserved.
    now: Timestamp,
    /// The key had the tombstone of a deleted group.
    follows_deletion: bool,
}

/// Reservation attempts that got no reply. Any of them may have succeeded.
#[derive(Default)]
struct UnconfirmedAttempts {
    tokens: Vec<MutexToken>,
    /// A later read found the metadata written by one of the attempts.
    one_succeeded: bool,
}

/// The initial values of the groups that one request creates.
pub(crate) struct Template {
    pub(crate) shard_count: u32,
    pub(crate) controls: Controls,
    pub(crate) ordering: KeyOrder,
    /// The running migration, which the groups join.
    pub(crate) migration: Option<Migration>,
}

impl Template {
    /// Builds one of the groups. `former` is the tombstone of an earlier group with the same key.
    fn build(
        &self,
        storage: &Storage,
        group: &GroupKey,
        now: Timestamp,
        metadata_token: &str,
        former: Option<&Tombstone>,
        others: &[Group],
    ) -> lifecycle::Creation {
        let timing = &storage.settings.timing;
        lifecycle::create_in_stream(group, self.shard_count, now, metadata_token, former, timing, others)
            .with(self.controls.clone(), self.ordering.clone(), self.migration.clone())
    }
}

/// Reserves the metadata key of a group that does not exist yet. `others` are the stream's groups.
pub(crate) async fn reserve(
    admin: &GroupAdmin,
    group: &GroupKey,
    template: &Template,
    others: &[Group],
) -> Result<Reservation> {
    let mut unconfirmed = UnconfirmedAttempts::default();
    let result = try_reserve(admin, group, template, others, &mut unconfirmed).await;
    if result.is_err() && !unconfirmed.tokens.is_empty() {
        for token in unconfirmed.tokens {
            unlock_group(&admin.locks, group, token).await;
        }
        // Index the group only if its metadata is known to exist: an index entry without metadata
        // is reported as data loss. Otherwise the actor checks once Redis is back.
        if unconfirmed.one_succeeded
            && let Err(error) = admin.storage.store.index_add(group).await
        {
            tracing::debug!(%group, %error, "failed to index group; the supervisor will retry");
        }
        admin.actors.defer_creation(group);
        return result.map_err(|error| error.with_in_doubt(InDoubt::GroupCreation(group.clone())));
    }
    if result.is_ok() {
        report_progress();
    }
    result
}

/// Returns the group that [`reserve`] would store.
pub(crate) async fn preview(
    admin: &GroupAdmin,
    group: &GroupKey,
    template: &Template,
    others: &[Group],
) -> Result<Group> {
    let metadata_token = new_metadata_token();
    let NameAvailability::Free { now, tombstone } =
        inspect_key(&admin.catalog, group, &metadata_token).await?
    else {
        return Err(CoordinatorError::already_exists(group));
    };
    let deleted = tombstone.as_ref().filter(|stored| Absence::of(stored) == Absence::Deleted);
    Ok(template.build(&admin.storage, group, now, &metadata_token, deleted, others).group)
}

fn new_metadata_token() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}

async fn try_reserve(
    admin: &GroupAdmin,
    group: &GroupKey,
    template: &Template,
    others: &[Group],
    unconfirmed: &mut UnconfirmedAttempts,
) -> Result<Reservation> {
    let deadline = Instant::now() + admin.storage.settings.mutex_acquire_timeout;
    let metadata_token = new_metadata_token();
    let mut backoff = MutexBackoff::new();
    let mut unknown_outcomes = 0;
    let mut follows_deletion = false;
    loop {
        // Use a new token per attempt, so a delayed attempt cannot be mistaken for a later one.
        let token = MutexToken::generate(&admin.storage.settings.instance_id);
        let (now, tombstone) = match inspect_key(&admin.catalog, group, &metadata_token).await? {
            NameAvailability::Free { now, tombstone } => (now, tombstone),
            // An unconfirmed attempt succeeded. It is usable only if it still holds the mutex.
            NameAvailability::Ours { now, loaded } => {
                unconfirmed.one_succeeded = true;
                let Some(token) = renew_held_token(&admin.storage, group, &unconfirmed.tokens).await else {
                    return Err(CoordinatorError::busy(group));
                };
                let group = loaded.group;
                let version = loaded.store_version;
                return add_to_index(admin, Reservation { group, token, version, now, follows_deletion })
                    .await;
            }
        };
        let deleted = tombstone.as_ref().filter(|stored| Absence::of(stored) == Absence::Deleted);
        follows_deletion = deleted.is_some();
        // A group lost with all Redis data has no tombstone, but its members may still be reading.
        let lost_group = admin.storage.trackers.orphaned_leases.remaining(group).map(|remaining| Tombstone {
            reading_until: now.plus(millis(remaining)),
            ..Tombstone::default()
        });
        let former = deleted.or(lost_group.as_ref());
        let creation = template.build(&admin.storage, group, now, &metadata_token, former, others);
        match admin.storage.store.create(group, &token, tombstone.as_ref(), &creation.write).await {
            WriteOutcome::Applied(version) => {
                return add_to_index(
                    admin,
                    Reservation { group: creation.group, token, version, now, follows_deletion },
                )
                .await;
            }
            // The key was created or locked concurrently, or the tombstone expired. Read it again.
            WriteOutcome::Conflict(conflict) => {
                tracing::debug!(%group, ?conflict, "conflict reserving metadata key");
                if !backoff.wait(deadline).await {
                    return Err(CoordinatorError::busy(group));
                }
                report_progress();
            }
            WriteOutcome::Unknown(error) => {
                unknown_outcomes += 1;
                unconfirmed.tokens.push(token);
                tracing::warn!(%group, %error, "outcome of group creation unknown; reloading");
                if unknown_outcomes > MAX_UNKNOWN_OUTCOME_RETRIES {
                    return Err(CoordinatorError::store(&error));
                }
            }
            WriteOutcome::NotApplied(error) => return Err(store_error(group, &error)),
        }
    }
}

/// Renews the mutex and returns the token that holds it, if that is one of `tokens`.
async fn renew_held_token(storage: &Storage, group: &GroupKey, tokens: &[MutexToken]) -> Option<MutexToken> {
    for token in tokens.iter().rev() {
        if matches!(storage.store.extend_lock(group, token).await, Ok(true)) {
            return Some(token.clone());
        }
    }
    None
}

fn store_error(group: &GroupKey, error: &StoreError) -> CoordinatorError {
    CoordinatorError::store_logged(error, "create a group", &group.hash_tag())
}

/// Whether a group can be created under its name, according to its metadata key.
enum NameAvailability {
    Free {
        now: Timestamp,
        tombstone: Option<Tombstone>,
    },
    /// The key was written by an earlier attempt of this creation.
    Ours {
        now: Timestamp,
        loaded: Box<Loaded>,
    },
}

async fn inspect_key(catalog: &Catalog, group: &GroupKey, own_token: &str) -> Result<NameAvailability> {
    match catalog.storage.store.read(group).await.map_err(|error| store_error(group, &error))? {
        ReadResult::Missing { now, tombstone } => {
            let was_deleted = tombstone.as_ref().is_some_and(|tombstone| tombstone.belongs_to(group));
            if !was_deleted
                && catalog.should_exist(group).await.map_err(|error| store_error(group, &error))?
            {
                return Err(CoordinatorError::missing(group));
            }
            Ok(NameAvailability::Free { now, tombstone })
        }
        ReadResult::WrongType { found, .. } => {
            Err(CoordinatorError::corrupt(group, Corruption::WrongType(found)))
        }
        ReadResult::Metadata { now, fields, .. } => {
            match rsc_group_core::load(group, &fields, &catalog.storage.settings.timing) {
                Ok(loaded)
                    if loaded.group.metadata_token == own_token && loaded.group.provisioning_pending =>
                {
                    Ok(NameAvailability::Ours { now, loaded: Box::new(loaded) })
                }
                Ok(_) => Err(CoordinatorError::already_exists(group)),
                Err(LoadError::Collision { stream_prefix, consumer_group }) => {
                    let message = format!(
                        "group {group} would have the same Redis key as group {consumer_group} of stream {stream_prefix}"
                    );
                    Err(CoordinatorError::new(ErrorCode::GroupKeyCollision, message)
                        .with_hint("choose another name"))
                }
                Err(error) => Err(CoordinatorError::corrupt(group, error.into())),
            }
        }
    }
}

async fn add_to_index(admin: &GroupAdmin, reservation: Reservation) -> Result<Reservation> {
    match admin.storage.store.index_add(&reservation.group.key).await {
        Ok(()) => Ok(reservation),
        Err(error) => {
            let error = store_error(&reservation.group.key, &error);
            Err(roll_back(admin, vec![reservation], error).await)
        }
    }
}

/// Rolls back reservations, newest first, and returns `cause`.
///
/// A reservation that cannot be rolled back is completed by the group actor instead. The error is
/// then marked as in doubt.
pub(crate) async fn roll_back(
    admin: &GroupAdmin,
    reservations: Vec<Reservation>,
    cause: CoordinatorError,
) -> CoordinatorError {
    let mut remaining = Vec::new();
    for reservation in reservations.into_iter().rev() {
        if !try_roll_back(&admin.storage, &reservation).await {
            let key = reservation.group.key;
            unlock_group(&admin.locks, &key, reservation.token).await;
            admin.actors.defer_creation(&key);
            remaining.push(key);
        }
    }
    let in_doubt = cause.in_doubt().cloned().or_else(|| InDoubt::creation(&remaining));
    cause.with_in_doubt(in_doubt)
}

/// Returns `true` if the reservation was definitely removed.
async fn try_roll_back(storage: &Storage, reservation: &Reservation) -> bool {
    let group = &reservation.group.key;
    // Any instance may have seen the reservation. Without a tombstone, it would report the group as lost.
    let tombstone = if reservation.follows_deletion {
        let deleted = lifecycle::delete(&reservation.group, &reservation.version, reservation.now, true);
        let Ok(tombstone) = deleted else { return false };
        tombstone
    } else {
        Tombstone {
            stream_prefix: group.stream_prefix().to_owned(),
            consumer_group: group.consumer_group().to_owned(),
            deleted_at: reservation.now,
            ..Tombstone::default()
        }
    };
    let store = &storage.store;
    let is_deleted = match store
        .delete(group, &reservation.token, Some(&reservation.version), &tombstone)
        .await
    {
        WriteOutcome::Applied(_) => true,
        WriteOutcome::Conflict(conflict) => {
            tracing::warn!(%group, ?conflict, "failed to roll back group creation; it will be completed");
            false
        }
        // The reservation is not retried, so a missing key proves that the deletion succeeded.
        WriteOutcome::Unknown(error) => {
            let is_deleted = matches!(store.read(group).await, Ok(ReadResult::Missing { .. }));
            if !is_deleted {
                tracing::warn!(%group, %error, "rollback of group creation unconfirmed; it may be completed");
            }
            is_deleted
        }
        WriteOutcome::NotApplied(error) => {
            tracing::warn!(%group, %error, "failed to roll back group creation; it will be completed");
            false
        }
    };
    if is_deleted {
        metrics::lifecycle("create", "rolled_back");
        index::remove(storage, group).await;
    }
    is_deleted
}

/// Marks the group as provisioned, releases its mutex and starts its actor.
///
/// On failure, the next actor that loads the group completes the creation.
pub(crate) async fn activate(admin: &GroupAdmin, reservation: Reservation) -> Result<Group> {
    let key = reservation.group.key.clone();
    let activated = try_activate(admin, reservation).await;
    report_progress();
    activated.map_err(|error| match error.code {
        ErrorCode::GroupNotFound => error,
        _ => error.with_in_doubt(InDoubt::GroupCreation(key)),
    })
}

async fn try_activate(admin: &GroupAdmin, reservation: Reservation) -> Result<Group> {
    let Reservation { group, token, version, now, .. } = reservation;
    let key = group.key.clone();
    let loaded = Loaded::from_snapshot(group, version);
    let (outcome, activated) = admin.actors.activate(&loaded, &token, now).await?;
    match outcome {
        WriteOutcome::Applied(_) => Ok(activated),
        // The mutex expired during provisioning.
        WriteOutcome::Conflict(conflict) => {
            tracing::debug!(group = %key, ?conflict, "conflict activating group; deferring to its actor");
            activate_via_actor(admin, &key).await
        }
        WriteOutcome::Unknown(error) => {
            tracing::warn!(group = %key, %error, "outcome of group activation unknown; deferring to its actor");
            unlock_group(&admin.locks, &key, token).await;
            activate_via_actor(admin, &key).await
        }
        WriteOutcome::NotApplied(error) => {
            unlock_group(&admin.locks, &key, token).await;
            admin.actors.defer_creation(&key);
            Err(store_error(&key, &error))
        }
    }
}

/// Releases the mutex, which also invalidates any commit still in flight.
async fn unlock_group(locks: &StreamLocks, group: &GroupKey, token: MutexToken) {
    locks.release(HeldMutex::Group(group.clone(), token)).await;
}

async fn activate_via_actor(admin: &GroupAdmin, group: &GroupKey) -> Result<Group> {
    admin.actors.activate_via_actor(group).await?;
    let loaded = match admin.storage.store.read(group).await.map_err(|error| store_error(group, &error))? {
        ReadResult::Metadata { fields, .. } => {
            rsc_group_core::load(group, &fields, &admin.storage.settings.timing).ok()
        }
        ReadResult::Missing { .. } | ReadResult::WrongType { .. } => None,
    };
    loaded.map(|loaded| loaded.group).ok_or_else(|| CoordinatorError::missing(group))
}
