//! Starts group actors, restarts crashed ones and repairs the group index.

#[cfg(test)]
mod actix_assumptions;
mod actor;
mod discovery;
pub(crate) mod dispatch;
mod spawn;
mod tombstones;
