//! Why a consumer or a producer did not start.

use rsc_protocol::NameError;
use rsc_redis::RedisClientError;
use thiserror::Error;

/// Why a consumer or a producer did not start.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting cannot work: which one, and why.
    #[error("{setting}: {reason}")]
    InvalidSetting {
        /// The builder's method.
        setting: &'static str,
        /// What is wrong with it.
        reason: String,
    },
    /// The name of the stream, the group or a member breaks a rule (protocol 1).
    #[error(transparent)]
    InvalidName(#[from] NameError),
    /// Redis cannot be reached as the settings say.
    #[error("{0}")]
    Redis(String),
    /// Redis is there and cannot be used as configured, or does not answer where that has to be known at the start.
    #[error(transparent)]
    Link(#[from] RedisClientError),
    /// The coordinator refuses what it is asked for, and will until a person has changed something.
    #[error("{0}; then start it again")]
    Rejected(String),
    /// The server has not the command that was asked for.
    #[error("{0}")]
    Unsupported(String),
    /// The system gave no thread.
    #[error("no thread: {0}")]
    Thread(String),
}

impl StartError {
    pub(crate) fn invalid_setting(setting: &'static str, reason: &str) -> Self {
        StartError::InvalidSetting { setting, reason: reason.to_owned() }
    }
}
