//! Flags and argument errors that several commands share.

use clap::ValueEnum;

/// Invalid configuration or arguments. Causes exit code 2.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(String);

impl UsageError {
    /// Creates an error with a message that names the flag or key.
    pub fn new(message: String) -> Self {
        UsageError(message)
    }
}

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable text
    #[default]
    Text,
    /// One JSON document
    Json,
}
