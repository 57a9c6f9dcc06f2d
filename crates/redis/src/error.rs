//! What went wrong between us and Redis.

use thiserror::Error;

/// What went wrong between us and Redis.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RedisClientError {
    /// No connection, a broken one, or no answer in time.
    #[error("redis did not answer: {0}")]
    Unavailable(String),
    /// The server answered with an error (`OOM`, `READONLY`, `NOPERM`, `LOADING` …).
    #[error("redis refused: {0}")]
    Rejected(String),
    /// A key holds something else than it is for: which one, and what to do about it. Names no address.
    #[error("{0}")]
    WrongType(String),
    /// Redis is there and cannot be used as configured: another mode, a wrong password, a certificate that is not
    /// accepted. Trying again does not help.
    #[error("redis cannot be used: {0}")]
    Misconfigured(String),
    /// The server answered something this version does not understand.
    #[error("redis answered something unexpected: {0}")]
    Unexpected(String),
}
