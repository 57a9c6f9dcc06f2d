//! Tests of `rsc consume` and `rsc produce`.

pub(crate) mod blocked_log;
pub(crate) mod blocked_stderr;
pub(crate) mod connection;
pub(crate) mod consume;
pub(crate) mod produce;
