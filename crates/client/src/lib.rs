//! Client library for sharded Redis Streams coordinated by `rsc`.
//!
//! - [`consumer`] joins a consumer group and handles messages from its assigned shards.
//! - [`producer`] publishes each message to the shard for its partition key.
//! - [`group`] asks how one key is doing, and retries, skips or redrives its messages.
//! - [`metrics`] exports the metrics of consumers and producers.
//! - `testing`, with the feature of that name, runs handlers against a private Redis and coordinator.
//!
//! The first two drive an I/O-free state machine (`state`) and reach the coordinator and Redis
//! through `transport`. Enable the `https` feature for `https://` coordinator URLs. The default
//! `opentelemetry` feature links handler spans to the spans that published their messages.

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

mod clock;
#[doc(hidden)]
pub mod connection;
pub mod consumer;
mod credentials;
mod error;
mod error_class;
pub mod group;
#[doc(hidden)]
pub mod http;
#[doc(hidden)]
pub mod message_id;
pub mod metrics;
#[doc(hidden)]
pub mod options;
pub mod producer;
mod readiness;
#[doc(hidden)]
pub mod state;
#[cfg(feature = "testing")]
pub mod testing;
mod trace_context;
mod transport;

pub use credentials::Credentials;
pub use error::{OtherDeployment, RequestError, SettingProblem, StartError, TokenError};
#[doc(hidden)]
pub use error_class::{ErrorClass, Failure};
#[cfg(feature = "https")]
pub use http::install_crypto_provider;
#[doc(inline)]
pub use http::{TransportError, UrlError};
pub use rsc_protocol::{ErrorCode, FencingToken};
pub use rsc_redis::{
    ConnectionSettings, NameStyle, RedisClientError, RedisMode, RedisUrl, ReplyClass, ServerError,
    SettingNames, SettingsError, TlsError, TlsSettings,
};

/// The upper bounds, in seconds, with which the CLI and the Python package export the client's
/// histograms. Configure your recorder with them to aggregate across languages.
pub const HISTOGRAM_BUCKETS: &[f64] =
    &[0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0];
