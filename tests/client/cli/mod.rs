//! Tests of `rsc consume` and `rsc produce`.

#[cfg(target_os = "linux")]
mod blocked_log;
#[cfg(target_os = "linux")]
mod blocked_stderr;
mod child;
mod connection;
mod consume;
mod environment;
pub(crate) mod fixture;
mod other_readers;
mod produce;
mod redis_login;
#[cfg(target_os = "linux")]
mod slow_dns;
mod trimmed;
#[cfg(target_os = "linux")]
mod will;
