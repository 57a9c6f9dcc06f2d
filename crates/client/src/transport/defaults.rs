//! The check of a client that uses the default addresses, because it has no connection setting at all.

use std::time::Duration;

use super::coordinator::CoordinatorClient;
use super::redis::Redis;
use crate::error::{RequestError, StartError};

/// How long a program at the coordinator's default address may take to answer.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Fails unless both servers answer, if they are the default ones.
///
/// A client waits for a server in its settings. If a default one is missing, the likely cause is a
/// forgotten variable, and no wait would help.
pub(crate) async fn check(coordinator: &CoordinatorClient, redis: &Redis) -> Result<(), StartError> {
    if !coordinator.is_default() {
        return Ok(());
    }
    if let Err(error) = coordinator.routing(None, CHECK_TIMEOUT).await
        && is_unanswered(&error)
    {
        return Err(StartError::DefaultCoordinator(error));
    }
    redis.connect().await.map_err(StartError::DefaultRedis)
}

/// Returns whether nothing has answered a request, or a program that is not a coordinator.
pub(super) fn is_unanswered(error: &RequestError) -> bool {
    match error {
        RequestError::Transport { .. } | RequestError::NotCoordinator { .. } => true,
        // Many web servers use the default port, and their errors have no code.
        RequestError::Status { .. } => error.code().is_none(),
        _ => false,
    }
}
