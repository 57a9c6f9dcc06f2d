//! Reads (protocol 8): from the store after the request arrived, without the mutex, without writing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_core::{Group, LoadError, record};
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

/// To what the end of being out of service is rounded.
const GRACE_END_ROUNDING_MS: i64 = 100;

/// A group as it was read.
#[derive(Clone, Debug)]
pub struct GroupSnapshot {
    /// The record.
    pub group: Group,
    /// The store's time then; never before the record's last write, and that where nothing can be recorded.
    pub read_at: Timestamp,
    /// This instance is out of service (protocol 4.1 rule 1): it expires and fences nobody before. Another one may. `None` also while
    /// another one is at work.
    pub expiry_suspended_until: Option<Timestamp>,
    /// Why nothing can be recorded of the group; nobody is expired or fenced then.
    pub blocked: Option<CoordinatorError>,
    /// Another instance serves the group, or did until it ended: whether that one is in service is not known here.
    pub is_served_elsewhere: bool,
}

/// What a read found.
pub(crate) enum Presence {
    /// A healthy record, the store's time, and why nobody can write the record all the same, if that is so.
    Healthy(Box<Group>, Timestamp, Option<CoordinatorError>),
    /// A record, or its absence, that needs an operator.
    Unhealthy(CoordinatorError),
    /// Never created, deleted, or the key is another group's.
    Absent(&'static str),
}

fn store_error(group: &GroupKey, error: &StoreError) -> CoordinatorError {
    CoordinatorError::store_logged(error, "read a group", &group.hash_tag())
}

/// Looks a group up (protocol 3).
pub(crate) async fn presence(
    services: &Arc<Services>,
    group: &GroupKey,
) -> Result<Presence, CoordinatorError> {
    let found = services.store.read(group).await.map_err(|error| store_error(group, &error))?;
    Ok(match found {
        ReadResult::Metadata { now, fields, invalid_mutex_type: invalid_mutex, .. } => {
            match record::load(group, &fields, &services.settings.timing) {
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

/// A read that shows a deadline that has passed reminds the actor: another instance may have served this group
/// and died, and then nothing else tells this one that there is somebody to expire. The read itself writes
/// nothing.
fn request_tick_if_overdue(services: &Services, group: &Group, now: Timestamp) {
    let timing = &services.settings.timing;
    if group.next_deadline(timing).is_some_and(|deadline| deadline <= now)
        && let Some(handle) = services.registry.get(&group.key)
    {
        handle.inbox.request_tick();
    }
}

/// One group's record.
pub(crate) async fn group(services: &Arc<Services>, group: &GroupKey) -> Result<Group, CoordinatorError> {
    Ok(snapshot(services, group).await?.group)
}

/// One group's record, and what is to be known about its instants.
pub(crate) async fn snapshot(
    services: &Arc<Services>,
    group: &GroupKey,
) -> Result<GroupSnapshot, CoordinatorError> {
    match presence(services, group).await? {
        Presence::Healthy(found, now, invalid_mutex) => {
            let blocked = blocked::write_blocker(services, group, invalid_mutex).await;
            // Where nothing can be recorded no heartbeat can be: that none is on record says nothing about members.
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

/// When this instance may expire members again, `None`: it may, or another one is at work; and whether another one serves the group.
fn expiry_status(services: &Services, group: &Group, now: Timestamp) -> (Option<Timestamp>, bool) {
    let lease = services.lease();
    let at = Instant::now();
    let written_ago = Duration::from_millis(u64::try_from(now.since(group.updated_at)).unwrap_or(0));
    // An actor that has yet to start will be out of service for one lease.
    let (mut grace_end, mut is_served_elsewhere) = (at + lease, false);
    if let Some(handle) = services.registry.get(&group.key) {
        let stats = handle.status.stats();
        grace_end = stats.expiry_resumes_at.unwrap_or(grace_end);
        // What was written before may be the work of a process that this one has replaced, or the group's creation. Two clocks
        // meet here.
        let since = written_ago + Duration::from_secs(1);
        let written_since_start =
            stats.started.is_some_and(|started| since < at.saturating_duration_since(started));
        let is_idle = stats.last_commit_at.is_none_or(|own| group.updated_at.since(own) > millis(lease));
        is_served_elsewhere = written_since_start && is_idle && !stats.in_txn;
        if is_served_elsewhere && let Some((seen_at, _)) = &stats.last_polled {
            // As its next turn will have it.
            grace_end = grace_end.max(*seen_at + lease + version_poll_interval(lease));
        }
    }
    if is_served_elsewhere && written_ago < lease / 2 {
        return (None, true);
    }
    let remaining = millis(grace_end.saturating_duration_since(at));
    // Two clocks meet here: rounded up, so that whoever asks again is told the same.
    let at = now.plus(remaining).as_millis().saturating_add(GRACE_END_ROUNDING_MS - 1);
    let before = (remaining > 0).then(|| Timestamp::from_millis(at - at.rem_euclid(GRACE_END_ROUNDING_MS)));
    (before, is_served_elsewhere)
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// One group at a glance, unhealthy ones too.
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

/// When a group was deleted, by its tombstone.
pub(crate) async fn deleted_at(
    services: &Services,
    group: &GroupKey,
) -> Result<Option<Timestamp>, CoordinatorError> {
    let store_error = |error: StoreError| {
        CoordinatorError::store_logged(&error, "look whether a group was deleted", &group.to_string())
    };
    Ok(match services.store.read(group).await.map_err(store_error)? {
        ReadResult::Missing { tombstone, .. } => {
            tombstone.filter(|tombstone| tombstone.belongs_to(group)).map(|tombstone| tombstone.deleted_at)
        }
        ReadResult::Metadata { .. } | ReadResult::WrongType { .. } => None,
    })
}

/// What was added to histories.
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

/// What producers of a group are told (protocol 7).
pub(crate) async fn routing(
    services: &Arc<Services>,
    key: &GroupKey,
) -> Result<ProducerRouting, CoordinatorError> {
    let group = group(services, key).await?;
    if group.provisioning_pending {
        let message = format!("the streams of group {key} are still being created: try again");
        return Err(CoordinatorError::new(ErrorCode::MutexUnavailable, message));
    }
    Ok(group.routing(services.settings.timing.routing_cache_ttl_ms))
}
