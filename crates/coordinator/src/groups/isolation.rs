//! Refuses the first stream of a deployment whose Redis users can reach another deployment's streams, and
//! reports that risk (protocol: "Deployments").
//!
//! Every connection starts in database 0, and most servers have no ACL rule that denies it.

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_protocol::problems::Problem;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{StoreError, report_progress};

use super::default_retention::existing_shards;
use crate::monitoring::problems::isolation::{CURE, RISK, isolation_problem};

/// Reads the claim of database 0 with this instance's login, and describes the risk if there is one.
///
/// # Errors
/// Fails if Redis is unavailable.
pub(super) async fn find_problem(storage: &Storage) -> std::result::Result<Option<Problem>, StoreError> {
    let Some(messages) = storage.store.message_store() else { return Ok(None) };
    let own_claim = storage.settings.deployment.as_ref().and_then(|identity| identity.claim.as_ref());
    let other_claim = messages.claim_in_database_0().await?;
    Ok(isolation_problem(own_claim.map(|claim| claim.id.as_str()), other_claim.as_deref()))
}

/// Fails if `first_group` would start the first stream of a deployment that can reach another one.
///
/// # Errors
/// `REDIS_NOT_ISOLATED`, or `REDIS_UNAVAILABLE` if database 0 cannot be checked.
pub(super) async fn ensure_isolated(
    storage: &Storage,
    first_group: &GroupKey,
    shard_count: u32,
) -> Result<()> {
    let Some(messages) = storage.store.message_store() else { return Ok(()) };
    let prefix = first_group.stream_prefix();
    let failed = |error| CoordinatorError::store_logged(&error, "check database 0 of Redis", prefix);
    let found = find_problem(storage).await;
    if matches!(found, Ok(None)) {
        return Ok(());
    }
    report_progress();
    // The passwords of a deployment that is in use have been handed out, so a refusal would only add an outage.
    let has_groups = !storage.store.index().await.map_err(failed)?.is_empty();
    if has_groups || !existing_shards(storage, messages, first_group, shard_count).await?.is_empty() {
        return Ok(());
    }
    found.map_err(failed)?;
    let message = format!("stream {prefix} was not created: {RISK}");
    Err(CoordinatorError::new(ErrorCode::RedisNotIsolated, message).with_hint(CURE))
}
