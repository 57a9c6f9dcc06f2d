//! Builds the commands that append and trim messages.

use std::sync::LazyLock;
use std::time::Duration;

use ::redis::{Arg, Cmd, Script, cmd};
use rsc_protocol::envelope;
use rsc_protocol::ordering::{MAX_PUBLISH_FIELDS, PUBLISH_LUA, PUBLISH_ONCE_LUA, ShardLayout};

use super::error::PublishError;
use super::message::Message;
use crate::clock::wall_millis;

pub(super) static PUBLISH_SCRIPT: LazyLock<Lua> = LazyLock::new(|| Lua::new(PUBLISH_LUA));
pub(super) static RECEIPT_SCRIPT: LazyLock<Lua> = LazyLock::new(|| Lua::new(PUBLISH_ONCE_LUA));

/// A script that is called by its hash.
pub(super) struct Lua {
    source: &'static str,
    script: Script,
}

impl Lua {
    fn new(source: &'static str) -> Self {
        Lua { source, script: Script::new(source) }
    }

    /// Starts an `EVALSHA`, without arguments.
    pub(super) fn call(&self, keys: &[&str]) -> Cmd {
        let mut command = cmd("EVALSHA");
        command.arg(self.script.get_hash()).arg(keys.len()).arg(keys);
        command
    }

    /// Converts a [`call`](Self::call) to an `EVAL`, which also loads the script.
    pub(super) fn with_source(&self, call: &Cmd) -> Cmd {
        let mut command = cmd("EVAL");
        command.arg(self.source);
        for argument in call.args_iter().skip(2) {
            if let Arg::Simple(bytes) = argument {
                command.arg(bytes);
            }
        }
        command
    }
}

/// A policy for removing old messages from a shard on every publish.
///
/// **Trimming also removes unread messages.** Choose a limit well beyond the worst consumer lag, or
/// use [`capacity`](super::ProducerBuilder::capacity) to reject new messages instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trim {
    strategy: TrimStrategy,
    is_exact: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TrimStrategy {
    MaxLen(u64),
    MaxAge(Duration),
}

impl Trim {
    /// Keeps at least the newest `messages` in each shard (`MAXLEN ~`).
    #[must_use]
    pub fn max_len(messages: u64) -> Self {
        Trim { strategy: TrimStrategy::MaxLen(messages), is_exact: false }
    }

    /// Removes messages older than approximately `age` (`MINID ~`).
    ///
    /// The cutoff uses the local clock while IDs use the Redis clock, so clock skew shifts it.
    #[must_use]
    pub fn older_than(age: Duration) -> Self {
        Trim { strategy: TrimStrategy::MaxAge(age), is_exact: false }
    }

    pub(super) fn keeps_nothing(self) -> bool {
        self.strategy == TrimStrategy::MaxLen(0) || self.strategy == TrimStrategy::MaxAge(Duration::ZERO)
    }

    /// Redis parses the threshold as a signed integer.
    pub(super) fn exceeds_i64(self) -> bool {
        matches!(self.strategy, TrimStrategy::MaxLen(messages) if i64::try_from(messages).is_err())
    }

    /// Trims exactly (`=`) instead of approximately, which is more expensive for Redis.
    ///
    /// Exact trimming by age runs a script after each batch. It requires the Redis permissions
    /// `EVAL` and `XTRIM`, and on Redis 6.2 also `XRANGE` and `XLEN`. Without them, the producer logs
    /// a warning and trims approximately.
    #[must_use]
    pub fn exactly(mut self) -> Self {
        self.is_exact = true;
        self
    }

    /// Returns the arguments for `XADD`. They never contain an exact `MINID`; see `trim.lua`.
    fn arguments(self) -> (&'static str, &'static str, u64) {
        match self.strategy {
            TrimStrategy::MaxLen(messages) => ("MAXLEN", if self.is_exact { "=" } else { "~" }, messages),
            TrimStrategy::MaxAge(age) => {
                let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                ("MINID", "~", wall_millis().saturating_sub(age))
            }
        }
    }

    /// Returns the command that completes an exact trim by age, if this is one.
    pub(super) fn follow_up(self, stream_key: &str) -> Option<Cmd> {
        (self.is_exact && matches!(self.strategy, TrimStrategy::MaxAge(_))).then(|| {
            let mut command = cmd("EVAL");
            command.arg(include_str!("trim.lua")).arg(1).arg(stream_key).arg(self.arguments().2);
            command
        })
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct XaddOptions {
    pub(super) trim: Option<Trim>,
    pub(super) capacity: Option<u64>,
    /// In bytes, for all field names and values together.
    pub(super) max_message_size: usize,
}

impl XaddOptions {
    /// Returns whether a batch with this layout needs a script even without a receipt.
    pub(super) fn needs_script(&self, layout: Option<ShardLayout>) -> bool {
        layout.is_some() || self.capacity.is_some()
    }

    /// Validates a message before it is queued.
    pub(super) fn check(&self, message: &Message) -> Result<(), PublishError> {
        if message.fields.is_empty() {
            return Err(PublishError::NoFields);
        }
        if let Some((name, _)) = message.fields.iter().find(|(name, _)| envelope::is_reserved(name)) {
            return Err(PublishError::ReservedField { name: String::from_utf8_lossy(name).into_owned() });
        }
        check_limit(message.size(), self.max_message_size, "bytes")
    }

    pub(super) fn xadd(&self, stream_key: &str, message: &Message) -> Cmd {
        let mut command = cmd("XADD");
        command.arg(stream_key).arg("NOMKSTREAM");
        self.write_message(&mut command, message);
        command
    }

    /// Adds the arguments of `publish.lua` to `call`. Every message must pass [`check_fits_script`].
    pub(super) fn write_batch<'a>(
        &self,
        call: &mut Cmd,
        layout: Option<ShardLayout>,
        messages: impl Iterator<Item = &'a Message>,
    ) {
        match layout {
            Some(layout) => call.arg(layout.epoch).arg(layout.shard_count).arg(layout.previous_shard_count),
            None => call.arg(&["", "", ""]),
        };
        call.arg(self.capacity.unwrap_or(0));
        for message in messages {
            call.arg(self.trim.map_or(0, |_| 3) + 1 + 2 * message.stored_fields().count());
            self.write_message(call, message);
        }
    }

    /// Writes the arguments of `XADD` that follow `NOMKSTREAM`.
    fn write_message(&self, command: &mut Cmd, message: &Message) {
        command.arg(self.trim.map(Trim::arguments)).arg("*");
        for (name, value) in message.stored_fields() {
            command.arg(name).arg(value);
        }
    }
}

fn check_limit(size: usize, max: usize, unit: &'static str) -> Result<(), PublishError> {
    if size > max { Err(PublishError::TooLarge { size, max, unit }) } else { Ok(()) }
}

/// Fails if the message has more fields than a script can append.
pub(super) fn check_fits_script(message: &Message) -> Result<(), PublishError> {
    check_limit(message.fields.len(), MAX_PUBLISH_FIELDS, "fields")
}
