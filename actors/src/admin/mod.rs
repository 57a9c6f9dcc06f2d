//! Admin operations that run outside a group actor.

pub(crate) mod controls;
pub(crate) mod create;
pub(crate) mod reserve;
pub(crate) mod skip_wait;
pub(crate) mod task;
pub(crate) mod validate;
