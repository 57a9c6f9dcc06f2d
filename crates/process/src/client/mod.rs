//! The flags, logs and status server of the commands that run the client library: `rsc consume`,
//! `rsc produce`, `rsc relay` and `rsc sidecar`.

pub mod consumer_arguments;
pub mod consumer_log;
pub mod counter;
pub mod delivery_log;
pub mod http_server;
pub mod producer_arguments;
pub mod status;

use std::process::ExitCode;

use anyhow::Context;
use bytesize::ByteSize;
use rsc_client::{NameStyle, StartError};
use tokio::runtime::Builder;

use crate::args::UsageError;
use crate::logging::{LogFormat, init_logging};
use crate::{open_files, panic};

/// Sets up logging and runs `command` on a new runtime.
///
/// # Errors
/// Fails if logging or the runtime cannot start, or if `command` fails.
pub fn block_on(
    log_format: LogFormat,
    log_filter: &str,
    command: impl Future<Output = anyhow::Result<ExitCode>>,
) -> anyhow::Result<ExitCode> {
    block_on_runtime(Builder::new_multi_thread(), log_format, log_filter, command)
}

/// Like [`block_on`], on the kind of runtime that `builder` creates.
///
/// # Errors
/// Fails if logging or the runtime cannot start, or if `command` fails.
pub fn block_on_runtime(
    mut builder: Builder,
    log_format: LogFormat,
    log_filter: &str,
    command: impl Future<Output = anyhow::Result<ExitCode>>,
) -> anyhow::Result<ExitCode> {
    init_logging(log_format, log_filter)?;
    panic::install_exiting_hook();
    open_files::raise_limit();
    let runtime = builder.enable_all().build().context("failed to start the runtime")?;
    let result = runtime.block_on(command);
    // Do not wait for a stuck handler.
    runtime.shutdown_background();
    result
}

/// Converts a startup error, naming the CLI flag instead of the builder method.
pub fn start_error(error: StartError) -> anyhow::Error {
    match error {
        StartError::InvalidSetting { .. } | StartError::Connection { .. } => {
            UsageError::new(error.describe(NameStyle::Flags)).into()
        }
        other => other.into(),
    }
}

fn byte_count(size: ByteSize) -> usize {
    usize::try_from(size.as_u64()).unwrap_or(usize::MAX)
}
