//! Executes the [core](super::core)'s requests on Redis.
//!
//! | Module | Does |
//! | --- | --- |
//! | `shard` | Sends one session's requests while their lease lasts |
//! | `requests`, `commands`, `scripts` | Turn a request into commands, and their results into its reply |
//! | `arrivals`, `watch_limits` | Wait for the messages of idle shards |
//!
//! This module is public for the simulation, which compares its model of Redis with [`execute`]. It is not
//! a stable API.

pub(super) mod arrivals;
mod commands;
mod requests;
mod scripts;
pub(super) mod shard;
mod watch_limits;

pub use self::commands::Commands;
pub use self::requests::{Connection, execute};
