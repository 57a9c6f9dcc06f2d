//! Commands that a server does not have: renamed, disabled, or not there yet. Unsupported commands are to fail fast (founding design), not at the
//! first request that needs them.

use std::sync::atomic::Ordering;

use ::redis::{Cmd, Value};
use rsc_redis::{CommandError, ConnectionRole};
use tokio::time::Instant;

use super::RedisStore;
use crate::types::StoreError;

/// What the coordinator cannot work without (docs/operations.md), scripts' own calls among it.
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
    /// Says which of [`NEEDED_COMMANDS`] the masters lack by these names, and what to do; `None`: none of them, or the user may not ask
    /// (`COMMAND INFO` is no right that the coordinator needs).
    ///
    /// # Errors
    /// When a master does not answer.
    pub(super) async fn missing_commands(&self) -> Result<Option<String>, StoreError> {
        let command = command_info(&REQUIRED_COMMANDS);
        if self.command_info_denied.load(Ordering::Relaxed) {
            return Ok(None);
        }
        for key in self.probe_keys() {
            let deadline = Instant::now() + self.command_timeout;
            let reply = match self.client.command(ConnectionRole::Default, &key, &command, deadline).await {
                Ok(reply) => reply,
                Err(CommandError::Rejected(_)) => {
                    // Not again with each look: servers keep a log of what they refuse.
                    self.command_info_denied.store(true, Ordering::Relaxed);
                    return Ok(None);
                }
                Err(failure) => return Err(failure.into_error()),
            };
            let Some(missing) = parse_missing(reply, &REQUIRED_COMMANDS) else { return Ok(None) };
            if !missing.is_empty() {
                return Ok(Some(sentence(&missing.join(", "))));
            }
        }
        Ok(None)
    }
}

/// Asks a server about these commands.
pub(super) fn command_info(commands: &[&str]) -> Cmd {
    let mut command = ::redis::cmd("COMMAND");
    command.arg("INFO").arg(commands);
    command
}

/// Which of them it does not have by these names; `None` where it does not answer for each.
pub(super) fn parse_missing<'c>(reply: Value, commands: &[&'c str]) -> Option<Vec<&'c str>> {
    let rows = reply.into_sequence().unwrap_or_default();
    if rows.len() != commands.len() {
        return None;
    }
    let has = |row: &Value| matches!(row, Value::Array(parts) if !parts.is_empty());
    Some(commands.iter().zip(&rows).filter(|(_, row)| !has(row)).map(|(name, _)| *name).collect())
}

/// What is wrong where these commands are missing.
fn sentence(commands: &str) -> String {
    format!(
        "the server has no command {commands}: it is renamed or disabled there (rename-command in redis.conf), or the server is older than \
         6.2; the coordinator needs it under its own name"
    )
}

/// The same for a refusal of one that nobody could be asked about beforehand.
pub(super) fn unknown_command(message: &str) -> Option<String> {
    let (_, rest) = message.split_once("unknown command")?;
    let name: String = rest
        .chars()
        .skip_while(|character| !character.is_alphanumeric())
        .take_while(|character| character.is_alphanumeric())
        .collect();
    (!name.is_empty()).then(|| sentence(&name.to_uppercase()))
}

#[cfg(test)]
mod tests {
    use super::unknown_command;

    #[test]
    fn a_command_that_is_unknown_is_named() {
        for message in [
            "ERR unknown command 'EVALSHA', with args beginning with: 'x'",
            "ERR unknown command `evalsha`, with args",
        ] {
            let found = unknown_command(message).unwrap();
            assert!(found.starts_with("the server has no command EVALSHA:"), "{found}");
        }
        assert_eq!(unknown_command("ERR wrong number of arguments for 'get' command"), None);
    }
}
