//! Lists all groups.

use std::collections::BTreeMap;

use futures_util::StreamExt;
use rsc_core::Group;
pub use rsc_protocol::instance::GroupList;
use rsc_protocol::keys::candidates;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::StoreError;

use super::blocked;
use super::views::group_response;
use crate::error::{CoordinatorError, Result};
use crate::handle::status::ActorStatus;
use crate::health::write_errors::Scope;
use crate::message::unhealthy_response;
use crate::services::Services;
use crate::storage::index::{IndexEntry, resolve};

const MAX_CONCURRENT_READS: usize = 8;

/// A group's stored metadata and the status of its actor in this process.
#[derive(Clone, Debug)]
pub struct GroupOverview {
    /// The group's name.
    pub key: GroupKey,
    /// The metadata, or the reason why it is unusable.
    pub metadata: Result<Group>,
    /// The approximate store time of the read. Never earlier than the group's last write.
    pub now: Timestamp,
    /// The actor's status.
    pub actor: ActorStatus,
}

fn store_error(services: &Services, error: StoreError) -> CoordinatorError {
    if matches!(error, StoreError::Rejected(_)) {
        // The returned error omits Redis's message and refers to the health endpoint for it.
        services.health.write_errors.track(Scope::Index, &error);
    }
    CoordinatorError::store_logged(&error, "list the groups", "")
}

/// Resolves every index entry, in no particular order.
///
/// Also includes, with entry `None`, groups that this instance has served but the index lacks.
/// Otherwise a flushed Redis would look healthy.
async fn resolve_all(services: &Services) -> Result<Vec<(Option<String>, IndexEntry)>> {
    let entries = services.store.index().await.map_err(|error| store_error(services, error))?;
    let mut found = Vec::with_capacity(entries.len());
    for group in services.registry.groups() {
        let suffix = format!("{{{}}}:metadata", group.hash_tag());
        let is_indexed = entries.iter().any(|entry| entry.ends_with(&suffix));
        if !is_indexed && services.registry.is_known_to_exist(&group) {
            let resolved = match resolve(services, vec![group.clone()])
                .await
                .map_err(|error| store_error(services, error))?
            {
                IndexEntry::InvalidKey => IndexEntry::Missing { candidates: vec![group] },
                resolved => resolved,
            };
            found.push((None, resolved));
        }
    }
    let mut lookups = futures_util::stream::iter(entries)
        .map(|entry| async move {
            let resolved = resolve(services, candidates(&entry)).await;
            (entry, resolved)
        })
        .buffer_unordered(MAX_CONCURRENT_READS);
    while let Some((entry, resolved)) = lookups.next().await {
        found.push((Some(entry), resolved.map_err(|error| store_error(services, error))?));
    }
    Ok(found)
}

/// Summarizes all groups.
pub(crate) async fn groups(services: &Services) -> Result<GroupList> {
    let mut list = GroupList { groups: Vec::new(), missing: Vec::new() };
    for (entry, resolved) in resolve_all(services).await? {
        match (resolved, entry) {
            (IndexEntry::Group { loaded, invalid_mutex, .. }, _) => {
                let blocked =
                    invalid_mutex.map(|found| CoordinatorError::invalid_mutex(&loaded.group.key, &found));
                let blocked = blocked::write_blocker(services, &loaded.group.key, blocked).await;
                list.groups.push(group_response(&loaded.group, blocked));
            }
            (IndexEntry::Corrupt { group, cause }, _) => {
                list.groups.push(unhealthy_response(&group, None, &CoordinatorError::corrupt(&group, cause)));
            }
            (
                IndexEntry::Missing { .. } | IndexEntry::Deleted { .. } | IndexEntry::InvalidKey,
                Some(entry),
            ) => {
                list.missing.push(entry);
            }
            (IndexEntry::Missing { candidates }, None) => {
                list.groups.extend(
                    candidates
                        .iter()
                        .map(|group| unhealthy_response(group, None, &CoordinatorError::missing(group))),
                );
            }
            (IndexEntry::Deleted { .. } | IndexEntry::InvalidKey, None) => {}
        }
    }
    list.groups.sort_by(|one, other| {
        (&one.stream_prefix, &one.consumer_group).cmp(&(&other.stream_prefix, &other.consumer_group))
    });
    list.missing.sort();
    Ok(list)
}

/// Returns an overview of every group that has, or should have, metadata.
pub(crate) async fn overviews(services: &Services) -> Result<Vec<GroupOverview>> {
    let clock = services.store.ping().await.map_err(|error| store_error(services, error))?;
    let mut found = Vec::new();
    let mut push = |key: GroupKey, metadata: Result<Group>| {
        let instance_id = &services.settings.instance_id;
        let actor = match services.registry.get(&key) {
            Some(handle) => handle.status.status(&key, instance_id, handle.inbox.depth()),
            None => ActorStatus::not_running(&key, instance_id),
        };
        let now = metadata.as_ref().map_or(clock, |group| clock.max(group.updated_at));
        found.push(GroupOverview { key, metadata, now, actor });
    };
    for (_, resolved) in resolve_all(services).await? {
        match resolved {
            IndexEntry::Group { loaded, invalid_mutex, .. } => {
                let key = loaded.group.key.clone();
                let metadata = invalid_mutex
                    .map_or(Ok(loaded.group), |held| Err(CoordinatorError::invalid_mutex(&key, &held)));
                push(key, metadata);
            }
            IndexEntry::Corrupt { group, cause } => {
                let error = CoordinatorError::corrupt(&group, cause);
                push(group, Err(error));
            }
            // Report the candidates known to have existed. If none is known, as after a restart,
            // report all of them rather than hide the loss.
            IndexEntry::Missing { mut candidates } => {
                if candidates.iter().any(|group| services.registry.is_known_to_exist(group)) {
                    candidates.retain(|group| services.registry.is_known_to_exist(group));
                }
                for group in candidates {
                    let error = CoordinatorError::missing(&group);
                    push(group, Err(error));
                }
            }
            IndexEntry::Deleted { .. } | IndexEntry::InvalidKey => {}
        }
    }
    found.sort_by(|one, other| one.key.cmp(&other.key));
    Ok(found)
}

/// Updates `known`, a map from index entry to group, to match the group index.
pub(crate) async fn refresh_names(services: &Services, known: &mut BTreeMap<String, GroupKey>) -> Result<()> {
    let entries = services.store.index().await.map_err(|error| store_error(services, error))?;
    known.retain(|entry, _| entries.contains(entry));
    for entry in entries {
        if known.contains_key(&entry) {
            continue;
        }
        let mut pairs = candidates(&entry);
        let group = match pairs.len() {
            0 => continue,
            1 => pairs.remove(0),
            // A name contains a colon, so only the metadata identifies the group.
            _ => match resolve(services, pairs).await.map_err(|error| store_error(services, error))? {
                IndexEntry::Group { loaded, .. } => loaded.group.key,
                _ => continue,
            },
        };
        known.insert(entry, group);
    }
    Ok(())
}
