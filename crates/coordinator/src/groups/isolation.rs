//! Refuses the first stream of a deployment whose Redis users can reach another deployment's streams, and
//! reports that risk (protocol: "Deployments").
//!
//! Every connection starts in database 0, and most servers have no ACL rule that denies it.

use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::Storage;
use rsc_protocol::problems::{Action, Problem, ProblemKind, Severity, capitalized, sentence};
use rsc_protocol::{ErrorCode, GroupKey, ShardSet};
use rsc_store::{StoreError, report_progress};

use super::default_retention::existing_shards;

const RISK: &str = "another deployment uses database 0 of this Redis, which every Redis user can reach, so the \
                    passwords of this deployment open that one's streams";
const CURE: &str = "first delete this deployment's Redis users with ACL DELUSER and CONFIG REWRITE. Then give \
                    it a server of its own, or move the other deployment out of database 0";

/// Describes the risk, if the claim that the deployment `id` can read in database 0 is not its own.
#[must_use]
pub fn isolation_problem(id: Option<&str>, claim_in_database_0: Option<&str>) -> Option<Problem> {
    claim_in_database_0.filter(|owner| Some(*owner) != id)?;
    let title = "Redis users can reach another deployment";
    let problem =
        Problem::new(ProblemKind::RedisIsolation, Severity::Warning, ShardSet::new(), title, sentence(RISK));
    Some(problem.with_next_step(capitalized(CURE), Action::ShowHealth))
}

/// Reads the claim of database 0 with this instance's login, and describes the risk if there is one.
///
/// # Errors
/// Fails if Redis is unavailable.
pub(crate) async fn find_problem(storage: &Storage) -> std::result::Result<Option<Problem>, StoreError> {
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
