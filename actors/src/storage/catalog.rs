//! Determines which groups exist and are healthy, from the store and from what the actors have seen.

use std::sync::Arc;

use rsc_group_core::{Group, LoadError};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{ReadResult, StoreError};

use super::Storage;
use crate::error::{Absence, CoordinatorError, Corruption, Result};
use crate::handle::registry::Registry;
use crate::storage::index_cache::IndexCache;

/// The result of looking up a group.
pub enum Presence {
    /// The metadata is readable.
    Healthy {
        /// The metadata.
        group: Box<Group>,
        /// The store time of the read.
        now: Timestamp,
        /// Set if the group cannot be locked, because its mutex key has the wrong type.
        invalid_mutex: Option<CoordinatorError>,
    },
    /// The metadata is corrupt or unexpectedly missing.
    Unhealthy(CoordinatorError),
    /// The group does not exist.
    Absent(Absence),
}

/// Finds groups. It never writes, but it wakes an actor whose group has a passed deadline.
pub struct Catalog {
    /// The store that holds the groups.
    pub storage: Arc<Storage>,
    /// The groups that have an actor in this process.
    pub registry: Arc<Registry>,
    /// A shared copy of the group index.
    pub index: IndexCache,
}

impl Catalog {
    /// Reads a group and classifies the result (protocol: "Group lifecycle").
    pub async fn presence(&self, group: &GroupKey) -> Result<Presence> {
        let failed = |error| CoordinatorError::store_logged(&error, "read a group", &group.hash_tag());
        let found = self.storage.store.read(group).await.map_err(failed)?;
        Ok(match found {
            ReadResult::Metadata { now, fields, invalid_mutex_type: invalid_mutex, .. } => {
                match rsc_group_core::load(group, &fields, &self.storage.settings.timing) {
                    Ok(loaded) => {
                        self.request_tick_if_overdue(&loaded.group, now);
                        let invalid_mutex =
                            invalid_mutex.map(|found| CoordinatorError::invalid_mutex(group, &found));
                        Presence::Healthy { group: Box::new(loaded.group), now, invalid_mutex }
                    }
                    Err(LoadError::Collision { .. }) => Presence::Absent(Absence::KeyCollision),
                    Err(error) => Presence::Unhealthy(CoordinatorError::corrupt(group, error.into())),
                }
            }
            ReadResult::WrongType { found, .. } => {
                Presence::Unhealthy(CoordinatorError::corrupt(group, Corruption::WrongType(found)))
            }
            ReadResult::Missing { tombstone, .. } => {
                if let Some(tombstone) = tombstone.filter(|tombstone| tombstone.belongs_to(group)) {
                    return Ok(Presence::Absent(Absence::of(&tombstone)));
                }
                if self.should_exist(group).await.map_err(failed)? {
                    Presence::Unhealthy(CoordinatorError::missing(group))
                } else {
                    Presence::Absent(Absence::Unknown)
                }
            }
        })
    }

    /// Returns whether a group without a tombstone should have metadata (protocol: "Group lifecycle").
    pub async fn should_exist(&self, group: &GroupKey) -> Result<bool, StoreError> {
        Ok(self.registry.is_known_to_exist(group) || self.storage.store.index_contains(group).await?)
    }

    /// Wakes the actor if a deadline has passed. The instance that served the group may have died, and
    /// the local actor may not know about its members yet.
    fn request_tick_if_overdue(&self, group: &Group, now: Timestamp) {
        let timing = &self.storage.settings.timing;
        if group.next_deadline(timing).is_some_and(|deadline| deadline <= now) {
            self.registry.request_tick(&group.key);
        }
    }
}
