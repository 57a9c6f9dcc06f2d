//! Admin operations that run outside a group actor.

pub(crate) mod create;
pub(crate) mod reserve;
