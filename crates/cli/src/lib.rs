//! The commands of `rsc` that only use the HTTP API or the client library.
//!
//! This crate does not depend on the server, so a command can do nothing that another program could
//! not do through the API. The `rsc` binary adds the commands that need the server's code.
//!
//! Each module imports only from those before it: `stream`, `admin`.

pub mod admin;
pub mod stream;
