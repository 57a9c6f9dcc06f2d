//! Sends one batch to its shard and works out which messages were written.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ::redis::{Cmd, Value, from_redis_value};
use rsc_protocol::keys::{fence_key, shard_key};
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::shell_quote;
use rsc_redis::{CommandError, Hint, RedisClientError, ServerError, SettingNameStyle, text, unexpected};
use thiserror::Error;

use super::command::with_source;
use super::error::PublishError;
use super::message::{Message, Published};
use super::publish::Outcome;
use super::shared::Shared;
use crate::state::Batch;
use crate::transport::redis::{Redis, is_transient_code};

/// The commands for one batch.
pub(super) struct Request {
    shard: u32,
    stream_key: String,
    /// The fence's key and the layout to raise it to, if the stream is ordered.
    fence: Option<(String, ShardLayout)>,
    valid_until: Duration,
    is_raise: bool,
    publish_ids: Vec<u64>,
    commands: Commands,
}

enum Commands {
    Script(Cmd),
    /// One `XADD` per message.
    Pipeline(Vec<Cmd>),
}

/// The result of a [`Request`].
pub(super) struct Reply {
    pub(super) shard: u32,
    pub(super) publish_ids: Vec<u64>,
    /// The outcomes of the first messages. `stop` applies to the rest.
    pub(super) outcomes: Vec<Outcome>,
    pub(super) stop: Stop,
    /// Whether the send deadline has passed.
    pub(super) timed_out: bool,
}

/// Why a batch ended. Only `Failed` can apply to messages that may have been written.
pub(super) enum Stop {
    Done,
    Fenced(ShardLayout),
    NoStream,
    Retry(PublishError),
    Failed(PublishError),
}

/// Explains an error of the publish script.
#[derive(Debug, Error)]
enum Diagnosis {
    #[error(
        "publishing to an ordered stream needs +evalsha +eval +type +hmget +hset +xadd on {} and {}; {}",
        .0, .1, Hint::GrantPermission.render(SettingNameStyle::default())
    )]
    Permissions(String, String),
    #[error("find out what wrote the key, then DEL {}; the next publish restores it", shell_quote(.0))]
    DamagedFence(String),
}

impl Request {
    /// Creates a request without messages.
    pub(super) fn new(shared: &Shared, batch: &Batch) -> Self {
        let stream_key = shard_key(&shared.stream, batch.shard);
        let fence = batch.layout.map(|layout| (fence_key(&shared.stream, batch.shard), layout));
        let commands = if shared.xadd.needs_script(batch.layout) {
            let fence = fence.as_ref().map(|(key, layout)| (key.as_str(), *layout));
            Commands::Script(shared.xadd.script(&stream_key, fence))
        } else {
            Commands::Pipeline(Vec::with_capacity(batch.publish_ids.len()))
        };
        Request {
            shard: batch.shard,
            stream_key,
            fence,
            valid_until: batch.valid_until,
            is_raise: batch.publish_ids.is_empty(),
            publish_ids: Vec::with_capacity(batch.publish_ids.len()),
            commands,
        }
    }

    pub(super) fn add(
        &mut self,
        shared: &Shared,
        publish_id: u64,
        message: &Message,
    ) -> Result<(), PublishError> {
        match &mut self.commands {
            Commands::Script(script) => shared.xadd.add_to_script(script, message)?,
            Commands::Pipeline(commands) => commands.push(shared.xadd.xadd(&self.stream_key, message)),
        }
        self.publish_ids.push(publish_id);
        Ok(())
    }

    /// Makes one attempt, which ends within the command timeout of its send deadline.
    pub(super) async fn send(self, shared: &Shared, redis: &Redis) -> Reply {
        let left = || self.valid_until.saturating_sub(shared.clock.now());
        let send_one = async |command: &Cmd| {
            let mut replies =
                redis.send_independent(&self.stream_key, std::slice::from_ref(command), &left).await;
            replies.pop().unwrap_or_else(|| Err(CommandError::missing_reply()))
        };
        let (outcomes, stop) = match &self.commands {
            _ if self.publish_ids.is_empty() && !self.is_raise => (Vec::new(), Stop::Done),
            Commands::Pipeline(commands) => {
                self.parse_pipeline(redis.send_independent(&self.stream_key, commands, &left).await)
            }
            Commands::Script(script) => {
                let mut reply = send_one(script).await;
                if matches!(&reply, Err(CommandError::Rejected(error)) if error.code == "NOSCRIPT") {
                    reply = send_one(&with_source(script)).await;
                }
                let parsed = reply.and_then(|reply| self.parse_script(reply, shared.xadd.capacity));
                parsed.unwrap_or_else(|error| (Vec::new(), self.classify(error)))
            }
        };
        if let Some(trim) = shared.xadd.trim.and_then(|trim| trim.follow_up(&self.stream_key))
            && outcomes.iter().any(Result::is_ok)
            && let Err(CommandError::Rejected(error)) = send_one(&trim).await
            && !shared.trim_warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(stream_key = self.stream_key, %error, "exact trim failed; trimming approximately");
        }
        let timed_out = left().is_zero();
        Reply { shard: self.shard, publish_ids: self.publish_ids, outcomes, stop, timed_out }
    }

    fn published(&self, id: String) -> Published {
        Published { shard: self.shard, stream_key: self.stream_key.clone(), id }
    }

    /// Interprets the replies to `XADD`. Only failures at the end may be retried, which keeps order.
    fn parse_pipeline(&self, replies: Vec<Result<Value, CommandError>>) -> (Vec<Outcome>, Stop) {
        let attempt = |reply| match reply {
            Ok(Value::Nil) => Err(Stop::NoStream),
            Ok(id) => text(id).map_err(|error| self.classify(CommandError::Unknown(error))),
            Err(error) => Err(self.classify(error)),
        };
        let mut attempts: Vec<_> = replies.into_iter().map(attempt).collect();
        let last_final = attempts.iter().rposition(|attempt| matches!(attempt, Ok(_) | Err(Stop::Failed(_))));
        let stop = attempts.drain(last_final.map_or(0, |last| last + 1)..).find_map(Result::err);
        let outcomes = attempts.into_iter().map(|attempt| match attempt {
            Ok(id) => Ok(self.published(id)),
            Err(Stop::Retry(error) | Stop::Failed(error)) => Err(error),
            Err(_) => Err(PublishError::StaleRoute { stream_key: self.stream_key.clone(), cause: None }),
        });
        (outcomes.collect(), stop.unwrap_or(Stop::Done))
    }

    /// Interprets the reply that `publish.lua` describes.
    fn parse_script(
        &self,
        reply: Value,
        capacity: Option<u64>,
    ) -> Result<(Vec<Outcome>, Stop), CommandError> {
        let malformed = || CommandError::Unknown(unexpected("malformed reply from the publish script"));
        let (status, ids, details): (String, Vec<String>, Vec<Option<Vec<u8>>>) =
            from_redis_value(reply).map_err(|_| malformed())?;
        let detail = |index: usize| std::str::from_utf8(details.get(index)?.as_ref()?).ok();
        let stop = match status.as_str() {
            _ if ids.len() > self.publish_ids.len() => return Err(malformed()),
            "OK" if ids.len() == self.publish_ids.len() => Stop::Done,
            "NO_STREAM" => Stop::NoStream,
            "FENCED" | "BAD_FENCE" => {
                let (key, sent) = self.fence.as_ref().ok_or_else(malformed)?;
                match parse_layout(detail).filter(|layout| layout.is_valid() && layout.epoch > sent.epoch) {
                    Some(layout) => Stop::Fenced(layout),
                    None => {
                        let mut error = server_error(&format!("ERR key {key} does not hold a valid fence"));
                        error.diagnosis = Some(Arc::new(Diagnosis::DamagedFence(key.clone())));
                        self.classify(CommandError::Rejected(error))
                    }
                }
            }
            "FULL" => Stop::Failed(PublishError::StreamFull {
                stream_key: self.stream_key.clone(),
                length: detail(0).and_then(|length| length.parse().ok()).unwrap_or_default(),
                capacity: capacity.unwrap_or_default(),
            }),
            "ERROR" => self.classify(CommandError::Rejected(server_error(detail(0).unwrap_or("ERR")))),
            _ => return Err(malformed()),
        };
        Ok((ids.into_iter().map(|id| Ok(self.published(id))).collect(), stop))
    }

    fn classify(&self, error: CommandError) -> Stop {
        let stream_key = self.stream_key.clone();
        match error {
            CommandError::Rejected(error) if error.is_out_of_memory() => {
                Stop::Failed(PublishError::OutOfMemory { stream_key, cause: error.into() })
            }
            CommandError::Rejected(error) if is_transient_code(&error.code) => {
                Stop::Retry(PublishError::Rejected { stream_key, cause: error.into() })
            }
            CommandError::Rejected(mut error) => {
                if let Some((fence_key, _)) = self.fence.as_ref().filter(|_| error.is_permission_denied()) {
                    error.diagnosis =
                        Some(Arc::new(Diagnosis::Permissions(stream_key.clone(), fence_key.clone())));
                }
                Stop::Failed(PublishError::Rejected { stream_key, cause: error.into() })
            }
            CommandError::NotSent(error @ RedisClientError::Misconfigured(_)) => {
                Stop::Failed(PublishError::Misconfigured { stream_key, cause: error.into() })
            }
            CommandError::Unknown(error) if !self.is_raise => {
                Stop::Failed(PublishError::Indeterminate { stream_key, cause: error.into() })
            }
            // Raising a fence twice is harmless.
            CommandError::NotSent(error) | CommandError::Unknown(error) => {
                Stop::Retry(PublishError::Unavailable { stream_key, cause: error.into() })
            }
        }
    }
}

fn parse_layout<'a>(field: impl Fn(usize) -> Option<&'a str>) -> Option<ShardLayout> {
    Some(ShardLayout {
        epoch: field(0)?.parse().ok()?,
        shard_count: field(1)?.parse().ok()?,
        previous_shard_count: field(2)?.parse().ok()?,
    })
}

fn server_error(message: &str) -> ServerError {
    ServerError::parse(message.to_owned(), SettingNameStyle::default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn does_not_retry_message_after_later_one_was_written() {
        let request = Request {
            shard: 0,
            stream_key: "s:0".to_owned(),
            fence: None,
            valid_until: Duration::ZERO,
            is_raise: false,
            publish_ids: Vec::new(),
            commands: Commands::Pipeline(Vec::new()),
        };
        let loading = || Err(CommandError::Rejected(server_error("LOADING wait")));
        let added = Ok(Value::SimpleString("1-0".to_owned()));
        let (outcomes, stop) = request.parse_pipeline(vec![Ok(Value::Nil), loading(), added, loading()]);
        assert!(matches!(
            outcomes[..],
            [Err(PublishError::StaleRoute { .. }), Err(PublishError::Rejected { .. }), Ok(_)]
        ));
        assert!(matches!(stop, Stop::Retry(_)));
        let (outcomes, stop) = request.parse_pipeline(vec![Ok(Value::Nil), Ok(Value::Nil)]);
        assert!(outcomes.is_empty() && matches!(stop, Stop::NoStream));
    }
}
