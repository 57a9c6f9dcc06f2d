//! Tests of the library producer.

pub(crate) mod publishing;
pub(crate) mod redis;
pub(crate) mod topologies;
