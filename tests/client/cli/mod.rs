//! Tests of `rsc consume` and `rsc produce`.

mod blocked_log;
mod blocked_stderr;
mod connection;
mod consume;
pub(crate) mod fixture;
mod listen;
mod produce;
mod redis_login;
mod restart;
