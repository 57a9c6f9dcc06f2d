//! Determines whether a group exists and is healthy.

use rsc_core::{Group, LoadError};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::ReadResult;

use crate::error::{Absence, CoordinatorError, Corruption, Result};
use crate::services::Services;
use crate::storage::index;

/// The result of looking up a group.
pub(crate) enum Presence {
    /// The metadata, the store time, and an error if the mutex key has the wrong type.
    Healthy(Box<Group>, Timestamp, Option<CoordinatorError>),
    /// The metadata is corrupt or unexpectedly missing.
    Unhealthy(CoordinatorError),
    Absent(Absence),
}

/// Reads a group and classifies the result (protocol: "Group lifecycle").
pub(crate) async fn presence(services: &Services, group: &GroupKey) -> Result<Presence> {
    let failed = |error| CoordinatorError::store_logged(&error, "read a group", &group.hash_tag());
    let found = services.store.read(group).await.map_err(failed)?;
    Ok(match found {
        ReadResult::Metadata { now, fields, invalid_mutex_type: invalid_mutex, .. } => {
            match rsc_core::load(group, &fields, &services.settings.timing) {
                Ok(loaded) => {
                    request_tick_if_overdue(services, &loaded.group, now);
                    let blocked = invalid_mutex.map(|found| CoordinatorError::invalid_mutex(group, &found));
                    Presence::Healthy(Box::new(loaded.group), now, blocked)
                }
                Err(LoadError::Collision { .. }) => Presence::Absent(Absence::KeyCollision),
                Err(error) => Presence::Unhealthy(CoordinatorError::corrupt(group, error.into())),
            }
        }
        ReadResult::WrongType { found, .. } => {
            Presence::Unhealthy(CoordinatorError::corrupt(group, Corruption::WrongType(found)))
        }
        ReadResult::Missing { tombstone, .. } => {
            if tombstone.is_some_and(|tombstone| tombstone.belongs_to(group)) {
                return Ok(Presence::Absent(Absence::Deleted));
            }
            if index::should_exist(services, group).await.map_err(failed)? {
                Presence::Unhealthy(CoordinatorError::missing(group))
            } else {
                Presence::Absent(Absence::Unknown)
            }
        }
    })
}

/// Wakes the actor if a deadline has passed. The instance that served the group may have died, and
/// the local actor may not know about its members yet.
fn request_tick_if_overdue(services: &Services, group: &Group, now: Timestamp) {
    let timing = &services.settings.timing;
    if group.next_deadline(timing).is_some_and(|deadline| deadline <= now) {
        services.registry.request_tick(&group.key);
    }
}
