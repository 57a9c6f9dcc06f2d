//! Why nothing can be recorded of a group although its record can be read: Redis takes no writes, or the group's mutex cannot be
//! used. No heartbeat counts then, nobody is expired or fenced, and every change is refused.

use std::collections::BTreeSet;
use std::sync::Arc;

use rsc_core::Group;
use rsc_protocol::{ErrorCode, GroupKey};

use crate::reads::{Presence, presence};
use crate::refusal::CoordinatorError;
use crate::shared::Services;

/// What this instance knows of it. `no_mutex`: the read that has just found the record said so.
pub(crate) async fn write_blocker(
    services: &Arc<Services>,
    group: &GroupKey,
    invalid_mutex: Option<CoordinatorError>,
) -> Option<CoordinatorError> {
    if invalid_mutex.is_some() {
        return invalid_mutex;
    }
    let lease = services.lease();
    if services.write_errors.recent(lease).is_some() {
        // Whether it is over, and whether it is everybody's: once a second at most.
        services.access.check(services, &BTreeSet::new(), false).await;
        if let Some(message) = services.write_errors.for_group(group, lease) {
            return Some(CoordinatorError::writes_rejected(group, &message));
        }
    }
    let actor = services.registry.get(group)?;
    let stats = actor.status.stats();
    let is_recent = stats.error_at.is_some_and(|at| at.elapsed() <= lease);
    stats.error.clone().filter(|health| is_recent && health.code == ErrorCode::MutexUnavailable)
}

/// Refuses what is only planned as the change itself would be refused.
pub(crate) async fn ensure_writable(
    services: &Arc<Services>,
    groups: &[Group],
) -> Result<(), CoordinatorError> {
    // Also where nobody has tried to write for long.
    let keys = groups.iter().map(|group| group.key.clone()).collect();
    services.access.check(services, &keys, false).await;
    for group in groups {
        if let Presence::Healthy(_, _, invalid_mutex) = presence(services, &group.key).await?
            && let Some(error) = write_blocker(services, &group.key, invalid_mutex).await
        {
            return Err(error);
        }
    }
    Ok(())
}
