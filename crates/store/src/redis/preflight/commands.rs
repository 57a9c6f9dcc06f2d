//! Detects required commands that are renamed, disabled or unsupported.

use std::sync::atomic::Ordering;

use redis::{Cmd, Value};
use rsc_redis::{CommandError, ConnectionRole, ErrorDetail};
use tokio::time::Instant;

use crate::api::types::{MissingCommands, StoreError};
use crate::redis::RedisStore;

/// The commands that the coordinator requires, including those called from its scripts.
pub const REQUIRED_COMMANDS: [&str; 31] = [
    "EVALSHA",
    "EVAL",
    "TIME",
    "TYPE",
    "GET",
    "SET",
    "DEL",
    "PTTL",
    "PEXPIRE",
    "PERSIST",
    "HGET",
    "HGETALL",
    "HMGET",
    "HSTRLEN",
    "HSET",
    "HDEL",
    "XADD",
    "XREVRANGE",
    "SMEMBERS",
    "SISMEMBER",
    "SADD",
    "SREM",
    "XGROUP",
    "XINFO",
    "XRANGE",
    "XPENDING",
    "XACK",
    "XLEN",
    "XTRIM",
    "XDEL",
    "UNLINK",
];

impl RedisStore {
    /// Returns the error for a master that lacks any of [`REQUIRED_COMMANDS`].
    ///
    /// If `COMMAND INFO` is unavailable, the commands are tried instead until they all exist.
    pub(crate) async fn missing_commands(&self) -> Result<Option<StoreError>, StoreError> {
        if self.command_info_denied.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let command = command_info(&REQUIRED_COMMANDS);
        let mut is_denied = false;
        for key in self.probe_keys() {
            let deadline = Instant::now() + self.command_timeout;
            let missing = match self.client.command(ConnectionRole::Default, &key, &command, deadline).await {
                Ok(reply) => Ok(parse_missing(reply, &REQUIRED_COMMANDS).unwrap_or_default()),
                Err(CommandError::Rejected(error)) if !error.is_transient() => {
                    is_denied = true;
                    self.client.unknown_commands(&key, &REQUIRED_COMMANDS, deadline).await
                }
                Err(failure) => Err(failure),
            };
            let missing = missing.map_err(CommandError::into_error)?;
            if !missing.is_empty() {
                return Ok(Some(MissingCommands(missing.into_iter().map(str::to_owned).collect()).into()));
            }
        }
        // Do not repeat the check, because it adds to `ACL LOG` and to the server's error counts.
        self.command_info_denied.store(is_denied, Ordering::Relaxed);
        Ok(None)
    }
}

pub(crate) fn command_info(commands: &[&str]) -> Cmd {
    let mut command = redis::cmd("COMMAND");
    command.arg("INFO").arg(commands);
    command
}

/// Returns the commands that a `COMMAND INFO` reply does not describe, or `None` if it is malformed.
pub(crate) fn parse_missing<'c>(reply: Value, commands: &[&'c str]) -> Option<Vec<&'c str>> {
    let rows = reply.into_sequence().unwrap_or_default();
    if rows.len() != commands.len() {
        return None;
    }
    let has = |row: &Value| matches!(row, Value::Array(parts) if !parts.is_empty());
    Some(commands.iter().zip(&rows).filter(|(_, row)| !has(row)).map(|(name, _)| *name).collect())
}

impl From<MissingCommands> for StoreError {
    fn from(missing: MissingCommands) -> Self {
        ErrorDetail::other(missing).misconfigured()
    }
}
