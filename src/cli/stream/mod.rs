//! `rsc consume` and `rsc produce`: the client library behind two commands, as samples that run and as tools for tests.

pub(crate) mod connection;
pub(crate) mod consume;
pub(crate) mod delivery_log;
pub(crate) mod produce;
mod record_source;

use rsc_client::StartError;

use crate::cli::maintenance::UsageError;

/// What keeps a client from starting, with the flag that is meant instead of the library's setting.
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
