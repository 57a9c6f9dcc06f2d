//! Tests of `rsc relay` against real PostgreSQL, PgBouncer, Redis and coordinators.
#![cfg(target_os = "linux")]
#![allow(clippy::panic, clippy::print_stderr, clippy::unwrap_used, reason = "test helpers may panic")]

mod connections;
mod database_faults;
mod fixture;
mod guides;
mod headers;
mod lease;
mod lost_writes;
mod postgres;
mod publishing;
mod redis_faults;
mod scheduled;
mod setup;
