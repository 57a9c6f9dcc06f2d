//! Producer routing, which belongs to the stream (protocol: "Producer routing").

use futures_util::future::try_join_all;
use rsc_core::resharding::stream_routing;
use rsc_core::{Group, lifecycle};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{ReadResult, StoreError};

use super::presence::{Presence, presence};
use crate::error::{CoordinatorError, Result};
use crate::services::Services;
use crate::storage::index;

pub(crate) async fn of_stream(services: &Services, prefix: &str) -> Result<ProducerRouting> {
    let mut routing =
        read(services, prefix, None).await?.ok_or_else(|| CoordinatorError::no_stream(prefix))?;
    // Versions of different groups are unrelated, and other implementations store no token.
    routing.metadata_token = format!("{}:{}", routing.consumer_group, routing.metadata_token);
    Ok(routing)
}

/// Returns the stream's routing under the name and version of `key`, which need not exist.
pub(crate) async fn through_group(services: &Services, key: &GroupKey) -> Result<ProducerRouting> {
    let (named, metadata_version, metadata_token) = match presence(services, key).await? {
        Presence::Healthy(group, ..) => {
            let (version, token) = (group.metadata_version, group.metadata_token.clone());
            (Some(*group), version, token)
        }
        Presence::Unhealthy(error) => return Err(error),
        Presence::Absent(_) => {
            // Use the clock of the server on which the group would be recreated.
            let failed = |error| CoordinatorError::store_logged(&error, "read a group", &key.hash_tag());
            let (ReadResult::Metadata { now, .. }
            | ReadResult::Missing { now, .. }
            | ReadResult::WrongType { now, .. }) = services.store.read(key).await.map_err(failed)?;
            let version = lifecycle::absent_group_version(now);
            // A token per version lets producers accept it even after a backward clock jump.
            (None, version, format!("absent-{version}"))
        }
    };
    let routing = read(services, key.stream_prefix(), named).await?;
    let routing = routing.ok_or_else(|| CoordinatorError::not_found(key))?;
    let consumer_group = key.consumer_group().to_owned();
    Ok(ProducerRouting { consumer_group, metadata_version, metadata_token, ..routing })
}

/// Reads the groups other than `known`, and returns `None` if the stream has no groups.
///
/// A damaged index or group does not stop publishing while another group is usable. It does stop
/// migrations, so the routing cannot become stale unnoticed.
async fn read(services: &Services, prefix: &str, known: Option<Group>) -> Result<Option<ProducerRouting>> {
    let failed = |error: StoreError| CoordinatorError::store_logged(&error, "read a stream's groups", prefix);
    let (entries, mut problem) = match services.store.index().await {
        Ok(entries) => (entries, None),
        Err(error @ StoreError::WrongType(_)) => (Vec::new(), Some(CoordinatorError::store(&error))),
        Err(error) => return Err(failed(error)),
    };
    let mut keys = index::candidates_in(services, &entries, prefix);
    keys.retain(|candidates| known.as_ref().is_none_or(|group| !candidates.contains(&group.key)));
    let reads = keys.into_iter().map(|candidates| index::resolve(services, candidates));
    let mut groups = Vec::from_iter(known);
    for entry in try_join_all(reads).await.map_err(failed)? {
        match entry.into_group_of(prefix) {
            Ok(group) => groups.extend(group),
            Err(error) => problem = Some(error),
        }
    }
    match stream_routing(&groups, services.settings.timing.routing_cache_ttl_ms) {
        Some(routing) => Ok(Some(routing)),
        None if groups.is_empty() => problem.map_or(Ok(None), Err),
        None => {
            let message = format!("the shards of stream {prefix} are still being created");
            Err(CoordinatorError::new(ErrorCode::MutexUnavailable, message).with_retry_hint())
        }
    }
}
