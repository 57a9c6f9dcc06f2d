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

mod address;
mod cluster;
mod deployment;
mod dial;
mod error;
mod home;
mod link;
mod meter;

mod sentinel;
mod servers;
mod settings;
mod slots;
mod stranger;
mod tls;
mod values;

pub use address::{Address, NodeMappings};
pub use cluster::Cluster;
pub use deployment::{Deployment, IoRuntime};
pub use dial::{Dialer, Endpoint, ServerKind};
pub use error::{
    Cause, CommandError, ErrorDetail, Hint, InvalidValue, KeyHint, RedisClientError, ServerError, Setting,
    SettingNameStyle, SettingsError, TlsError, WrongTypeError,
};
pub use home::use_thread_local_connections;
pub use link::{Connection, Deadlines, Reply, Target};
pub use sentinel::Sentinels;
pub use servers::{ConnectionRole, Node, RedisClient};
pub use settings::{ConnectionSettings, RedisMode};
pub use slots::{key_slot, parse_slotless_nodes, parse_slotless_shards};
pub use tls::{TlsSettings, Trust, client_config};
pub use values::{text, unexpected};
