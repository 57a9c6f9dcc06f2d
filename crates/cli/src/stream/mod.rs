//! `rsc consume` and `rsc produce`, which run the client library.

pub mod consume;
mod message_source;
pub mod produce;
mod window;
