//! Queries about a single group.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_core::{Group, LoadError};
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::monitoring::{EntryId, HistoryEntry};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{ErrorCode, GroupKey, Timestamp};
use rsc_store::{ReadResult, StoreError};

use crate::blocked;
use crate::deletion::unhealthy_response;
use crate::listing::group_response;
use crate::refusal::CoordinatorError;
use crate::service_watch::version_poll_interval;
use crate::shared::Services;
use crate::turn::DELETED;

const GRACE_END_ROUNDING_MS: i64 = 100;

/// A group's metadata and the context needed to interpret its deadlines.
#[derive(Clone, Debug)]
pub struct GroupSnapshot {
    /// The stored metadata.
    pub group: Group,
    /// The store time of the read, never earlier than the last write. While writes are blocked,
    /// this is the time of the last write.
    pub read_at: Timestamp,
    /// The end of this instance's expiry grace period (protocol: "Heartbeat processing"). `None` if
    /// there is none, or if another instance is actively serving the group.
    pub expiry_suspended_until: Option<Timestamp>,
    /// The reason why the group cannot be written. No member is expired or fenced while it is set.
    pub blocked: Option<CoordinatorError>,
    /// Another instance served the group last. Its grace period is not known here.
    pub is_served_elsewhere: bool,
}

/// The result of looking up a group.
pub(crate) enum Presence {
    /// The metadata, the store time, and an error if the mutex key has the wrong type.
    Healthy(Box<Group>, Timestamp, Option<CoordinatorError>),
    /// The metadata is corrupt or unexpectedly missing.
    Unhealthy(CoordinatorError),
    Absent(&'static str),
}

fn store_error(group: &GroupKey, error: &StoreError) -> CoordinatorError {
    CoordinatorError::store_logged(error, "read a group", &group.hash_tag())
}

/// Reads a group and classifies the result (protocol: "Group lifecycle").
pub(crate) async fn presence(
    services: &Arc<Services>,
    group: &GroupKey,
) -> Result<Presence, CoordinatorError> {
    let found = services.store.read(group).await.map_err(|error| store_error(group, &error))?;
    Ok(match found {
        ReadResult::Metadata { now, fields, invalid_mutex_type: invalid_mutex, .. } => {
            match rsc_core::load(group, &fields, &services.settings.timing) {
                Ok(loaded) => {
                    request_tick_if_overdue(services, &loaded.group, now);
                    let blocked = invalid_mutex.map(|found| CoordinatorError::invalid_mutex(group, &found));
                    Presence::Healthy(Box::new(loaded.group), now, blocked)
                }
                Err(LoadError::Collision { .. }) => {
                    Presence::Absent("no such group exists: the key is another group's")
                }
                Err(error) => Presence::Unhealthy(CoordinatorError::corrupt(group, &error.to_string())),
            }
        }
        ReadResult::WrongType { found, .. } => {
            let what = format!("the key holds a {found}, not a hash");
            Presence::Unhealthy(CoordinatorError::corrupt(group, &what))
        }
        ReadResult::Missing { tombstone, .. } => {
            if tombstone.is_some_and(|tombstone| tombstone.belongs_to(group)) {
                return Ok(Presence::Absent(DELETED));
            }
            let known = services.registry.is_known_to_exist(group)
                || services.store.index_contains(group).await.map_err(|error| store_error(group, &error))?;
            if known {
                Presence::Unhealthy(CoordinatorError::missing(group))
            } else {
                Presence::Absent("no such group exists")
            }
        }
    })
}

/// Wakes the actor if a deadline has passed. The instance that served the group may have died, and
/// the local actor may not know about its members yet.
fn request_tick_if_overdue(services: &Services, group: &Group, now: Timestamp) {
    let timing = &services.settings.timing;
    if group.next_deadline(timing).is_some_and(|deadline| deadline <= now)
        && let Some(handle) = services.registry.get(&group.key)
    {
        handle.inbox.request_tick();
    }
}

pub(crate) async fn group(services: &Arc<Services>, group: &GroupKey) -> Result<Group, CoordinatorError> {
    Ok(snapshot(services, group).await?.group)
}

pub(crate) async fn snapshot(
    services: &Arc<Services>,
    group: &GroupKey,
) -> Result<GroupSnapshot, CoordinatorError> {
    match presence(services, group).await? {
        Presence::Healthy(found, now, invalid_mutex) => {
            let blocked = blocked::write_blocker(services, group, invalid_mutex).await;
            // Heartbeats cannot be stored while writes are blocked. Freeze the clock so that
            // members do not appear overdue.
            let actor = services.registry.get(group);
            let is_blocked =
                blocked.is_some() || actor.is_some_and(|actor| actor.status.stats().error.is_some());
            let read_at = if is_blocked { found.updated_at } else { now.max(found.updated_at) };
            let (expiry_suspended_until, is_served_elsewhere) = expiry_status(services, &found, read_at);
            Ok(GroupSnapshot { group: *found, read_at, expiry_suspended_until, is_served_elsewhere, blocked })
        }
        Presence::Unhealthy(error) => Err(error),
        Presence::Absent(_) => Err(CoordinatorError::not_found(group)),
    }
}

/// Returns [`GroupSnapshot::expiry_suspended_until`] and [`GroupSnapshot::is_served_elsewhere`].
fn expiry_status(services: &Services, group: &Group, now: Timestamp) -> (Option<Timestamp>, bool) {
    let lease = services.lease();
    let at = Instant::now();
    let written_ago = Duration::from_millis(u64::try_from(now.since(group.updated_at)).unwrap_or(0));
    // An actor that has not started yet will begin with a full grace period.
    let (mut grace_end, mut is_served_elsewhere) = (at + lease, false);
    if let Some(handle) = services.registry.get(&group.key) {
        let stats = handle.status.stats();
        grace_end = stats.expiry_resumes_at.unwrap_or(grace_end);
        // Writes from before the actor started may come from a previous process or the group's
        // creation. The extra second allows for comparing Redis time with the local clock.
        let since = written_ago + Duration::from_secs(1);
        let written_since_start =
            stats.started.is_some_and(|started| since < at.saturating_duration_since(started));
        let is_idle = stats.last_commit_at.is_none_or(|own| group.updated_at.since(own) > millis(lease));
        is_served_elsewhere = written_since_start && is_idle && !stats.in_txn;
        if is_served_elsewhere && let Some((seen_at, _)) = &stats.last_polled {
            // The actor's next transaction will extend the grace period in the same way.
            grace_end = grace_end.max(*seen_at + lease + version_poll_interval(lease));
        }
    }
    if is_served_elsewhere && written_ago < lease / 2 {
        return (None, true);
    }
    let remaining = millis(grace_end.saturating_duration_since(at));
    // Round up so that jitter between the two clocks does not change repeated responses.
    let at = now.plus(remaining).as_millis().saturating_add(GRACE_END_ROUNDING_MS - 1);
    let before = (remaining > 0).then(|| Timestamp::from_millis(at - at.rem_euclid(GRACE_END_ROUNDING_MS)));
    (before, is_served_elsewhere)
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Summarizes a group, even an unhealthy one.
pub(crate) async fn group_summary(
    services: &Arc<Services>,
    group: &GroupKey,
) -> Result<GroupResponse, CoordinatorError> {
    match presence(services, group).await? {
        Presence::Healthy(found, _, invalid_mutex) => {
            Ok(group_response(&found, blocked::write_blocker(services, group, invalid_mutex).await))
        }
        Presence::Unhealthy(error) => Ok(unhealthy_response(group, None, &error)),
        Presence::Absent(_) => Err(CoordinatorError::not_found(group)),
    }
}

/// Returns the deletion time from the group's tombstone.
pub(crate) async fn deleted_at(
    services: &Services,
    group: &GroupKey,
) -> Result<Option<Timestamp>, CoordinatorError> {
    let store_error =
        |error: StoreError| CoordinatorError::store_logged(&error, "read a tombstone", &group.to_string());
    Ok(match services.store.read(group).await.map_err(store_error)? {
        ReadResult::Missing { tombstone, .. } => {
            tombstone.filter(|tombstone| tombstone.belongs_to(group)).map(|tombstone| tombstone.deleted_at)
        }
        ReadResult::Metadata { .. } | ReadResult::WrongType { .. } => None,
    })
}

/// Returns each group's history entries after the given ID.
pub(crate) async fn history_since(
    services: &Arc<Services>,
    groups: &[(GroupKey, EntryId)],
    limit: usize,
) -> Result<Vec<Vec<HistoryEntry>>, CoordinatorError> {
    let store_error = |error: StoreError| CoordinatorError::store_logged(&error, "read histories", "");
    let history_since = services.store.history_after(groups, limit).await.map_err(store_error)?;
    let entry = |(id, text): (EntryId, String)| {
        let entry = serde_json::from_str(&text).unwrap_or(serde_json::Value::String(text));
        HistoryEntry { id, entry }
    };
    Ok(history_since.into_iter().map(|entries| entries.into_iter().map(entry).collect()).collect())
}

/// Returns the group's routing (protocol: "Producer routing").
pub(crate) async fn routing(
    services: &Arc<Services>,
    key: &GroupKey,
) -> Result<ProducerRouting, CoordinatorError> {
    let group = group(services, key).await?;
    if group.provisioning_pending {
        let message = format!("the streams of group {key} are still being created; try again");
        return Err(CoordinatorError::new(ErrorCode::MutexUnavailable, message));
    }
    Ok(group.routing(services.settings.timing.routing_cache_ttl_ms))
}
