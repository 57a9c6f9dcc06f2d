//! Reads (protocol 8): from the store after the request arrived, without the mutex, without writing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_core::{Group, LoadError, record};
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::monitoring::{HistoryEntry, RecordId};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{ErrorCode, GroupKey, Timestamp};
use rsc_store::{Found, StoreError};

use crate::blocked;
use crate::deletion::unhealthy;
use crate::listing::response;
use crate::refusal::Refusal;
use crate::service_watch::look_interval;
use crate::shared::Shared;
use crate::turn::DELETED;

/// To what the end of being out of service is rounded.
const STEP_MS: i64 = 100;

/// A group as it was read.
#[derive(Clone, Debug)]
pub struct Look {
    /// The record.
    pub group: Group,
    /// The store's time then; never before the record's last write, and that where nothing can be recorded.
    pub read_at: Timestamp,
    /// This instance is out of service (protocol 4.1 rule 1): it expires and fences nobody before. Another one may. `None` also while
    /// another one is at work.
    pub expires_nobody_before: Option<Timestamp>,
    /// Why nothing can be recorded of the group; nobody is expired or fenced then.
    pub blocked: Option<Refusal>,
    /// Another instance serves the group, or did until it ended: whether that one is in service is not known here.
    pub is_served_elsewhere: bool,
}

/// What a read found.
pub(crate) enum Presence {
    /// A healthy record, the store's time, and why nobody can write the record all the same, if that is so.
    Healthy(Box<Group>, Timestamp, Option<Refusal>),
    /// A record, or its absence, that needs an operator.
    Unhealthy(Refusal),
    /// Never created, deleted, or the key is another group's.
    NoGroup(&'static str),
}

fn failed(group: &GroupKey, error: &StoreError) -> Refusal {
    Refusal::store_logged(error, "read a group", &group.joined())
}

/// Looks a group up (protocol 3).
pub(crate) async fn presence(shared: &Arc<Shared>, group: &GroupKey) -> Result<Presence, Refusal> {
    let found = shared.store.read(group).await.map_err(|error| failed(group, &error))?;
    Ok(match found {
        Found::Record { now, fields, no_mutex, .. } => {
            match record::load(group, &fields, &shared.settings.timing) {
                Ok(loaded) => {
                    remind_of_overdue(shared, &loaded.group, now);
                    let blocked = no_mutex.map(|found| Refusal::no_mutex(group, &found));
                    Presence::Healthy(Box::new(loaded.group), now, blocked)
                }
                Err(LoadError::Collision { .. }) => {
                    Presence::NoGroup("no such group exists: the key is another group's")
                }
                Err(error) => Presence::Unhealthy(Refusal::corrupt(group, &error.to_string())),
            }
        }
        Found::WrongType { found, .. } => {
            let what = format!("the key holds a {found}, not a hash");
            Presence::Unhealthy(Refusal::corrupt(group, &what))
        }
        Found::Missing { tombstone, .. } => {
            if tombstone.is_some_and(|tombstone| tombstone.is_of(group)) {
                return Ok(Presence::NoGroup(DELETED));
            }
            let known = shared.registry.is_known_to_exist(group)
                || shared.store.index_contains(group).await.map_err(|error| failed(group, &error))?;
            if known {
                Presence::Unhealthy(Refusal::missing(group))
            } else {
                Presence::NoGroup("no such group exists")
            }
        }
    })
}

/// A read that shows a deadline that has passed reminds the actor: another instance may have served this group
/// and died, and then nothing else tells this one that there is somebody to expire. The read itself writes
/// nothing.
fn remind_of_overdue(shared: &Shared, group: &Group, now: Timestamp) {
    let timing = &shared.settings.timing;
    if group.next_deadline(timing).is_some_and(|deadline| deadline <= now)
        && let Some(handle) = shared.registry.get(&group.key)
    {
        handle.inbox.nudge();
    }
}

/// One group's record.
pub(crate) async fn group(shared: &Arc<Shared>, group: &GroupKey) -> Result<Group, Refusal> {
    Ok(look(shared, group).await?.group)
}

/// One group's record, and what is to be known about its instants.
pub(crate) async fn look(shared: &Arc<Shared>, group: &GroupKey) -> Result<Look, Refusal> {
    match presence(shared, group).await? {
        Presence::Healthy(found, now, no_mutex) => {
            let blocked = blocked::why(shared, group, no_mutex).await;
            // Where nothing can be recorded no heartbeat can be: that none is on record says nothing about members.
            let actor = shared.registry.get(group);
            let is_blocked =
                blocked.is_some() || actor.is_some_and(|actor| actor.status.facts().health.is_some());
            let read_at = if is_blocked { found.updated_at } else { now.max(found.updated_at) };
            let (expires_nobody_before, is_served_elsewhere) = service(shared, &found, read_at);
            Ok(Look { group: *found, read_at, expires_nobody_before, is_served_elsewhere, blocked })
        }
        Presence::Unhealthy(refusal) => Err(refusal),
        Presence::NoGroup(_) => Err(Refusal::not_found(group)),
    }
}

/// When this instance may expire members again, `None`: it may, or another one is at work; and whether another one serves the group.
fn service(shared: &Shared, group: &Group, now: Timestamp) -> (Option<Timestamp>, bool) {
    let lease = shared.lease();
    let at = Instant::now();
    let written_ago = Duration::from_millis(u64::try_from(now.since(group.updated_at)).unwrap_or(0));
    // An actor that has yet to start will be out of service for one lease.
    let (mut from, mut is_served_elsewhere) = (at + lease, false);
    if let Some(handle) = shared.registry.get(&group.key) {
        let facts = handle.status.facts();
        from = facts.in_service_from.unwrap_or(from);
        // What was written before may be the work of a process that this one has replaced, or the group's creation. Two clocks
        // meet here.
        let since = written_ago + Duration::from_secs(1);
        let is_since = facts.started.is_some_and(|started| since < at.saturating_duration_since(started));
        let is_idle = facts.last_commit_at.is_none_or(|own| group.updated_at.since(own) > millis(lease));
        is_served_elsewhere = is_since && is_idle && !facts.in_turn;
        if is_served_elsewhere && let Some((seen_at, _)) = &facts.sighted {
            // As its next turn will have it.
            from = from.max(*seen_at + lease + look_interval(lease));
        }
    }
    if is_served_elsewhere && written_ago < lease / 2 {
        return (None, true);
    }
    let left = millis(from.saturating_duration_since(at));
    // Two clocks meet here: rounded up, so that whoever asks again is told the same.
    let at = now.plus(left).as_millis().saturating_add(STEP_MS - 1);
    let before = (left > 0).then(|| Timestamp::from_millis(at - at.rem_euclid(STEP_MS)));
    (before, is_served_elsewhere)
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// One group at a glance, unhealthy ones too.
pub(crate) async fn group_summary(shared: &Arc<Shared>, group: &GroupKey) -> Result<GroupResponse, Refusal> {
    match presence(shared, group).await? {
        Presence::Healthy(found, _, no_mutex) => {
            Ok(response(&found, blocked::why(shared, group, no_mutex).await))
        }
        Presence::Unhealthy(refusal) => Ok(unhealthy(group, None, &refusal)),
        Presence::NoGroup(_) => Err(Refusal::not_found(group)),
    }
}

/// When a group was deleted, by its tombstone.
pub(crate) async fn deleted_at(shared: &Shared, group: &GroupKey) -> Result<Option<Timestamp>, Refusal> {
    let failed = |error: StoreError| {
        Refusal::store_logged(&error, "look whether a group was deleted", &group.to_string())
    };
    Ok(match shared.store.read(group).await.map_err(failed)? {
        Found::Missing { tombstone, .. } => {
            tombstone.filter(|tombstone| tombstone.is_of(group)).map(|tombstone| tombstone.deleted_at)
        }
        Found::Record { .. } | Found::WrongType { .. } => None,
    })
}

/// What was added to histories.
pub(crate) async fn news(
    shared: &Arc<Shared>,
    groups: &[(GroupKey, RecordId)],
    limit: usize,
) -> Result<Vec<Vec<HistoryEntry>>, Refusal> {
    let failed = |error: StoreError| Refusal::store_logged(&error, "read histories", "");
    let news = shared.store.news(groups, limit).await.map_err(failed)?;
    let entry = |(id, text): (RecordId, String)| {
        let entry = serde_json::from_str(&text).unwrap_or(serde_json::Value::String(text));
        HistoryEntry { id, entry }
    };
    Ok(news.into_iter().map(|entries| entries.into_iter().map(entry).collect()).collect())
}

/// What producers of a group are told (protocol 7).
pub(crate) async fn routing(shared: &Arc<Shared>, key: &GroupKey) -> Result<ProducerRouting, Refusal> {
    let group = group(shared, key).await?;
    if group.provisioning_pending {
        let message = format!("the streams of group {key} are still being created: try again");
        return Err(Refusal::new(ErrorCode::MutexUnavailable, message));
    }
    Ok(group.routing(shared.settings.timing.routing_cache_ttl_ms))
}
