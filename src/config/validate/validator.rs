//! The context shared by all validation rules.

use crate::config::error::Origin;
use crate::config::{Config, ConfigError};

pub(super) struct Validator<'a> {
    pub(super) config: &'a Config,
    /// Returns where a key was set: a file, an environment variable, a flag or the defaults.
    pub(super) origin: &'a dyn Fn(&str) -> Origin,
}

pub(super) type ValidationResult = Result<(), ConfigError>;

impl Validator<'_> {
    pub(super) fn reject(&self, key: &str, problem: impl std::fmt::Display) -> ValidationResult {
        Err(ConfigError::key(key, (self.origin)(key), problem))
    }

    pub(super) fn within(&self, key: &str, value: impl Into<u64>, min: u64, max: u64) -> ValidationResult {
        let value = value.into();
        if (min..=max).contains(&value) {
            return Ok(());
        }
        self.reject(key, format!("{value} is out of range; {min} to {max} are allowed"))
    }
}
