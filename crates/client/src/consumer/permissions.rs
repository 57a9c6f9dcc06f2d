//! The Redis commands that a consumer needs. Without any of them, it handles nothing.

use std::sync::atomic::Ordering;

use rsc_protocol::keys::{dead_letter_key, fence_key, shard_key};
use rsc_redis::CommandError;

use super::context::Context;
use super::options::{AckMode, FailureMode};
use crate::transport::permissions::{Check, Command, Denial, KEY, Missing};

// An empty argument is an invalid ID or number, or a group that does not exist.
const SHARD_COMMANDS: [Command; 10] = [
    Command::new("xreadgroup", &["GROUP", "", "", "STREAMS", KEY, ""]),
    Command::new("xread", &["STREAMS", KEY, ""]),
    Command::new("xpending", &[KEY, ""]),
    Command::new("xclaim", &[KEY, "", "", "", ""]),
    Command::new("xack", &[KEY, "", ""]),
    Command::new("xrange", &[KEY, "", ""]),
    Command::new("xrevrange", &[KEY, "", ""]),
    Command::new("xinfo|groups", &[KEY]),
    Command::new("xinfo|consumers", &[KEY, ""]),
    Command::new("xgroup|delconsumer", &[KEY, "", ""]),
];
const FENCE_COMMANDS: [Command; 2] = [Command::new("hget", &[KEY, ""]), Command::HSET];
const XACKDEL: Command = Command::new("xackdel", &[KEY, "", "IDS", "1", ""]);
const XNACK: Command = Command::new("xnack", &[KEY, "", "FAIL", "IDS", "1", ""]);

/// Returns the commands that the consumer lacks in order to work on `shard`, if any.
///
/// # Errors
/// Fails if Redis gives no answer.
pub(super) async fn check(context: &Context, shard: u32) -> Result<Option<Denial>, CommandError> {
    let Context { redis, group, options, .. } = context;
    let mut commands = SHARD_COMMANDS.to_vec();
    commands.extend(context.use_xackdel.load(Ordering::Relaxed).then_some(XACKDEL));
    commands.extend((options.failure_mode == FailureMode::Xnack).then_some(XNACK));
    let key = shard_key(group.stream_prefix(), shard);
    let fence = fence_key(group.stream_prefix(), shard);
    let mut missing = Check::new(&key, &commands).and(&fence, &FENCE_COMMANDS).run(redis).await?;
    if options.ack_mode == AckMode::Auto {
        fall_back_to_xack(context, &mut missing);
    }
    if missing.is_empty() {
        missing = Check::new(&dead_letter_key(group), &[Command::XADD]).run(redis).await?;
    }
    Ok(Denial::new(shard, missing))
}

/// Stops using `XACKDEL` if the server is too old to have it.
fn fall_back_to_xack(context: &Context, missing: &mut Vec<Missing>) {
    let Some(index) = missing.iter().position(|command| command.name == "xackdel" && command.is_unknown)
    else {
        return;
    };
    missing.remove(index);
    if context.use_xackdel.swap(false, Ordering::Relaxed) {
        tracing::info!("Redis has no XACKDEL; using XACK, which keeps messages in the stream");
    }
}
