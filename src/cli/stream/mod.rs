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
    let message = match error {
        StartError::InvalidSetting { setting, reason } => {
            let flag = match setting {
                "bearer_token" => "token",
                "redis" => "redis-url",
                "trim" => "max-len",
                setting => &setting.replace('_', "-"),
            };
            format!("--{flag}: {reason}")
        }
        StartError::CoordinatorUrl(error) => format!("--coordinator: {error}"),
        StartError::CoordinatorTls(error) => format!("--coordinator-ca-file: {error}"),
        other => return other.into(),
    };
    UsageError::new(message).into()
}
