//! Threads, timeouts and shutdown.

pub(crate) mod arbiters;
pub(crate) mod shutdown;
pub(crate) mod timeout;
pub(crate) mod watchdog;
