//! Real Redis deployments on loopback.
//!
//! Methods that are not `async` block. Use `spawn_blocking` for slow ones, such as failovers, if
//! other tasks must keep running.

mod bus;
pub(crate) mod cluster;
pub(crate) mod commands;
pub(crate) mod haproxy;
pub(crate) mod replica;
pub(crate) mod sentinel;
pub(crate) mod server;
pub(crate) mod slot_move;
