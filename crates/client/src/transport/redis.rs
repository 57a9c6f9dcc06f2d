//! Redis commands with the client's timeouts and send deadlines.

use std::time::Duration;

use ::redis::{Cmd, Value};
use rsc_redis::{
    CommandError, ConnectionRole, ConnectionSettings, Deadlines, Deployment, IoRuntime, RedisClient,
    RedisClientError, Reply, ServerError,
};
use tokio::time::Instant;

use crate::error::StartError;

/// A Redis client that routes each command by its key.
#[derive(Debug)]
pub(crate) struct Redis {
    servers: RedisClient,
    command_timeout: Duration,
    connect_timeout: Duration,
    _io_runtime: IoRuntime,
}

/// Support for optional commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Capabilities {
    /// `XACKDEL`, Redis 8.2.
    pub(crate) xackdel: bool,
    /// `XNACK`, Redis 8.8.
    pub(crate) xnack: bool,
}

impl Redis {
    /// Creates a client without connecting.
    pub(crate) fn new(settings: &ConnectionSettings, command_timeout: Duration) -> Result<Self, StartError> {
        if command_timeout.is_zero() {
            return Err(StartError::invalid_setting("command_timeout", "must be greater than zero"));
        }
        let connect_timeout = settings.connect_timeout;
        let Deployment { client: servers, io_runtime, .. } =
            Deployment::new(settings).map_err(|error| StartError::Redis(error.to_string()))?;
        Ok(Redis { servers, command_timeout, connect_timeout, _io_runtime: io_runtime })
    }

    /// Connects to every master.
    pub(crate) async fn connect(&self) -> Result<(), RedisClientError> {
        let result = self.servers.connect(Instant::now() + self.connect_timeout + self.command_timeout).await;
        self.servers.reset_backoff();
        result
    }

    pub(crate) async fn command(&self, key: &str, command: &Cmd) -> Result<Value, CommandError> {
        self.command_within(key, command, self.command_timeout).await
    }

    pub(crate) async fn command_within(
        &self,
        key: &str,
        command: &Cmd,
        max: Duration,
    ) -> Result<Value, CommandError> {
        let deadline = Instant::now() + self.command_timeout.min(max);
        self.servers.command(ConnectionRole::Default, key, command, deadline).await
    }

    pub(crate) async fn pipeline_within(
        &self,
        key: &str,
        commands: &[Cmd],
        max: Duration,
    ) -> Result<Vec<Reply>, CommandError> {
        let deadline = Instant::now() + self.command_timeout.min(max);
        self.servers.pipeline(ConnectionRole::Default, key, commands, deadline).await
    }

    /// Pipelines independent commands and returns one result each.
    ///
    /// `send_within` returns the time left for sending. Nothing is sent once it returns zero.
    pub(crate) async fn each(
        &self,
        key: &str,
        commands: &[Cmd],
        send_within: &(dyn Fn() -> Duration + Send + Sync),
    ) -> Vec<Result<Value, CommandError>> {
        let deadlines = Deadlines::with_send_budget(send_within, Instant::now() + self.command_timeout);
        self.servers.send_independent(ConnectionRole::Default, key, commands, deadlines).await
    }

    /// Like [`Self::each`], for one command.
    pub(crate) async fn command_gated(
        &self,
        key: &str,
        command: &Cmd,
        send_within: &(dyn Fn() -> Duration + Send + Sync),
    ) -> Result<Value, CommandError> {
        only(self.each(key, std::slice::from_ref(command), send_within).await)
    }

    /// Like [`Self::each`], on the key's dedicated connection. The first command may block for
    /// `block`.
    ///
    /// Sending is also limited by the command timeout, so a redirection that arrives late in the
    /// blocking period is returned instead of followed.
    pub(crate) async fn blocking<const N: usize>(
        &self,
        key: &str,
        commands: &[Cmd; N],
        block: Duration,
        send_within: &(dyn Fn() -> Duration + Send + Sync),
    ) -> [Result<Value, CommandError>; N] {
        let started = Instant::now();
        let send_within = || send_within().min(self.command_timeout.saturating_sub(started.elapsed()));
        let deadlines = Deadlines::with_send_budget(&send_within, started + self.command_timeout * 2 + block);
        let mut outcomes = self
            .servers
            .send_independent(ConnectionRole::Blocking, key, commands, deadlines)
            .await
            .into_iter();
        std::array::from_fn(|_| outcomes.next().unwrap_or_else(missing))
    }

    /// Interrupts the key's blocking read. Returns `false` if there is none.
    pub(crate) async fn unblock(&self, key: &str) -> Result<bool, CommandError> {
        self.servers.unblock(key, Instant::now() + self.command_timeout).await
    }

    /// Closes the key's dedicated connection.
    pub(crate) fn end_blocking(&self, key: &str) {
        self.servers.close_blocking(key);
    }

    /// Returns the commands that all masters support. Probes only `key` if the masters are unknown.
    pub(crate) async fn capabilities(&self, key: &str) -> Result<Capabilities, CommandError> {
        let mut command = ::redis::cmd("COMMAND");
        command.arg("INFO").arg("XACKDEL").arg("XNACK");
        let mut capabilities = Capabilities { xackdel: true, xnack: true };
        let probes = (0..MAX_PROBES).map(|number| format!("probe:{number}"));
        let mut keys = self.servers.one_key_per_master(probes);
        if keys.is_empty() {
            keys.push(key.to_owned());
        }
        for key in keys {
            let commands = match self.command(&key, &command).await?.into_sequence() {
                Ok(commands) if commands.len() == 2 => commands,
                _ => {
                    let what = "expected two entries from COMMAND INFO".to_owned();
                    return Err(CommandError::Unknown(RedisClientError::Unexpected(what)));
                }
            };
            let has = |at: usize| !matches!(&commands[at], Value::Nil);
            capabilities.xackdel &= has(0);
            capabilities.xnack &= has(1);
        }
        Ok(capabilities)
    }
}

/// The number of candidate keys tried to find one on each master.
const MAX_PROBES: u32 = 1_000;

fn only(outcomes: Vec<Result<Value, CommandError>>) -> Result<Value, CommandError> {
    outcomes.into_iter().next().unwrap_or_else(missing)
}

fn missing() -> Result<Value, CommandError> {
    Err(CommandError::Unknown(RedisClientError::Unexpected("fewer replies than commands".to_owned())))
}

pub(crate) fn told(failure: &CommandError) -> String {
    failure.clone().into_error().to_string()
}

/// Redis has no error code for this, so the message has to be checked.
pub(crate) fn is_unknown_command(server_error: &ServerError) -> bool {
    server_error.code == "ERR" && server_error.message.contains("unknown command")
}
