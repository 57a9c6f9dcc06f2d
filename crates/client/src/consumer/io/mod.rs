//! Executes the [core](rsc_consumer_core)'s requests on Redis.
//!
//! | Module | Does |
//! | --- | --- |
//! | `shard` | Sends one session's requests while their lease lasts |
//! | `request_slots` | Limits the requests that are in flight on one server |
//! | `windows` | Limits the bytes of messages that are on their way from one server |
//! | `requests`, `commands`, `scripts` | Turn a request into commands, and their results into its reply |
//! | `first_read` | Finds messages that were trimmed before a session began |
//! | `arrivals`, `watch_limits` | Wait for the messages of idle shards |
//! | `connections` | Shares connections among the consumers of the process |
//!
//! This module is public for the simulation, which compares its model of Redis with [`execute`]. It is not
//! a stable API.

pub(super) mod arrivals;
mod commands;
pub(super) mod connections;
mod first_read;
pub(super) mod request_slots;
mod requests;
mod scripts;
pub(super) mod shard;
mod watch_limits;
pub(super) mod windows;

pub use self::commands::Commands;
pub(crate) use self::requests::is_shard_missing;
pub use self::requests::{Connection, execute, to_request_error};
