//! Tests of the library consumer.

pub(crate) mod doubt;
pub(crate) mod lease;
pub(crate) mod life;
pub(crate) mod link;
pub(crate) mod long_poll;
pub(crate) mod reading;
pub(crate) mod redis;
pub(crate) mod regrant;
pub(crate) mod stop;
pub(crate) mod topologies;
