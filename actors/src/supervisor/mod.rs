//! The supervisor [`actor`], and the way of a request to its group.
//!
//! The supervisor runs [`discovery`], restarts crashed group actors and manages terminating mode.
//! Requests do not pass through it: [`dispatch`] puts them into the group's inbox.

#[cfg(test)]
mod actix_assumptions;
mod actor;
mod discovery;
pub(crate) mod dispatch;
mod spawn;
mod tombstones;
