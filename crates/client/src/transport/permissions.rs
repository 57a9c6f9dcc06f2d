//! Asks Redis whether a client may run the commands that it needs.
//!
//! Some of them are used rarely, or only after a message has been handled. Waiting for them to fail
//! would be too late, and a script's error does not always name the command.

use std::fmt;
use std::sync::LazyLock;
use std::time::Duration;

use ::redis::{Cmd, Script, from_redis_value};
use rsc_protocol::backoff::Backoff;
use rsc_redis::{CommandError, ErrorDetail, Hint, RedisClientError, SettingNames, unexpected};

use super::redis::Redis;

const SOURCE: &str = include_str!("permissions.lua");
static SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new(SOURCE));

/// The delays between the checks while no command fails. A command that is denied starts a check at once.
pub(crate) const CHECK_INTERVALS: Backoff = Backoff::new(Duration::from_secs(5), MAX_CHECK_INTERVAL);
pub(crate) const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The delay between two checks while a command is missing.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Stands for the key in [`Command::arguments`].
pub(crate) const KEY: &str = "<key>";

/// A command that a client needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Command {
    /// The name in an ACL rule, such as `xinfo|groups`.
    name: &'static str,
    /// Enough arguments for Redis to find the key, with which the command has no effect.
    arguments: &'static [&'static str],
}

impl Command {
    /// The last field has no value.
    pub(crate) const HSET: Self = Self::new("hset", &[KEY, "", "", ""]);
    /// The ID is invalid.
    pub(crate) const XADD: Self = Self::new("xadd", &[KEY, "", "", ""]);

    pub(crate) const fn new(name: &'static str, arguments: &'static [&'static str]) -> Self {
        Command { name, arguments }
    }
}

/// A command that Redis does not run for this client.
#[derive(Clone, Debug)]
pub(crate) struct Missing {
    pub(crate) name: &'static str,
    /// Whether the server lacks the command. Otherwise an ACL denies it.
    pub(crate) is_unknown: bool,
    keys: String,
}

impl fmt::Display for Missing {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.to_uppercase();
        if self.is_unknown {
            write!(formatter, "the server has no command {name}, or has renamed it")
        } else {
            write!(formatter, "the user may not run {name} on {}", self.keys)
        }
    }
}

/// The commands to check on some keys of one hash slot.
pub(crate) struct Check<'a> {
    keys: Vec<&'a str>,
    commands: Vec<(Command, &'a str)>,
    needs_evalsha: bool,
}

impl<'a> Check<'a> {
    /// Creates a check of `EVAL` and `commands` on `key`.
    pub(crate) fn new(key: &'a str, commands: &[Command]) -> Self {
        Check { keys: Vec::new(), commands: Vec::new(), needs_evalsha: false }.and(key, commands)
    }

    /// Adds another key of the same slot.
    pub(crate) fn and(mut self, key: &'a str, commands: &[Command]) -> Self {
        self.keys.push(key);
        self.commands.extend(commands.iter().map(|command| (*command, key)));
        self
    }

    /// Adds `EVALSHA`.
    pub(crate) fn with_evalsha(self) -> Self {
        Check { needs_evalsha: true, ..self }
    }

    /// Returns the missing commands. If `EVAL` is missing, the others are not checked.
    ///
    /// # Errors
    /// Fails if Redis gives no answer.
    pub(crate) async fn run(&self, redis: &Redis) -> Result<Vec<Missing>, CommandError> {
        let mut calls = vec![self.call("EVAL", SOURCE)];
        calls.extend(self.needs_evalsha.then(|| self.call("EVALSHA", SCRIPT.get_hash())));
        let mut replies =
            redis.send_independent(self.keys[0], &calls, &|| redis.command_timeout()).await.into_iter();
        let reply = replies.next().unwrap_or_else(|| Err(CommandError::missing_reply()));
        if let Some(eval) = reply.as_ref().err().and_then(|error| self.missing_script_command("eval", error))
        {
            return Ok(vec![eval]);
        }
        let statuses: Vec<String> = from_redis_value(reply?)
            .map_err(|_| CommandError::Unknown(unexpected("malformed reply from the permission check")))?;
        let evalsha_error = replies.next().and_then(Result::err);
        let mut missing = Vec::new();
        missing.extend(evalsha_error.and_then(|error| self.missing_script_command("evalsha", &error)));
        for ((command, key), status) in self.commands.iter().zip(statuses) {
            if status != "OK" {
                let is_unknown = status == "UNKNOWN";
                missing.push(Missing { name: command.name, is_unknown, keys: (*key).to_owned() });
            }
        }
        Ok(missing)
    }

    fn call(&self, name: &str, script: &str) -> Cmd {
        let mut call = ::redis::cmd(name);
        call.arg(script).arg(self.keys.len()).arg(&self.keys);
        for (command, key) in &self.commands {
            let arguments = command.arguments.iter().map(|word| if *word == KEY { *key } else { *word });
            let words: Vec<&str> = command.name.split('|').chain(arguments).collect();
            call.arg(words.len()).arg(words);
        }
        call
    }

    fn missing_script_command(&self, name: &'static str, error: &CommandError) -> Option<Missing> {
        match error {
            CommandError::Rejected(error) if error.is_command_unavailable() => {
                Some(Missing { name, is_unknown: error.is_unknown_command(), keys: self.keys.join(" and ") })
            }
            _ => None,
        }
    }
}

/// Returns a `WAIT` that needs no replica, and so never blocks.
pub(crate) fn immediate_wait() -> Cmd {
    ::redis::cmd("WAIT").arg(0).arg(1).to_owned()
}

/// Returns `WAIT` if it is missing on the server of `key`. A script cannot run it, so [`Check`] cannot tell.
///
/// # Errors
/// Fails if Redis gives no answer.
pub(crate) async fn check_wait(redis: &Redis, key: &str) -> Result<Option<Missing>, CommandError> {
    match redis.command(key, &immediate_wait()).await {
        Err(CommandError::Rejected(error)) if error.rules_out_wait() => {
            let is_unknown = !error.is_permission_denied();
            Ok(Some(Missing { name: "wait", is_unknown, keys: key.to_owned() }))
        }
        reply => reply.map(|_| None),
    }
}

/// The commands that Redis does not run for one shard.
#[derive(Clone, Debug)]
pub(crate) struct Denial {
    pub(crate) shard: u32,
    missing: Vec<Missing>,
}

impl Denial {
    /// Returns `None` if nothing is missing.
    pub(crate) fn new(shard: u32, missing: Vec<Missing>) -> Option<Self> {
        (!missing.is_empty()).then_some(Denial { shard, missing })
    }

    pub(crate) fn to_error(&self) -> RedisClientError {
        ErrorDetail::other(self.clone()).misconfigured()
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let problems: Vec<String> = self.missing.iter().map(Missing::to_string).collect();
        formatter.write_str(&problems.join("; "))?;
        if self.missing.iter().all(|command| command.is_unknown) {
            return Ok(());
        }
        write!(formatter, "; {}", Hint::GrantPermission.render(SettingNames::default()))
    }
}

impl std::error::Error for Denial {}
