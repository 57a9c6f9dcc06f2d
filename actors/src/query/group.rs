//! Queries about a single group.

use std::time::{Duration, Instant};

use rsc_core::Group;
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::monitoring::{EntryId, HistoryEntry};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_store::{ReadResult, StoreError};

use super::presence::{Presence, presence};
use super::views::group_response;
use super::{blocked, views};
use crate::error::{CoordinatorError, Result};
use crate::group::grace::version_poll_interval;
use crate::message::unhealthy_response;
use crate::runtime::time::{duration_between, millis};
use crate::services::Services;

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
    pub is_served_by_other_instance: bool,
}

pub(crate) async fn metadata(services: &Services, group: &GroupKey) -> Result<Group> {
    Ok(snapshot(services, group).await?.group)
}

pub(crate) async fn snapshot(services: &Services, group: &GroupKey) -> Result<GroupSnapshot> {
    match presence(services, group).await? {
        Presence::Healthy(found, now, invalid_mutex) => {
            let blocked = blocked::write_blocker(services, group, invalid_mutex).await;
            // Heartbeats cannot be stored while writes are blocked. Freeze the clock so that
            // members do not appear overdue.
            let actor = services.registry.get(group);
            let is_blocked =
                blocked.is_some() || actor.is_some_and(|actor| actor.status.stats().error.is_some());
            let read_at = if is_blocked { found.updated_at } else { now.max(found.updated_at) };
            let (expiry_suspended_until, is_served_by_other_instance) =
                expiry_status(services, &found, read_at);
            Ok(GroupSnapshot {
                group: *found,
                read_at,
                expiry_suspended_until,
                is_served_by_other_instance,
                blocked,
            })
        }
        Presence::Unhealthy(error) => Err(error),
        Presence::Absent(_) => Err(CoordinatorError::not_found(group)),
    }
}

/// Returns [`GroupSnapshot::expiry_suspended_until`] and [`GroupSnapshot::is_served_by_other_instance`].
fn expiry_status(services: &Services, group: &Group, now: Timestamp) -> (Option<Timestamp>, bool) {
    let lease = services.settings.lease_of(Some(group));
    let at = Instant::now();
    let written_ago = duration_between(group.updated_at, now);
    // An actor that has not started yet will begin with a full grace period.
    let (mut grace_end, mut is_served_by_other_instance) = (at + lease, false);
    if let Some(handle) = services.registry.get(&group.key) {
        let stats = handle.status.stats();
        grace_end = stats.expiry_resumes_at.unwrap_or(grace_end);
        // Writes from before the actor started may come from a previous process or the group's
        // creation. The extra second allows for comparing Redis time with the local clock.
        let since = written_ago + Duration::from_secs(1);
        let written_since_start =
            stats.started.is_some_and(|started| since < at.saturating_duration_since(started));
        let is_idle = stats.last_commit_at.is_none_or(|own| group.updated_at.since(own) > millis(lease));
        is_served_by_other_instance = written_since_start && is_idle && !stats.in_txn;
        if is_served_by_other_instance && let Some((seen_at, _)) = &stats.last_polled {
            // The actor's next transaction will extend the grace period in the same way.
            grace_end = grace_end.max(*seen_at + lease + version_poll_interval(lease));
        }
    }
    if is_served_by_other_instance && written_ago < lease / 2 {
        return (None, true);
    }
    let remaining = millis(grace_end.saturating_duration_since(at));
    // Round up so that jitter between the two clocks does not change repeated responses.
    let end = now.plus(remaining).as_millis().saturating_add(GRACE_END_ROUNDING_MS - 1);
    let until = (remaining > 0).then(|| Timestamp::from_millis(end - end.rem_euclid(GRACE_END_ROUNDING_MS)));
    (until, is_served_by_other_instance)
}

/// Summarizes a group, even an unhealthy one.
pub(crate) async fn group_summary(services: &Services, group: &GroupKey) -> Result<GroupResponse> {
    match presence(services, group).await? {
        Presence::Healthy(found, _, invalid_mutex) => {
            Ok(group_response(&found, blocked::write_blocker(services, group, invalid_mutex).await))
        }
        Presence::Unhealthy(error) => Ok(unhealthy_response(group, None, &error)),
        Presence::Absent(_) => Err(CoordinatorError::not_found(group)),
    }
}

/// Returns the deletion time from the group's tombstone.
pub(crate) async fn deleted_at(services: &Services, group: &GroupKey) -> Result<Option<Timestamp>> {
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
    services: &Services,
    groups: &[(GroupKey, EntryId)],
    limit: usize,
) -> Result<Vec<Vec<HistoryEntry>>> {
    let store_error = |error: StoreError| CoordinatorError::store_logged(&error, "read histories", "");
    let histories = services.store.history_after(groups, limit).await.map_err(store_error)?;
    Ok(histories.iter().map(|entries| entries.iter().map(views::history_entry).collect()).collect())
}
