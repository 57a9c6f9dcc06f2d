//! Client library for sharded Redis Streams coordinated by `rsc`.
//!
//! - [`consumer`] joins a consumer group and handles messages from its assigned shards.
//! - [`producer`] publishes each message to the shard for its partition key.
//!
//! Both drive an I/O-free state machine (`state`) and reach the coordinator and Redis through
//! `transport`. Enable the `https` feature for `https://` coordinator URLs.

#[cfg(doctest)]
#[doc = include_str!("../../../docs/consuming.md")]
struct Consuming;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/producing.md")]
struct Producing;

mod clock;
pub mod consumer;
mod error;
pub mod producer;
#[doc(hidden)]
pub mod state;
mod transport;

pub use error::StartError;
pub use rsc_protocol::FencingToken;
pub use rsc_redis::{ConnectionSettings, RedisMode, SettingNameStyle, TlsSettings};
#[cfg(feature = "https")]
pub use transport::crypto::install_crypto_provider;
