//! `rsc consume` and `rsc produce`, which expose the client library for demos and tests.

pub(crate) mod connection;
pub(crate) mod consume;
pub(crate) mod delivery_log;
mod message_source;
pub(crate) mod produce;

use rsc_client::StartError;

use crate::cli::maintenance::UsageError;

/// Converts a startup error, naming the CLI flag instead of the builder method.
pub(crate) fn start_error(error: StartError) -> anyhow::Error {
    match error {
        StartError::InvalidSetting { setting, reason } => {
            let flag = match setting {
                "bearer_token" => "token".to_owned(),
                "redis" => "redis-url".to_owned(),
                "trim" => "max-len".to_owned(),
                setting => setting.replace('_', "-"),
            };
            UsageError::new(format!("--{flag}: {reason}")).into()
        }
        other => other.into(),
    }
}
