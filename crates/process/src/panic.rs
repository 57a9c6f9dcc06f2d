//! Panic logging.

use std::any::Any;

/// Installs a hook that logs panics through `tracing`.
pub fn install_hook() {
    std::panic::set_hook(Box::new(|panic| {
        let location = panic.location().map(ToString::to_string);
        let thread = std::thread::current().name().map(str::to_owned);
        tracing::error!(location, thread, reason = message(panic.payload()), "panic");
    }));
}

/// Returns the message of a panic payload.
pub fn message(payload: &(dyn Any + Send)) -> &str {
    match payload.downcast_ref::<&str>() {
        Some(text) => text,
        None => payload.downcast_ref::<String>().map_or("non-string panic payload", String::as_str),
    }
}
