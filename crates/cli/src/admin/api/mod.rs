//! HTTP client of the admin commands.

pub(crate) mod client;
pub(crate) mod session;
