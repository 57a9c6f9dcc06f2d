//! Panic logging.

use std::any::Any;
use std::panic::PanicHookInfo;

use crate::log_writer;

/// Installs a hook that logs panics through `tracing`.
pub fn install_hook() {
    std::panic::set_hook(Box::new(log));
}

/// Like [`install_hook`], and a panic then ends the process with the exit code 1.
///
/// It is for a command that does not restart its tasks, and would otherwise live on without one of them.
pub(crate) fn install_exiting_hook() {
    std::panic::set_hook(Box::new(|panic| {
        log(panic);
        log_writer::flush();
        std::process::exit(1);
    }));
}

fn log(panic: &PanicHookInfo<'_>) {
    let location = panic.location().map(ToString::to_string);
    let thread = std::thread::current().name().map(str::to_owned);
    tracing::error!(location, thread, reason = message(panic.payload()), "panic");
}

/// Returns the message of a panic payload.
pub fn message(payload: &(dyn Any + Send)) -> &str {
    match payload.downcast_ref::<&str>() {
        Some(text) => text,
        None => payload.downcast_ref::<String>().map_or("non-string panic payload", String::as_str),
    }
}
