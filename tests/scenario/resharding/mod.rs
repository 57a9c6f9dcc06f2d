//! Changing the shard count.

pub(crate) mod crashes;
pub(crate) mod deletion;
pub(crate) mod drain;
pub(crate) mod lost_writes;
pub(crate) mod members;
pub(crate) mod rollback;
pub(crate) mod under_load;
