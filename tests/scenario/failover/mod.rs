//! Coordinator and Redis failures.

pub(crate) mod clocks;
pub(crate) mod cluster;
pub(crate) mod crashes;
pub(crate) mod lost_mutex;
pub(crate) mod many_coordinators;
pub(crate) mod redis_outages;
pub(crate) mod rolling_update;
pub(crate) mod sentinel;
pub(crate) mod stalls;
pub(crate) mod two_coordinators;
pub(crate) mod wait_replicas;
