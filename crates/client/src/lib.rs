//! What applications link: consumers that read the shards they were given ([`consumer`]), and producers that find the right one.
//!
//! The decisions of both are pure, events in and actions out ([`decision`], protocol 11); the rest is the runtime around them.
//! The coordinator decides which consumer may read which shard; this crate keeps what it promised to the coordinator.

#[cfg(doctest)]
#[doc = include_str!("../../../docs/consuming.md")]
struct Consuming;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/producing.md")]
struct Producing;

mod clock;
pub mod consumer;
mod coordinator;
#[cfg(feature = "https")]
mod crypto;
pub mod decision;
mod error;
pub mod producer;
mod redis;

#[cfg(feature = "https")]
pub use crypto::install_crypto_provider;
pub use error::StartError;
pub use rsc_redis::{ConnectionSettings, RedisMode, SettingNameStyle, TlsSettings};
