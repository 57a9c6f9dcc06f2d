//! Error types.
//!
//! Errors are usually logged on one line, so `Display` includes the underlying error and any hints.
//! The underlying error is a public field instead of `Error::source`, which would print it twice.

mod class;
mod hint;
mod names;
mod server;
mod settings;

use std::sync::Arc;
use std::{fmt, io};

use redis::RedisError;
use rsc_io::dns::LookupError;
use rsc_protocol::instance::describe_shortfall;
use thiserror::Error;

pub use self::class::ReplyClass;
pub use self::hint::Hint;
pub use self::names::{NameStyle, Setting, SettingNames};
pub use self::server::{KeyHint, ServerError, WrongTypeError};
pub use self::settings::{InvalidValue, PasswordFileError, SettingsError, TlsError, UrlError};

/// A failed Redis operation.
#[derive(Clone, Debug, Error)]
pub enum RedisClientError {
    /// There is no connection, it broke, or the reply timed out. Retrying may succeed.
    #[error("redis is unavailable: {0}")]
    Unavailable(Box<ErrorDetail>),
    /// The server replied with an error.
    #[error("redis rejected the command: {0}")]
    Rejected(ServerError),
    /// A key has the wrong type. The message never contains a server address.
    #[error(transparent)]
    WrongType(#[from] WrongTypeError),
    /// The server cannot be used with these settings. Retrying will not help.
    #[error("redis cannot be used: {0}")]
    Misconfigured(Box<ErrorDetail>),
    /// The reply was malformed.
    #[error("unexpected reply from redis: {0}")]
    Unexpected(String),
    /// A stored value is damaged, or a newer version has written it. The message says which and why.
    #[error("{0}")]
    Unreadable(String),
}

impl RedisClientError {
    /// Returns the server's error reply, if that is the cause.
    #[must_use]
    pub fn server_error(&self) -> Option<&ServerError> {
        if let Self::Rejected(error) = self { Some(error) } else { None }
    }

    /// Returns why replicas did not confirm a write, if that is the cause.
    #[must_use]
    pub fn replication_error(&self) -> Option<&ReplicationError> {
        let (Self::Unavailable(detail) | Self::Misconfigured(detail)) = self else { return None };
        if let Cause::Replication(error) = &detail.cause { Some(error) } else { None }
    }

    /// Returns whether the server has yet to accept or refuse a connection, for example because of DNS.
    #[must_use]
    pub fn is_connect_pending(&self) -> bool {
        let Self::Unavailable(detail) = self else { return false };
        matches!(detail.cause, Cause::Lookup(_) | Cause::CommandTimeout | Cause::SendDeadline)
    }

    /// Returns whether the user lacks an ACL permission.
    #[must_use]
    pub fn is_permission_denied(&self) -> bool {
        self.server_error().is_some_and(ServerError::is_permission_denied)
    }

    /// Returns whether the command's slot is being moved, which leaves the cluster's other slots usable.
    #[must_use]
    pub fn is_slot_moving(&self) -> bool {
        self.server_error().is_some_and(|error| error.class() == ReplyClass::SlotMoving)
    }

    /// Returns whether the command is unsupported, renamed, disabled or denied by an ACL.
    #[must_use]
    pub fn is_command_unavailable(&self) -> bool {
        self.server_error().is_some_and(ServerError::is_command_unavailable)
    }
}

/// Why a write that the primary executed may not survive a failover.
#[derive(Clone, Debug, Error)]
pub enum ReplicationError {
    /// Too few replicas confirmed the write in time. Writing again may succeed.
    #[error("{}", describe_shortfall(*required, *configured, *confirmed, slow_replicas))]
    Shortfall {
        /// The number of replicas that had to confirm.
        required: u32,
        /// The value of `redis.wait-replicas`, or 0 if it is unset. More replicas can be in sync.
        configured: u32,
        /// The number of replicas that did confirm.
        confirmed: u32,
        /// The addresses of the connected replicas that did not, as far as the master lists them.
        slow_replicas: Vec<String>,
    },
    /// `WAIT` is unknown, disabled or denied.
    #[error("redis.wait-replicas requires the WAIT command: {0}")]
    WaitUnavailable(Box<ServerError>),
}

impl From<ReplicationError> for RedisClientError {
    fn from(error: ReplicationError) -> Self {
        match error {
            ReplicationError::Shortfall { .. } => ErrorDetail::new(Cause::Replication(error)).unavailable(),
            ReplicationError::WaitUnavailable(_) => {
                ErrorDetail::new(Cause::Replication(error)).misconfigured()
            }
        }
    }
}

/// A failed command, classified by whether it may have been executed.
#[derive(Clone, Debug)]
pub enum CommandError {
    /// The command was never sent.
    NotSent(RedisClientError),
    /// The server replied with an error.
    Rejected(ServerError),
    /// The command may have been executed, but no reply arrived.
    Unknown(RedisClientError),
}

impl CommandError {
    /// The error for a pipeline that returned fewer replies than it had commands.
    #[must_use]
    pub fn missing_reply() -> Self {
        Self::Unknown(RedisClientError::Unexpected("fewer replies than commands".to_owned()))
    }

    /// Attaches the key to a server error.
    #[must_use]
    pub fn with_key(self, key: &str) -> Self {
        match self {
            Self::Rejected(error) => Self::Rejected(error.with_key(key)),
            other => other,
        }
    }

    /// Discards the classification.
    #[must_use]
    pub fn into_error(self) -> RedisClientError {
        match self {
            Self::NotSent(error) | Self::Unknown(error) => error,
            Self::Rejected(error) => error.into_error(),
        }
    }
}

/// Describes why a server is unavailable or misconfigured.
#[derive(Clone, Debug)]
pub struct ErrorDetail {
    /// The underlying failure.
    pub cause: Cause,
    /// The address or master name, if the failure concerns one server.
    pub server: Option<String>,
    /// Suggested fixes.
    pub hints: Vec<Hint>,
    names: SettingNames,
}

impl ErrorDetail {
    /// Creates a detail without a server or hints.
    #[must_use]
    pub fn new(cause: Cause) -> Self {
        ErrorDetail { cause, server: None, hints: Vec::new(), names: SettingNames::default() }
    }

    /// Wraps an error detected by a user of this crate.
    pub fn other(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::new(Cause::Other(error.into().into()))
    }

    pub(crate) fn at(server: impl fmt::Display, cause: Cause) -> Self {
        ErrorDetail { server: Some(server.to_string()), ..Self::new(cause) }
    }

    pub(crate) fn hint(mut self, hint: impl Into<Option<Hint>>, names: SettingNames) -> Self {
        self.hints.extend(hint.into());
        ErrorDetail { names, ..self }
    }

    /// Converts to [`RedisClientError::Unavailable`].
    #[must_use]
    pub fn unavailable(self) -> RedisClientError {
        RedisClientError::Unavailable(Box::new(self))
    }

    /// Converts to [`RedisClientError::Misconfigured`].
    #[must_use]
    pub fn misconfigured(self) -> RedisClientError {
        RedisClientError::Misconfigured(Box::new(self))
    }
}

impl fmt::Display for ErrorDetail {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(formatter)?;
        if let Some(server) = &self.server {
            write!(formatter, " ({server})")?;
        }
        self.hints.iter().try_for_each(|hint| write!(formatter, "; {}", hint.render(self.names)))
    }
}

/// The failure behind an [`ErrorDetail`].
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Cause {
    #[error("cannot connect: {0}")]
    Lookup(LookupError),
    #[error("cannot connect: {0}")]
    Connect(RedisError),
    #[error("cannot connect: the server closed the connection: {0}")]
    ClosedByPeer(RedisError),
    #[error("no connection within the connect timeout")]
    ConnectTimeout,
    #[error("no connection within the command timeout")]
    CommandTimeout,
    #[error("the deadline for sending has passed")]
    SendDeadline,
    /// The connection broke or timed out with a request in flight.
    #[error(transparent)]
    Request(RedisError),
    #[error(transparent)]
    Replication(ReplicationError),
    #[error("the client is shutting down")]
    ShuttingDown,
    #[error("login failed: {}", .0.as_ref().map_or("wrong user or password", |error| &error.message))]
    Login(Option<ServerError>),
    #[error("cannot read the password: {0}")]
    PasswordFile(PasswordFileError),
    #[error("the server replied: {}", .0.message)]
    Reply(ServerError),
    #[error("the peer does not speak the Redis protocol{}", describe_banner(banner.as_deref()))]
    NotRedis { banner: Option<String> },
    #[error("connected to a {found} server")]
    WrongMode { found: &'static str },
    #[error("the database belongs to the deployment {found:?}, but the coordinator to {expected:?}")]
    OtherDeployment { found: String, expected: String },
    #[error("the server requires TLS")]
    TlsRequired,
    #[error("the server runs without TLS on this port")]
    TlsUnsupported,
    #[error("TLS handshake failed: {0}")]
    TlsHandshake(Arc<io::Error>),
    #[error("the server sent the TLS alert {0}")]
    TlsAlert(String),
    #[error("the server's TLS certificate is a CA certificate (CA:TRUE)")]
    CaAsServerCertificate,
    #[error("the host is not a valid TLS server name")]
    InvalidServerName,
    #[error("no cluster node returned a slot map in time")]
    NoSlotMap,
    #[error("cluster slot {0} has no master")]
    UnservedSlot(u16),
    #[error("no sentinel replied")]
    NoSentinel,
    #[error("the master may have been replaced: no majority of the {0} sentinels names it")]
    NoSentinelMajority(usize),
    #[error("no reachable sentinel knows the master {0:?}")]
    UnknownMaster(String),
    #[error("the master announced by the sentinels has the role {0}")]
    NotMaster(String),
    #[error("the address leads to two masters, and this one is not the one that receives the writes")]
    OtherMaster,
    #[error(transparent)]
    Other(Arc<dyn std::error::Error + Send + Sync>),
}

impl Cause {
    /// Returns whether one side of a TLS handshake rejected the other.
    pub(crate) fn is_tls_failure(&self) -> bool {
        matches!(self, Self::TlsHandshake(_) | Self::TlsAlert(_) | Self::CaAsServerCertificate)
    }
}

fn describe_banner(banner: Option<&str>) -> String {
    match banner {
        None => String::new(),
        Some("") => ": it sent binary data".to_owned(),
        Some(banner) => format!(": it sent {banner:?}"),
    }
}
