//! Detects required commands that are renamed, disabled or unsupported.

use std::sync::atomic::Ordering;

use redis::{Cmd, Value};
use rsc_redis::{CommandError, ConnectionRole, ErrorDetail};
use tokio::time::Instant;

use crate::api::types::StoreError;
use crate::redis::RedisStore;

/// The commands that the coordinator requires, including those called from its scripts.
pub const REQUIRED_COMMANDS: [&str; 27] = [
    "EVALSHA",
    "EVAL",
    "SCRIPT",
    "TIME",
    "TYPE",
    "GET",
    "SET",
    "DEL",
    "PTTL",
    "PEXPIRE",
    "PERSIST",
    "HGETALL",
    "HMGET",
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
    "UNLINK",
];

impl RedisStore {
    /// Returns the error for a master that lacks any of [`REQUIRED_COMMANDS`].
    ///
    /// Finds nothing if `COMMAND INFO`, an optional permission, is denied.
    pub(crate) async fn missing_commands(&self) -> Result<Option<StoreError>, StoreError> {
        let command = command_info(&REQUIRED_COMMANDS);
        if self.command_info_denied.load(Ordering::Relaxed) {
            return Ok(None);
        }
        for key in self.probe_keys() {
            let deadline = Instant::now() + self.command_timeout;
            let reply = match self.client.command(ConnectionRole::Default, &key, &command, deadline).await {
                Ok(reply) => reply,
                Err(CommandError::Rejected(_)) => {
                    // Do not retry, because every denial is added to `ACL LOG`.
                    self.command_info_denied.store(true, Ordering::Relaxed);
                    return Ok(None);
                }
                Err(failure) => return Err(failure.into_error()),
            };
            let Some(missing) = parse_missing(reply, &REQUIRED_COMMANDS) else { return Ok(None) };
            if !missing.is_empty() {
                return Ok(Some(MissingCommands(missing.into_iter().map(str::to_owned).collect()).into()));
            }
        }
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

/// Required commands that a server does not support.
#[derive(Debug, thiserror::Error)]
#[error(
    "the server has no command {}; check rename-command in redis.conf, and use Redis 6.2 or newer",
    .0.join(", ")
)]
pub(crate) struct MissingCommands(Vec<String>);

impl From<MissingCommands> for StoreError {
    fn from(missing: MissingCommands) -> Self {
        ErrorDetail::other(missing).misconfigured()
    }
}

/// Extracts the command name from Redis's `unknown command` reply.
pub(crate) fn unknown_command(message: &str) -> Option<MissingCommands> {
    let (_, rest) = message.split_once("unknown command")?;
    let name: String = rest
        .chars()
        .skip_while(|character| !character.is_alphanumeric())
        .take_while(|character| character.is_alphanumeric())
        .collect();
    (!name.is_empty()).then(|| MissingCommands(vec![name.to_uppercase()]))
}

#[cfg(test)]
mod tests {
    use super::unknown_command;

    #[test]
    fn extracts_name_of_unknown_command() {
        for message in [
            "ERR unknown command 'EVALSHA', with args beginning with: 'x'",
            "ERR unknown command `evalsha`, with args",
        ] {
            assert_eq!(unknown_command(message).unwrap().0, ["EVALSHA"]);
        }
        assert!(unknown_command("ERR wrong number of arguments for 'get' command").is_none());
    }
}
