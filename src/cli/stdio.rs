//! Writes command results and errors.

use std::io::Write;
use std::process::ExitCode;

use crate::telemetry::log_writer;

/// Writes to standard output, ignoring a closed pipe (`rsc config show | head -1`).
pub(crate) fn print(text: &str) -> anyhow::Result<ExitCode> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// Writes an error line to standard error.
pub(crate) fn print_error(message: &str) {
    log_writer::print_line(&format!("error: {message}"));
}
