//! Deletes a group (protocol: "Group lifecycle").
//!
//! A tombstone makes a recreated group start with higher epochs and versions.

use std::time::Duration;

use rsc_group_core::{Command, StoreVersion, Tombstone, check_plan, lifecycle, plan_of_deletion};
use rsc_protocol::Timestamp;
use rsc_protocol::admin::{DeleteGroupRequest, GroupResponse};
use rsc_store::confirmed;

use super::context::{Txn, TxnOutcome};
use super::lock::{self, LoadResult, UnusableKey};
use super::tombstone::CounterBounds;
use crate::error::{CoordinatorError, Result, TxnError};
use crate::group::engine;
use crate::handle::message::{Reply, Request, Response, unhealthy_response};
use crate::metrics;
use crate::storage::{Storage, index, manifest};

/// The newest entry is normally enough; the rest allow for malformed ones.
const HISTORY_ENTRIES_TO_READ: usize = 16;

struct DeletePlan {
    /// The version to delete, or `None` to delete whatever the key holds.
    expected: Option<StoreVersion>,
    tombstone: Tombstone,
    response: Box<GroupResponse>,
}

enum Deletion {
    Done(Box<GroupResponse>),
    /// An earlier attempt deleted the group, and a new group has taken its key since.
    Recreated(Box<GroupResponse>),
    /// A dry run found that the group can be deleted.
    Planned(Box<GroupResponse>),
    Rejected(CoordinatorError),
}

pub(super) async fn run(
    storage: &Storage,
    txn: &mut Txn<'_>,
    request: &DeleteGroupRequest,
) -> (TxnOutcome, Reply) {
    let group = txn.group;
    let mut unconfirmed = None;
    let (outcome, reply) = loop {
        let attempted = attempt(storage, txn, request, &mut unconfirmed);
        let result = if request.dry_run { attempted.await } else { confirmed(attempted).await };
        lock::unlock_if_held(txn).await;
        break match result {
            Ok(Deletion::Done(response)) => {
                index::remove(storage, group).await;
                storage.trackers.replication.remove(group);
                (TxnOutcome::Deleted, Ok(Response::Deleted(response)))
            }
            Ok(Deletion::Recreated(response) | Deletion::Planned(response)) => {
                (TxnOutcome::Completed, Ok(Response::Deleted(response)))
            }
            Ok(Deletion::Rejected(error)) => (TxnOutcome::Completed, Err(error)),
            Err(error) => {
                let Err(error) = txn.prepare_retry(error) else { continue };
                let reply = Request::Delete(request.clone()).error_reply(&error, group, txn.timing());
                (txn.fail(error), reply)
            }
        };
    };
    let DeleteGroupRequest { requested_by, reason, force, dry_run, .. } = request;
    if *dry_run {
        return (outcome, reply);
    }
    metrics::admin_operation("delete", &reply);
    match &reply {
        Ok(_) => tracing::info!(%group, requested_by, reason, force, "group deleted"),
        Err(error) => error.log_admin_failure("delete", group, requested_by),
    }
    (outcome, reply)
}

/// Makes one attempt. `unconfirmed` is the plan of the last attempt whose write got no reply.
async fn attempt(
    storage: &Storage,
    txn: &mut Txn<'_>,
    request: &DeleteGroupRequest,
    unconfirmed: &mut Option<DeletePlan>,
) -> Result<Deletion, TxnError> {
    let (lock, loaded) = lock::acquire(txn).await?;
    if let Some(deletion) = unconfirmed.as_ref().and_then(|plan| recover(txn, plan, &loaded)) {
        return Ok(deletion);
    }
    let plan = match loaded {
        Ok(()) => match plan_valid(txn, request.force, lock.now) {
            Ok(plan) => plan,
            Err(error) => return Ok(Deletion::Rejected(error)),
        },
        Err(key) => plan_unusable(storage, txn, key, request.force, lock.now).await?,
    };
    let readable = txn.state.cache.valid().filter(|_| plan.expected.is_some());
    let limit = plan_of_deletion(readable.map(|stored| &stored.group), request.from_redis, lock.now);
    if request.dry_run {
        let response = GroupResponse { confirm_with: Some(limit.into()), ..*plan.response };
        return Ok(Deletion::Planned(Box::new(response)));
    }
    if let Err(error) = check_plan(request.plan.as_ref(), &limit, format!("group {}", txn.group)) {
        return Ok(Deletion::Rejected(error.into()));
    }
    // The group's shards and dead letters outlive its metadata.
    let metadata = txn.state.cache.last_seen().map(|seen| &seen.group);
    manifest::record_group(storage, txn.group, metadata, lock.now).await.map_err(TxnError::Store)?;
    let outcome = match lock.renew_if_needed(txn).await {
        Ok(()) => storage.store.delete(txn.group, &lock.token, plan.expected.as_ref(), &plan.tombstone).await,
        Err(not_sent) => not_sent,
    };
    lock::after_write(txn, &outcome);
    match txn.check_write(outcome) {
        Ok(_) => Ok(Deletion::Done(plan.response)),
        Err(error @ TxnError::OutcomeUnknown(_)) => {
            *unconfirmed = Some(plan);
            Err(error)
        }
        Err(error) => Err(error),
    }
}

/// Returns the result of `plan` if the stored state shows that it was applied.
fn recover(txn: &Txn<'_>, plan: &DeletePlan, loaded: &LoadResult) -> Option<Deletion> {
    let response = plan.response.clone();
    match loaded {
        Ok(()) => {
            // A group's creation time is never before the tombstone that it replaced.
            let created_at = txn.state.cache.valid()?.group.created_at;
            let is_new = created_at >= plan.tombstone.deleted_at && created_at != response.created_at;
            is_new.then_some(Deletion::Recreated(response))
        }
        Err(UnusableKey::Missing { tombstone }) => {
            (tombstone.as_deref() == Some(&plan.tombstone)).then_some(Deletion::Done(response))
        }
        Err(UnusableKey::Collision) => Some(Deletion::Recreated(response)),
        Err(UnusableKey::Corrupt { .. }) => None,
    }
}

fn plan_valid(txn: &Txn<'_>, force: bool, now: Timestamp) -> Result<DeletePlan> {
    let loaded = txn.state.cache.valid().ok_or_else(CoordinatorError::internal)?;
    if txn.state.lost_version.is_some() {
        // The next transaction starts the correction.
        return Err(CoordinatorError::in_correction(txn.group));
    }
    // Run maintenance first, so that members with expired leases do not block the deletion.
    let maintained = engine::decide_uncached(txn.env, txn.state, loaded, Command::Tick, now);
    let group = maintained.as_ref().map_or(&loaded.group, |decision| &decision.group);
    Ok(DeletePlan {
        expected: Some(loaded.store_version.clone()),
        tombstone: lifecycle::delete(group, &loaded.store_version, now, force)?,
        response: Box::new(loaded.group.response()),
    })
}

/// Plans the deletion of missing metadata or, with `force`, corrupt metadata.
async fn plan_unusable(
    storage: &Storage,
    txn: &Txn<'_>,
    key: UnusableKey,
    force: bool,
    now: Timestamp,
) -> Result<DeletePlan, TxnError> {
    let stored_version = match &key {
        UnusableKey::Corrupt { version, .. } => version.clone(),
        _ => None,
    };
    let error = match key.classify(txn).await {
        error @ TxnError::Missing => error,
        error @ TxnError::Corrupt(_) if force => error,
        error => return Err(error),
    };
    // A peer may have served the group last, so the cache alone is not enough.
    let history =
        storage.store.history(txn.group, None, HISTORY_ENTRIES_TO_READ).await.map_err(TxnError::Store)?;
    let mut bounds = CounterBounds::from_history(history.entries.iter().map(|(_, json)| json.as_str()), now);
    bounds.include_state(txn.state);
    if let Some(version) = &stored_version {
        bounds.include_version(version);
    }
    let last_seen = txn.state.cache.last_seen().map(|seen| seen.group.response());
    Ok(DeletePlan {
        expected: None,
        tombstone: bounds.into_tombstone(
            txn.group,
            now,
            Duration::from_millis(txn.state.grace.longest_lease_ms()),
        ),
        response: Box::new(unhealthy_response(txn.group, last_seen, &error.to_api_error(txn.group))),
    })
}
