//! Components shared by both worlds.

pub mod actor;
pub(crate) mod clock;
pub(crate) mod consumer;
pub(crate) mod host;
pub(crate) mod invariants;
pub(crate) mod legacy_client;
pub mod plan;
pub(crate) mod queue;
pub(crate) mod redis;
pub(crate) mod rng;
