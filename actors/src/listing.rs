//! Every group at once (protocol 8), from the store after the request arrived, without the mutex, without writing.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt;
use rsc_core::Group;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::StoreError;
use serde::Serialize;

use crate::blocked;
use crate::deletion::unhealthy_response;
use crate::index::{IndexEntry, candidates, resolve};
use crate::refusal::CoordinatorError;
use crate::shared::Services;
use crate::status::ActorStatus;
use crate::write_trouble::Scope;

/// Reads of the store that one listing makes at a time.
const MAX_CONCURRENT_READS: usize = 8;

/// Every group that the index names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct GroupList {
    /// The groups, by name; unreadable ones with `healthy: false`.
    pub groups: Vec<GroupResponse>,
    /// Metadata keys of the index without a record.
    pub missing: Vec<String>,
}

/// One group as it is recorded, and its actor in this process.
#[derive(Clone, Debug)]
pub struct GroupOverview {
    /// Which group.
    pub key: GroupKey,
    /// Its record, or why there is none that can be used.
    pub metadata: Result<Group, CoordinatorError>,
    /// The store's clock about when the record was read; never behind it.
    pub now: Timestamp,
    /// The actor.
    pub actor: ActorStatus,
}

/// A group whose record can be read, at a glance.
pub(crate) fn group_response(group: &Group, blocked: Option<CoordinatorError>) -> GroupResponse {
    let group_response = group.response();
    match blocked {
        Some(error) => unhealthy_response(&group.key, Some(group_response), &error),
        None => group_response,
    }
}

fn store_error(services: &Services, error: StoreError) -> CoordinatorError {
    if matches!(error, StoreError::Rejected(_)) {
        // Health says it in the words of the store; a key that holds something else is named by the refusal.
        services.write_errors.track(Scope::Index, &error);
    }
    CoordinatorError::store_logged(&error, "list the groups", "")
}

/// What the index's entries lead to, and where groups are that this instance has served and the index does not name: an
/// emptied Redis must not make the overview green. No order; `None`: the group is not in the index.
async fn resolve_all(
    services: &Arc<Services>,
) -> Result<Vec<(Option<String>, IndexEntry)>, CoordinatorError> {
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

/// Every group at a glance.
pub(crate) async fn groups(services: &Arc<Services>) -> Result<GroupList, CoordinatorError> {
    let mut list = GroupList { groups: Vec::new(), missing: Vec::new() };
    for (entry, resolved) in resolve_all(services).await? {
        match (resolved, entry) {
            (IndexEntry::Group { loaded, invalid_mutex, .. }, _) => {
                let blocked =
                    invalid_mutex.map(|found| CoordinatorError::invalid_mutex(&loaded.group.key, &found));
                let blocked = blocked::write_blocker(services, &loaded.group.key, blocked).await;
                list.groups.push(group_response(&loaded.group, blocked));
            }
            (IndexEntry::Corrupt { group, cause: what }, _) => {
                list.groups.push(unhealthy_response(&group, None, &CoordinatorError::corrupt(&group, &what)));
            }
            (
                IndexEntry::Missing { .. } | IndexEntry::Deleted { .. } | IndexEntry::InvalidKey,
                Some(entry),
            ) => {
                list.missing.push(entry);
            }
            (IndexEntry::Missing { candidates }, None) => {
                list.groups.extend(
                    candidates.iter().map(|it| unhealthy_response(it, None, &CoordinatorError::missing(it))),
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

/// Every group that has, or should have, a record.
pub(crate) async fn overviews(services: &Arc<Services>) -> Result<Vec<GroupOverview>, CoordinatorError> {
    let clock = services.store.ping().await.map_err(|error| store_error(services, error))?;
    let mut found = Vec::new();
    let mut push = |key: GroupKey, metadata: Result<Group, CoordinatorError>| {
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
            IndexEntry::Corrupt { group, cause: what } => {
                let error = CoordinatorError::corrupt(&group, &what);
                push(group, Err(error));
            }
            // Of several that share the key, those of whom it is known that they were there; where that is known of none, as
            // after a restart, every one of them: that something is missing must not go unsaid.
            IndexEntry::Missing { mut candidates } => {
                if candidates.iter().any(|it| services.registry.is_known_to_exist(it)) {
                    candidates.retain(|it| services.registry.is_known_to_exist(it));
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

/// Brings `known` up to date with the index.
pub(crate) async fn refresh_names(
    services: &Arc<Services>,
    known: &mut BTreeMap<String, GroupKey>,
) -> Result<(), CoordinatorError> {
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
            // A name with a colon: only the record says where one ends and the other begins.
            _ => match resolve(services, pairs).await.map_err(|error| store_error(services, error))? {
                IndexEntry::Group { loaded, .. } => loaded.group.key,
                _ => continue,
            },
        };
        known.insert(entry, group);
    }
    Ok(())
}
