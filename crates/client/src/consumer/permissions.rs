//! The Redis commands that a consumer needs. Without any of them, it handles nothing.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rsc_protocol::keys::{dead_letter_key, fence_key, mailbox_key, shard_key};
use rsc_redis::CommandError;
use tokio::time::timeout;

use super::context::Context;
use super::options::AckMode;
use crate::transport::permissions::{Check, Command, Denial, KEY, Missing, check_wait};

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
/// For the fence and the mailbox.
const HASH_COMMANDS: [Command; 2] = [Command::new("hget", &[KEY, ""]), Command::HSET];
const XACKDEL: Command = Command::new("xackdel", &[KEY, "", "IDS", "1", ""]);
/// How long a starting shard waits for the check of the dead-letter stream.
const DEAD_LETTER_CHECK_TIMEOUT: Duration = Duration::from_millis(250);

/// Returns the commands that the consumer lacks in order to work on `shard`, if any.
///
/// # Errors
/// Fails if Redis gives no answer.
pub(super) async fn check(context: &Context, shard: u32) -> Result<Option<Denial>, CommandError> {
    let mut missing = missing_on_shard(context, shard).await?;
    if missing.is_empty() {
        missing = missing_on_dead_letters(context).await?;
    }
    Ok(Denial::new(shard, missing))
}

/// Like [`check`], but needs no answer about the dead-letter stream.
///
/// That stream can be on another cluster node, whose outage must not stop this shard. The watchdog
/// repeats the full check, so `None` must not clear a recorded denial.
pub(super) async fn check_before_start(
    context: &Context,
    shard: u32,
) -> Result<Option<Denial>, CommandError> {
    let mut missing = missing_on_shard(context, shard).await?;
    if missing.is_empty()
        && let Ok(Ok(answer)) = timeout(DEAD_LETTER_CHECK_TIMEOUT, missing_on_dead_letters(context)).await
    {
        missing = answer;
    }
    Ok(Denial::new(shard, missing))
}

async fn missing_on_shard(context: &Context, shard: u32) -> Result<Vec<Missing>, CommandError> {
    let Context { redis, group, options, .. } = context;
    let mut commands = SHARD_COMMANDS.to_vec();
    commands.extend(context.use_xackdel.load(Ordering::Relaxed).then_some(XACKDEL));
    let key = shard_key(group.stream_prefix(), shard);
    let fence = fence_key(group.stream_prefix(), shard);
    let mailbox = mailbox_key(group.stream_prefix(), shard, group.consumer_group());
    let check = Check::new(&key, &commands).and(&fence, &HASH_COMMANDS).and(&mailbox, &HASH_COMMANDS);
    let mut missing = check.run(redis).await?;
    if context.replicas.minimum() > 0 {
        missing.extend(check_wait(redis, &key).await?);
    }
    if options.ack_mode == AckMode::Auto {
        fall_back_to_xack(context, &mut missing);
    }
    Ok(missing)
}

async fn missing_on_dead_letters(context: &Context) -> Result<Vec<Missing>, CommandError> {
    let key = dead_letter_key(&context.group);
    let check = Check::new(&key, &[Command::XADD]);
    check.run(&context.redis).await
}

/// Stops using `XACKDEL` if the server is too old to have it.
fn fall_back_to_xack(context: &Context, missing: &mut Vec<Missing>) {
    let Some(index) = missing.iter().position(|command| command.name == "xackdel" && command.is_unknown)
    else {
        return;
    };
    missing.remove(index);
    if context.use_xackdel.swap(false, Ordering::Relaxed) {
        log!(info, context.group, "Redis has no XACKDEL; using XACK, which keeps messages in the stream");
    }
}
