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

/// The messages that every publish removes from its shard, approximately.
#[derive(Clone, Copy, Debug)]
pub(super) enum Trim {
    MaxLen(u64),
    MaxAge(Duration),
}

impl Trim {
    /// Returns the arguments for `XADD`.
    fn arguments(self) -> (&'static str, &'static str, u64) {
        match self {
            Trim::MaxLen(messages) => ("MAXLEN", "~", messages),
            Trim::MaxAge(age) => {
                let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                ("MINID", "~", wall_millis().saturating_sub(age))
            }
        }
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
    /// Validates a message before it is queued.
    pub(super) fn check(&self, message: &Message) -> Result<(), PublishError> {
        if message.fields.is_empty() {
            return Err(PublishError::NoFields);
        }
        if let Some((name, _)) = message.fields.iter().find(|(name, _)| envelope::is_reserved(name)) {
            return Err(PublishError::ReservedField { name: String::from_utf8_lossy(name).into_owned() });
        }
        check_limit(message.fields.len(), MAX_PUBLISH_FIELDS, "fields")?;
        check_limit(message.size(), self.max_message_size, "bytes")
    }

    /// Adds the arguments of `publish.lua` to `call`. Every message must pass [`Self::check`].
    pub(super) fn write_batch<'a>(
        &self,
        call: &mut Cmd,
        layout: ShardLayout,
        messages: impl Iterator<Item = &'a Message>,
    ) {
        call.arg(layout.epoch).arg(layout.shard_count).arg(layout.previous_shard_count);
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
