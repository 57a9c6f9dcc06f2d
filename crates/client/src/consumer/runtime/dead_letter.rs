//! Stores a message that cannot be processed, and only then acknowledges it.
//!
//! A lost reply or a crash can store a dead letter twice. A redrive that covers both copies publishes
//! only one (protocol: "Dead letters").

use std::sync::atomic::Ordering;
use std::time::Duration;

use redis::{Arg, Cmd};
use rsc_protocol::envelope::{self, dead_letter};
use rsc_protocol::keys::dead_letter_key;
use rsc_redis::{CommandError, ConnectionRole, KeyHint, RedisClientError, WrongTypeError};

use super::attempt::Attempt;
use crate::consumer::context::Context;
use crate::consumer::failure_log::{self, Event, Line};
use crate::consumer::message::Message;
use crate::consumer::schedule::Disposition;
use crate::transport::permissions::immediate_wait;

/// The maximum number of characters of an error that a dead letter stores.
const MAX_ERROR_LENGTH: usize = 1_024;
/// The delay before a dead letter is sent again when Redis has not answered.
const RESEND_DELAY: Duration = Duration::from_secs(1);
/// A consumer stores about this many bytes of dead letters in a full Redis. That releases the key
/// behind a bad message, but a handler that fails every message cannot copy the whole backlog.
const MAX_OVERDRAFT_BYTES: usize = 4 << 20;
/// Runs the command in its arguments. The empty `XACK` counts as a write, after which Redis lets a
/// script write at `maxmemory`.
const WRITE_WHEN_FULL: &str = "redis.pcall('XACK', KEYS[1], '', '0-0') return redis.pcall(unpack(ARGV))";

/// Dead-letters the message in a new task. Its key waits for the result.
pub(super) fn spawn(attempt: Attempt) {
    attempt.session.context.background.clone().spawn(run(attempt));
}

async fn run(attempt: Attempt) {
    let context = &attempt.session.context;
    let message = attempt.message(attempt.taken.slot.attempts.count);
    let key = dead_letter_key(&context.group);
    let result = tokio::select! {
        biased;
        // The shard's next owner decides again.
        () = message.lost() => return,
        result = append(context, &key, &message) => result,
    };
    let shard = message.stream_key();
    let Err(failure) = result else {
        context.metrics.dead_letter();
        log!(
            debug,
            context.group,
            shard,
            key = message.printable_key(),
            id = message.id(),
            "message dead-lettered"
        );
        return attempt.settle(Disposition::Ack);
    };
    let is_refused = matches!(failure, CommandError::Rejected(_));
    if message.is_current() {
        let error = explain(failure, &key).to_string();
        failure_log::log(context, Event::UnstoredDeadLetter, &Line::new(shard, &message.entry, &error));
    }
    if is_refused {
        attempt.resume_retries();
    } else {
        // The dead letter may exist, so a success of the handler would have a redrive repeat it.
        attempt.settle(Disposition::Retry(RESEND_DELAY));
    }
}

async fn append(context: &Context, key: &str, message: &Message) -> Result<(), CommandError> {
    // While replicas are away, each resend would add another copy that they do not confirm.
    if context.wait_replicas() > 0 {
        send(context, key, message, &immediate_wait()).await?;
    }
    let error: String = message.last_error().unwrap_or_default().chars().take(MAX_ERROR_LENGTH).collect();
    let mut command = redis::cmd("XADD");
    command.arg(key).arg("*");
    command.arg(dead_letter::STREAM).arg(message.stream_key()).arg(dead_letter::ID).arg(message.id());
    command.arg(dead_letter::DELIVERIES).arg(message.delivery_count());
    command.arg(dead_letter::GROUP).arg(context.group.consumer_group()).arg(dead_letter::ERROR).arg(error);
    let envelope = message.entry.envelope.iter().filter(|(name, _)| envelope::is_kept_in_dead_letter(name));
    for (name, value) in envelope.chain(message.fields()) {
        command.arg(name).arg(value);
    }
    match send(context, key, message, &command).await {
        Ok(()) => {
            context.dead_letter_overdraft.store(0, Ordering::Relaxed);
            Ok(())
        }
        Err(CommandError::Rejected(error)) if error.is_out_of_memory() => {
            let Some(script) = overdraw(context, key, &command) else {
                return Err(CommandError::Rejected(error));
            };
            send(context, key, message, &script).await
        }
        Err(failure) => Err(failure),
    }
}

/// Returns a script that runs `command` in a full Redis, unless the consumer has used up its overdraft.
fn overdraw(context: &Context, key: &str, command: &Cmd) -> Option<Cmd> {
    let mut script = redis::cmd("EVAL");
    script.arg(WRITE_WHEN_FULL).arg(1).arg(key);
    let mut size = 0;
    for argument in command.args_iter() {
        if let Arg::Simple(bytes) = argument {
            script.arg(bytes);
            size += bytes.len();
        }
    }
    let add = |used: usize| (used < MAX_OVERDRAFT_BYTES).then_some(used + size);
    let overdraft = &context.dead_letter_overdraft;
    overdraft.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok().then_some(script)
}

async fn send(context: &Context, key: &str, message: &Message, command: &Cmd) -> Result<(), CommandError> {
    // The longer timeout of this role outlasts a short stall, which would otherwise store a second copy.
    let role = ConnectionRole::Bulk;
    let commands = std::slice::from_ref(command);
    let result = context.send_replicated(role, key, commands, &|| message.lease_remaining()).await;
    let mut replies = result.into_results();
    replies.pop().unwrap_or_else(|| Err(CommandError::missing_reply())).map(drop)
}

/// Adds the key to the error, because Redis does not name it.
fn explain(failure: CommandError, key: &str) -> RedisClientError {
    match failure {
        CommandError::Rejected(error) if error.code == "WRONGTYPE" => WrongTypeError {
            key: key.to_owned(),
            found: None,
            expected: "a stream for dead letters",
            hint: KeyHint::Rename,
        }
        .into(),
        failure => failure.with_key(key).into_error(),
    }
}
