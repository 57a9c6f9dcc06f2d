//! Errors that are detected before connecting. None of them contains a password.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use redis::RedisError;
use thiserror::Error;
use tokio_rustls::rustls;

use super::{Setting, SettingNameStyle};

/// A failure to create a client.
#[derive(Clone, Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SettingsError {
    #[error("{}: {problem}", setting.name(*name_style))]
    Invalid { setting: Setting, problem: InvalidValue, name_style: SettingNameStyle },
    #[error("{}: requires {}", setting.name(*name_style), required.name(*name_style))]
    Requires { setting: Setting, required: Setting, name_style: SettingNameStyle },
    #[error("cannot start the redis I/O thread: {0}")]
    Thread(Arc<io::Error>),
}

/// The problem with the value of a setting.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum InvalidValue {
    #[error("not a redis URL ({}); expected redis://[user:password@]host[:port][/database]", without_kind(.0))]
    Url(RedisError),
    #[error("the address {0} is not supported in this mode")]
    UnsupportedAddress(String),
    #[error("at least one URL is required")]
    NoUrl,
    #[error("{0} URLs, but standalone mode takes exactly one")]
    MultipleUrls(usize),
    #[error("either all URLs or none must use rediss://")]
    MixedTls,
    #[error("{0} is not a database number; use 0 or more")]
    NegativeDatabase(i64),
    #[error("a cluster only has database 0, not {0}")]
    ClusterDatabase(i64),
    #[error("{0:?} is not host:port")]
    Address(String),
    #[error("not a host name or IP address")]
    ServerName,
    #[error("must be at least 1ms")]
    TooShort,
    #[error("must be at least 1")]
    Zero,
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// redis-rs appends the debug name of the error kind and has no accessor for the bare description.
fn without_kind(error: &RedisError) -> String {
    error.to_string().replace(&format!(" - {:?}", error.kind()), "")
}

/// A failure to load TLS certificates or keys.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TlsError {
    #[error("{}: {error}", path.display())]
    Read { path: PathBuf, error: Arc<io::Error> },
    /// Omits the parser's error, which can quote a private key.
    #[error("{}: not a valid PEM file of the expected kind", path.display())]
    InvalidPem { path: PathBuf },
    #[error("{}: contains no certificate", path.display())]
    NoCertificate { path: PathBuf },
    #[error("{}: {error}", path.display())]
    Certificate { path: PathBuf, error: Arc<rustls::Error> },
    #[error("not set, and the operating system has no trusted certificates")]
    NoSystemRoots,
    #[error(transparent)]
    Provider(Arc<rustls::Error>),
}
