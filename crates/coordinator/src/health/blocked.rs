//! Detects groups that can be read but not written.
//!
//! While Redis rejects writes or the group mutex is unusable, heartbeats and admin changes fail,
//! and no member is expired or fenced.

use std::collections::BTreeSet;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::catalog::Presence;
use rsc_group_core::Group;
use rsc_protocol::{ErrorCode, GroupKey};

use super::Health;

/// Returns the reason why `group` cannot be written, if this instance knows of one.
///
/// `invalid_mutex` is the mutex problem, if any, found by the caller's read of the group.
pub(crate) async fn write_blocker(
    health: &Health,
    group: &GroupKey,
    invalid_mutex: Option<CoordinatorError>,
) -> Option<CoordinatorError> {
    if invalid_mutex.is_some() {
        return invalid_mutex;
    }
    let lease = health.storage.settings.lease();
    if health.storage.trackers.write_errors.recent(lease).is_some() {
        // Refreshes the write errors, at most once per second.
        health.access.check(&BTreeSet::new(), false).await;
        if let Some(error) = health.storage.trackers.write_errors.for_group(group, lease) {
            let message = format!("cannot write to group {group}: {error}");
            return Some(CoordinatorError::new(CoordinatorError::store(&error).code, message));
        }
    }
    let stats = health.catalog.registry.stats(group)?;
    let is_recent = stats.error_at.is_some_and(|at| at.elapsed() <= lease);
    stats.error.filter(|error| is_recent && error.code == ErrorCode::MutexUnavailable)
}

/// Fails a dry run if the real operation would be unable to write to one of `groups`.
pub(crate) async fn ensure_writable(health: &Health, groups: &[Group]) -> Result<()> {
    // Probe the store: an idle instance has no recent write errors to go by.
    let keys = groups.iter().map(|group| group.key.clone()).collect();
    health.access.check(&keys, false).await;
    for group in groups {
        if let Presence::Healthy { invalid_mutex, .. } = health.catalog.presence(&group.key).await?
            && let Some(error) = write_blocker(health, &group.key, invalid_mutex).await
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Fails if Redis is full, so that a resize whose shards cannot be created does not start.
pub(crate) async fn ensure_free_memory(health: &Health) -> Result<()> {
    match health.access.check(&BTreeSet::new(), true).await {
        Some(problem) if problem.is_current && problem.is_out_of_memory => {
            Err(CoordinatorError::new(ErrorCode::RedisOutOfMemory, problem.message))
        }
        _ => Ok(()),
    }
}
