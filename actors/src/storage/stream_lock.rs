//! The stream mutex, which serializes group creation and resharding on one stream prefix.

use std::sync::Arc;
use std::time::Instant;

use rsc_core::Group;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{MutexToken, StoreError};

use crate::error::CoordinatorError;
use crate::group::txn::lock::{Backoff, is_unanswered};
use crate::runtime::timeout;
use crate::services::Services;
use crate::storage::index::{IndexEntry, candidates, resolve};
use crate::storage::unlock::{HeldMutex, release, release_in_background};

/// Acquires the stream mutex, waiting up to the mutex acquire timeout.
pub(crate) async fn lock(services: &Arc<Services>, prefix: &str) -> Result<MutexToken, CoordinatorError> {
    let deadline = Instant::now() + services.settings.mutex_acquire_timeout;
    let mut backoff = Backoff::new();
    loop {
        match try_lock(services, prefix).await? {
            Some(token) => return Ok(token),
            None if backoff.wait(deadline).await => {}
            None => {
                let message =
                    format!("stream {prefix} is locked by another creation or migration step; try again");
                return Err(CoordinatorError::new(ErrorCode::MutexUnavailable, message));
            }
        }
    }
}

/// Takes the mutex if it is free.
pub(crate) async fn try_lock(
    services: &Arc<Services>,
    prefix: &str,
) -> Result<Option<MutexToken>, CoordinatorError> {
    let token = MutexToken::generate(&services.settings.instance_id);
    match services.store.lock_stream(prefix, &token).await {
        Ok(None) => Ok(Some(token)),
        Ok(Some(_)) => Ok(None),
        Err(error) => {
            if is_unanswered(&error) {
                release_in_background(services, HeldMutex::Stream(prefix.to_owned(), token));
            }
            Err(CoordinatorError::store_logged(&error, "lock a stream", prefix))
        }
    }
}

pub(crate) async fn unlock(services: &Arc<Services>, prefix: &str, token: MutexToken) {
    release(services, HeldMutex::Stream(prefix.to_owned(), token)).await;
}

/// Extends the mutex by one TTL. Fails if `token` no longer holds it.
pub(crate) async fn renew(
    services: &Services,
    prefix: &str,
    token: &MutexToken,
) -> Result<(), CoordinatorError> {
    match services.store.extend_stream_lock(prefix, token).await {
        Ok(true) => Ok(()),
        Ok(false) => {
            let message = format!("lost the mutex of stream {prefix}; try again");
            Err(CoordinatorError::new(ErrorCode::MutexUnavailable, message))
        }
        Err(error) => Err(CoordinatorError::store_logged(&error, "renew a stream mutex", prefix)),
    }
}

/// Returns the [`candidates`] of every metadata key that may belong to the stream, including groups
/// that have a local actor but are missing from the index.
pub(crate) async fn candidates_for_stream(
    services: &Services,
    prefix: &str,
) -> Result<Vec<Vec<GroupKey>>, StoreError> {
    let in_stream = |group: &GroupKey| group.stream_prefix() == prefix;
    let entries = services.store.index().await?;
    let mut keys: Vec<Vec<GroupKey>> = entries
        .iter()
        .map(|entry| candidates(entry))
        .filter(|candidates| candidates.iter().any(in_stream))
        .collect();
    let known = services.registry.groups().into_iter().filter(in_stream);
    let unindexed: Vec<GroupKey> =
        known.filter(|group| !keys.iter().any(|candidates| candidates.contains(group))).collect();
    keys.extend(unindexed.into_iter().map(|group| vec![group]));
    Ok(keys)
}

/// Loads all groups of a stream, sorted by name.
///
/// # Errors
/// `REDIS_UNAVAILABLE`, or `GROUP_METADATA_MISSING` or `GROUP_METADATA_CORRUPT` for any of them.
pub(crate) async fn load_stream_groups(
    services: &Services,
    prefix: &str,
) -> Result<Vec<Group>, CoordinatorError> {
    let failed = |error: StoreError| CoordinatorError::store_logged(&error, "read a stream's groups", prefix);
    let mut groups = Vec::new();
    for candidates in candidates_for_stream(services, prefix).await.map_err(failed)? {
        let entry = resolve(services, candidates).await.map_err(failed)?;
        timeout::report_progress();
        match entry {
            IndexEntry::Group { group, loaded, .. } if group.stream_prefix() == prefix => {
                groups.push(loaded.group)
            }
            IndexEntry::Group { .. } | IndexEntry::Deleted { .. } | IndexEntry::InvalidKey => {}
            IndexEntry::Missing { candidates } => {
                let group = candidates.into_iter().find(|group| group.stream_prefix() == prefix);
                return Err(
                    group.map_or_else(CoordinatorError::internal, |group| CoordinatorError::missing(&group))
                );
            }
            IndexEntry::Corrupt { group, cause: what } => {
                return Err(CoordinatorError::corrupt(&group, &what));
            }
        }
    }
    groups.sort_by(|one, other| one.key.cmp(&other.key));
    Ok(groups)
}
