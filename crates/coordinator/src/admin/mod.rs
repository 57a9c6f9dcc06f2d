//! The parts that all admin operations share.

pub(crate) mod placement;
pub(crate) mod plan;
pub(crate) mod task;
pub(crate) mod validate;
pub(crate) mod warnings;
