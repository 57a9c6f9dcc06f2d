//! Stores a message that cannot be processed, and only then acknowledges it.

use std::sync::Arc;
use std::time::Duration;

use rsc_protocol::envelope::{self, dead_letter};
use rsc_protocol::keys::dead_letter_key;
use rsc_redis::{CommandError, KeyHint, RedisClientError, WrongTypeError};

use super::callbacks::{error_chain, run_while_owned};
use super::delivery::Attempt;
use crate::consumer::context::Context;
use crate::consumer::message::{BoxError, Message};
use crate::consumer::shard::key_queue::Disposition;

/// The maximum number of characters of an error that a dead letter stores.
const MAX_ERROR_LENGTH: usize = 1_024;
/// The delay after a failure to store a dead letter, unless `max_retry_delay` is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Dead-letters the message in a new task. Its key stays blocked until that succeeds.
pub(super) fn spawn(attempt: Attempt) {
    let context = Arc::clone(&attempt.taken.session.context);
    context.application.clone().spawn(async move {
        let message = attempt.dead_letter();
        let storing = store(Arc::clone(&context), message.clone());
        let result = run_while_owned(&[&message.lease], context.options.handler_timeout, storing).await;
        let stream = message.stream_key();
        let id = message.id();
        match result {
            Ok(()) => {
                context.metrics.dead_letter();
                let deliveries = message.delivery_count();
                let error = message.last_error();
                tracing::warn!(stream, id, deliveries, error, "message dead-lettered");
                attempt.settle(Disposition::Ack);
            }
            // The shard's next owner stores the dead letter.
            Err(_) if !message.is_current() => {}
            Err(error) => {
                tracing::error!(
                    stream,
                    id,
                    error = error_chain(&error),
                    "failed to store dead letter; retrying"
                );
                attempt.retry_dead_letter(RETRY_DELAY.min(context.options.max_retry_delay));
            }
        }
    });
}

async fn store(context: Arc<Context>, message: Message) -> Result<(), BoxError> {
    Ok(append(&context, &message).await?)
}

async fn append(context: &Context, message: &Message) -> Result<(), RedisClientError> {
    let key = &dead_letter_key(&context.group);
    let error: String = message.last_error().unwrap_or_default().chars().take(MAX_ERROR_LENGTH).collect();
    let mut command = redis::cmd("XADD");
    command.arg(key).arg("*");
    command.arg(dead_letter::STREAM).arg(message.stream_key()).arg(dead_letter::ID).arg(message.id());
    command.arg(dead_letter::DELIVERIES).arg(message.delivery_count());
    command.arg(dead_letter::GROUP).arg(context.group.consumer_group()).arg(dead_letter::ERROR).arg(error);
    let is_kept = |name: &[u8]| name != envelope::ONLY_GROUP.as_bytes() && name != envelope::EPOCH.as_bytes();
    let envelope = message.entry.envelope.iter().filter(|(name, _)| is_kept(name));
    for (name, value) in envelope.chain(message.fields()) {
        command.arg(name).arg(value);
    }
    // Add the key to the error, because Redis does not name it.
    match context.redis.command(key, &command).await {
        Ok(_) => Ok(()),
        Err(CommandError::Rejected(error)) if error.code == "WRONGTYPE" => Err(WrongTypeError {
            key: key.to_owned(),
            found: None,
            expected: "a stream for dead letters",
            hint: KeyHint::Rename,
        }
        .into()),
        Err(failure) => Err(failure.with_key(key).into_error()),
    }
}
