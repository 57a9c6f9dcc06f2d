//! The user, password and database of a connection.

use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redis::RedisConnectionInfo;
use rsc_io::text_input;

use crate::error::PasswordFileError;

/// The source of a password.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Password {
    Fixed(String),
    /// Read for every connection, so that a token can be renewed.
    File(PathBuf),
}

impl fmt::Debug for Password {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Password::Fixed(_) => formatter.write_str("***"),
            Password::File(path) => fmt::Debug::fmt(path, formatter),
        }
    }
}

/// The credentials and database that a new connection logs in with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Login {
    pub(crate) username: Option<String>,
    pub(crate) password: Option<Password>,
    pub(crate) database: i64,
}

impl Login {
    /// Returns the settings for redis-rs, with the current content of the password file.
    pub(crate) fn current(&self) -> Result<RedisConnectionInfo, PasswordFileError> {
        // Skip `CLIENT SETINFO` (Redis 7.2), which would need another ACL permission.
        // The dialer selects the database, because redis-rs drops the code of an error reply to `SELECT`.
        let mut info = RedisConnectionInfo::default().set_skip_set_lib_name();
        if let Some(username) = &self.username {
            info = info.set_username(username);
        }
        Ok(match &self.password {
            None => info,
            Some(Password::Fixed(password)) => info.set_password(password),
            Some(Password::File(path)) => info.set_password(read_password(path)?),
        })
    }
}

/// Returns the content of a password file without its final line break.
///
/// # Errors
/// Fails if the file is unreadable, empty, not text or not a regular file.
pub fn read_password(path: &Path) -> Result<String, PasswordFileError> {
    let failed = |error| PasswordFileError::Read { path: path.to_owned(), error: Arc::new(error) };
    // A pipe can be read only once, and opening it can block forever.
    if !fs::metadata(path).map_err(failed)?.is_file() {
        return Err(PasswordFileError::NotAFile { path: path.to_owned() });
    }
    let password = File::open(path).and_then(text_input::read_password).map_err(failed)?;
    if password.is_empty() {
        return Err(PasswordFileError::Length { path: path.to_owned() });
    }
    Ok(password)
}
