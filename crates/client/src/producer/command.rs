//! Builds the commands that append messages.

use std::sync::LazyLock;

use ::redis::{Arg, Cmd, RedisWrite, Script, cmd};
use rsc_protocol::envelope;
use rsc_protocol::ordering::{MAX_PUBLISH_FIELDS, PUBLISH_LUA, PUBLISH_ONCE_LUA, ShardLayout};

use super::error::PublishError;
use super::message::Message;

pub(super) static PUBLISH_SCRIPT: LazyLock<Lua> = LazyLock::new(|| Lua::new(PUBLISH_LUA));
pub(super) static RECEIPT_SCRIPT: LazyLock<Lua> = LazyLock::new(|| Lua::new(PUBLISH_ONCE_LUA));

/// The digits of a `u64`.
const MAX_NUMBER_BYTES: usize = 20;
/// A batch has three arguments for its layout, two for its marker and three for its receipt.
const OTHER_ARGUMENTS: usize = 8;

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

/// Validates a message before it is queued. `max_size` is in bytes, for all field names and values
/// together.
pub(super) fn check_message(message: &Message, max_size: usize) -> Result<(), PublishError> {
    if message.fields.is_empty() {
        return Err(PublishError::NoFields);
    }
    if let Some((name, _)) = message.fields.iter().find(|(name, _)| envelope::is_reserved(name)) {
        return Err(PublishError::ReservedField { name: String::from_utf8_lossy(name).into_owned() });
    }
    check_limit(message.fields.len(), MAX_PUBLISH_FIELDS, "fields")?;
    check_limit(message.size(), max_size, "bytes")
}

/// Adds the arguments of `publish.lua` to `call`. Every message must pass [`check_message`].
pub(super) fn write_batch<'a>(
    call: &mut Cmd,
    layout: ShardLayout,
    messages: impl Iterator<Item = &'a Message> + Clone,
) {
    // A command that grows after a large value would copy that value again.
    let field_sizes = |message: &'a Message| {
        let sizes = message.stored_fields().flat_map(|(name, value)| [name.len(), value.len()]);
        [MAX_NUMBER_BYTES, "*".len()].into_iter().chain(sizes)
    };
    call.reserve_space_for_args(
        messages.clone().flat_map(field_sizes).chain([MAX_NUMBER_BYTES; OTHER_ARGUMENTS]),
    );
    call.arg(layout.epoch).arg(layout.shard_count).arg(layout.previous_shard_count);
    for message in messages {
        call.arg(1 + 2 * message.stored_fields().count()).arg("*");
        for (name, value) in message.stored_fields() {
            call.arg(name).arg(value);
        }
    }
}

fn check_limit(size: usize, max: usize, unit: &'static str) -> Result<(), PublishError> {
    if size > max { Err(PublishError::TooLarge { size, max, unit }) } else { Ok(()) }
}
