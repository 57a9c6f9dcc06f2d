//! Connections to Redis, standalone, cluster or behind sentinels: they come back by themselves, follow the keys, and say
//! of every failure whether the command can have been carried out (ADR 0016).
//!
//! The coordinator's store and the client library stand on it. Whoever sends a command names its key and nothing else:
//! [`Servers::command`].
//!
//! # Metrics
//!
//! | name | labels | counts |
//! | --- | --- | --- |
//! | `rsc_redis_connect_total` | `outcome`: `connected`, `failed` | attempts to connect |

mod client;
mod config;
mod connection;
mod deployment;
mod error;
mod meter;
mod topology;

mod values;

pub use client::{ConnectionRole, Node, RedisClient};
pub use config::address::{Address, NodeMappings};
pub use config::settings::{ConnectionSettings, RedisMode};
pub use config::tls::{TlsSettings, Trust, client_config};
pub use connection::dial::{Dialer, Endpoint, ServerKind};
pub use connection::reconnect::{Connection, Deadlines, Reply, Target};
pub use connection::runtime::use_thread_local_connections;
pub use deployment::{Deployment, IoRuntime};
pub use error::{
    Cause, CommandError, ErrorDetail, Hint, InvalidValue, KeyHint, RedisClientError, ServerError, Setting,
    SettingNameStyle, SettingsError, TlsError, WrongTypeError,
};
pub use topology::cluster::Cluster;
pub use topology::sentinel::Sentinels;
pub use topology::slots::{key_slot, parse_slotless_nodes, parse_slotless_shards};
pub use values::{text, unexpected};
