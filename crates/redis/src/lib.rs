//! A Redis client that reports whether a failed command may have been executed (ADR 0005).
//!
//! [`Deployment::new`] builds a [`RedisClient`] for a standalone, Cluster or Sentinel deployment.
//! The client routes by key and reconnects automatically. It never resends a command that may have
//! run, and classifies every failure as a [`CommandError`].
//!
//! Each module imports only from those before it: `slot`, `error`, `values`, `config`, `connection`,
//! `topology`, `client`, `deployment`.

mod client;
mod config;
mod connection;
mod deployment;
mod error;
mod slot;
mod topology;
mod values;

pub use client::{CommandProbe, RedisClient};
pub use config::address::{Address, Endpoint, NodeMappings};
pub use config::login::read_password;
pub use config::settings::{ConnectionSettings, RedisMode};
pub use config::tls::{TlsSettings, Trust, client_config, crypto_provider, set_default_roots};
pub use config::url::{RedisUrl, split_urls};
pub use connection::claim::Claim;
pub use connection::dial::{Dialer, ServerKind};
pub use connection::in_sync::Ranking;
pub use connection::pool::{ConnectionRole, Node};
pub use connection::reconnect::{Connection, Deadlines, MasterResolver, Reply, Target};
pub use connection::replica_policy::{ReplicaPolicy, ReplicaWait};
pub use connection::replication::Replicated;
pub use connection::runtime::{IoRuntime, use_thread_local_connections};
pub use connection::socket::connect as connect_tcp;
pub use connection::witness::Testimony;
pub use deployment::Deployment;
pub use error::{
    Cause, CommandError, ErrorDetail, Hint, InvalidValue, KeyHint, NameStyle, PasswordFileError,
    RedisClientError, ReplicationError, ReplyClass, ServerError, Setting, SettingNames, SettingsError,
    TlsError, UrlError, WrongTypeError,
};
pub use topology::cluster::Cluster;
pub use topology::sentinel::Sentinels;
pub use topology::slots::{parse_slotless_nodes, parse_slotless_shards};
pub use values::{text, unexpected};
