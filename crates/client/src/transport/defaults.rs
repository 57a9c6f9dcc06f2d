//! The addresses of a client that was given no connection setting at all.
//!
//! Such a client reads the environment. Only if that has no connection setting either does it use the
//! loopback addresses. One address, credential or CA file is enough to require all addresses, so a password
//! never goes to a default address, and a process that is half configured does not use a local server.

use std::env;
use std::time::Duration;

use rsc_redis::{ConnectionSettings, RedisVariables, SettingNameStyle};

use super::coordinator::{CoordinatorClient, CoordinatorSettings};
use super::redis::Redis;
use crate::credentials::Kind;
use crate::error::{RequestError, StartError};

const COORDINATOR_URL: &str = "http://127.0.0.1:8080";
const REDIS_URL: &str = "redis://127.0.0.1:6379";
const COORDINATOR_VARIABLES: [&str; 5] =
    ["RSC_COORDINATOR", "RSC_COORDINATOR_CA_FILE", "RSC_TOKEN", "RSC_USER", "RSC_PASSWORD"];
/// How long a program at the coordinator's default address may take to answer.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether the environment has any connection setting. An empty variable counts as unset.
pub(crate) fn has_variables() -> bool {
    let redis_variables = RedisVariables::SETTINGS.map(|setting| setting.name(SettingNameStyle::Environment));
    let is_set = |name: &str| env::var_os(name).is_some_and(|value| !value.is_empty());
    COORDINATOR_VARIABLES.into_iter().any(is_set) || redis_variables.iter().any(|name| is_set(name))
}

fn is_unset(settings: &CoordinatorSettings) -> bool {
    settings.urls.is_empty()
        && settings.ca_file.is_none()
        && matches!(settings.credentials.0, Kind::Anonymous)
}

/// Completes the settings of a client that needs no Redis, if it has none.
pub(crate) fn apply_to_coordinator(coordinator: &mut CoordinatorSettings) -> Result<(), StartError> {
    if !is_unset(coordinator) {
        return Ok(());
    }
    if has_variables() {
        *coordinator = CoordinatorSettings::from_env()?;
    } else {
        coordinator.urls.push(COORDINATOR_URL.to_owned());
        coordinator.is_default = true;
    }
    Ok(())
}

/// Completes the settings of a consumer or producer, if it has none.
pub(crate) fn apply(
    coordinator: &mut CoordinatorSettings,
    redis: &mut Option<ConnectionSettings>,
) -> Result<(), StartError> {
    if !is_unset(coordinator) || redis.is_some() {
        return Ok(());
    }
    apply_to_coordinator(coordinator)?;
    *redis = Some(if coordinator.is_default { REDIS_URL.into() } else { ConnectionSettings::from_env()? });
    Ok(())
}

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Credentials;

    #[test]
    fn any_setting_rules_out_the_default_addresses() {
        let none = CoordinatorSettings::default;
        for (mut coordinator, mut redis) in [
            (CoordinatorSettings { urls: vec!["http://a".to_owned()], ..none() }, None),
            (CoordinatorSettings { credentials: Credentials::token("secret"), ..none() }, None),
            (CoordinatorSettings { ca_file: Some("ca.pem".into()), ..none() }, None),
            (none(), Some(ConnectionSettings::new("redis://a"))),
        ] {
            let before = (coordinator.urls.clone(), redis.is_some());
            apply(&mut coordinator, &mut redis).unwrap();
            assert_eq!((coordinator.urls, redis.is_some()), before);
        }
    }
}
