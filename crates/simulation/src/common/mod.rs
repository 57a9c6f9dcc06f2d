//! Components shared by both worlds.

pub(crate) mod consumer;
pub(crate) mod grace;
pub(crate) mod legacy_client;
pub(crate) mod redis;
pub(crate) mod rng;
