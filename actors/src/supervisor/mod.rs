//! The supervisor actor: starts group actors, restarts crashed ones and repairs the group index.

pub(crate) mod actor;
mod discovery;
pub(crate) mod spawn;
