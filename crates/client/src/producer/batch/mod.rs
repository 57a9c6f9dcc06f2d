//! Sends one batch to its shard and works out which messages were written.

mod marker;
mod resend;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ::redis::{Cmd, Value, from_redis_value};
use rsc_protocol::keys::{fence_key, shard_key};
use rsc_protocol::ordering::{PublishStatus, ShardLayout};
use rsc_protocol::redis_quote;
use rsc_redis::{
    CommandError, ConnectionRole, ErrorDetail, RedisClientError, ReplicaPolicy, ReplicaWait, Replicated,
    ReplicationError, ServerError, SettingNames, unexpected,
};
use thiserror::Error;

use self::marker::BatchMarker;
use super::command::{Lua, PUBLISH_SCRIPT, write_batch};
use super::error::PublishError;
use super::message::{Message, Published};
use super::open_call::OpenCall;
use super::publish::Outcome;
use super::receipt::Receipt;
use super::shared::Shared;
use crate::message_id;
use crate::state::Batch;
use crate::transport::redis::Redis;

/// Building the command of this many messages takes several times as long as a write to the socket.
const MESSAGES_WORTH_A_WRITE: usize = 64;

/// One batch with its messages.
pub(super) struct Request<'a> {
    shared: &'a Shared,
    redis: &'a Redis,
    target: Target,
    /// See [`Batch::valid_until`].
    valid_until: Duration,
    /// When the producer stops asking for a lost reply.
    ends_at: Duration,
    /// Which replicas must confirm each call.
    replicas: Arc<ReplicaPolicy>,
    publish_ids: Vec<u64>,
    /// The messages of a call, and the position of the one that is in this batch.
    messages: Vec<(Arc<Vec<Message>>, usize)>,
}

/// The shard of a batch, which interprets its replies.
struct Target {
    stream: String,
    shard: u32,
    stream_key: String,
    fence_key: String,
    /// The layout to raise the fence to.
    layout: ShardLayout,
    only_raises_fence: bool,
    /// Set if the messages are rows of an outbox.
    marker: Option<BatchMarker>,
}

/// How a batch ended.
struct Ending {
    /// The outcomes of the first messages.
    outcomes: Vec<Outcome>,
    /// Applies to the remaining messages.
    stop: Stop,
}

impl Ending {
    fn without_outcomes(stop: Stop) -> Self {
        Ending { outcomes: Vec::new(), stop }
    }
}

/// The reply that `publish.lua` describes.
struct ScriptReply {
    status: PublishStatus,
    ids: Vec<String>,
    details: Vec<Option<Vec<u8>>>,
}

impl ScriptReply {
    fn parse(reply: Value) -> Option<Self> {
        let (status, ids, details): (String, _, _) = from_redis_value(reply).ok()?;
        Some(ScriptReply { status: PublishStatus::from_name(&status)?, ids, details })
    }
}

/// Limits one command.
#[derive(Clone, Copy)]
enum Limit {
    /// It may write messages, so it is sent only until [`Request::valid_until`].
    SendDeadline,
    /// It writes no messages, and only has to end by [`Request::ends_at`].
    EndOfBatch,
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
    pub(super) receipt: Receipt,
}

/// Why a batch ended. Only `Failed` can apply to messages that may have been written.
pub(super) enum Stop {
    Done,
    Fenced(ShardLayout),
    NoStream,
    /// Neither the shard nor its fence exists.
    NotCreated(PublishError),
    Retry(PublishError),
    Failed(PublishError),
}

/// Explains an error of the publish script.
#[derive(Debug, Error)]
enum Diagnosis {
    #[error("find out what wrote the key, then DEL {}; the next publish restores it", redis_quote(.0))]
    DamagedFence(String),
    #[error("run `rsc health` to see the group that is behind")]
    FullShard,
}

impl<'a> Request<'a> {
    /// Creates a request without messages.
    pub(super) fn new(shared: &'a Shared, redis: &'a Redis, batch: &Batch) -> Self {
        let target = Target {
            stream: shared.stream.clone(),
            shard: batch.shard,
            stream_key: shard_key(&shared.stream, batch.shard),
            fence_key: fence_key(&shared.stream, batch.shard),
            layout: batch.layout,
            only_raises_fence: batch.publish_ids.is_empty(),
            marker: None,
        };
        Request {
            shared,
            redis,
            target,
            valid_until: batch.valid_until,
            // The time that messages have spent in the queue does not count. Otherwise one old message
            // would let a short outage leave the outcome of the whole batch unknown.
            ends_at: shared.clock.now().saturating_add(shared.max_batch_time),
            replicas: shared.replication.policy.get(),
            publish_ids: Vec::with_capacity(batch.publish_ids.len()),
            messages: Vec::with_capacity(batch.publish_ids.len()),
        }
    }

    pub(super) fn shard(&self) -> u32 {
        self.target.shard
    }

    /// Returns whether to send the batch before the commands of other shards are built.
    ///
    /// If writes wait for replicas, that would cost the others a round.
    pub(super) fn is_worth_a_write(&self) -> bool {
        self.messages.len() >= MESSAGES_WORTH_A_WRITE && !self.may_wait_for_replicas()
    }

    /// Adds the message at `index` of a call.
    ///
    /// # Errors
    /// Fails if the message's outbox has no number for this batch.
    pub(super) fn add(&mut self, publish_id: u64, call: &OpenCall, index: usize) -> Result<(), PublishError> {
        if let Some(marking) = call.marking()
            && self.target.marker.is_none()
        {
            self.target.marker = Some(BatchMarker::new(marking, &self.target)?);
        }
        self.publish_ids.push(publish_id);
        self.messages.push((Arc::clone(call.messages()), index));
        Ok(())
    }

    /// Sends the batch. Ends within [`Shared::max_batch_time`].
    pub(super) async fn send(self, mut receipt: Receipt) -> Reply {
        let Ending { outcomes, stop } = match self.check_permissions().await {
            Err(error) => Ending::without_outcomes(self.target.classify(error)),
            Ok(()) if self.messages.is_empty() && !self.target.only_raises_fence => {
                Ending::without_outcomes(Stop::Done)
            }
            Ok(()) if self.replicas.minimum() > 0 => self.send_confirmed(&mut receipt).await,
            // If the fence is raised already, only a receipt gives the replicas something to confirm.
            Ok(()) if self.target.only_raises_fence && !self.may_wait_for_replicas() => {
                self.send_without_receipt().await
            }
            Ok(()) => self.append(&mut receipt).await,
        };
        let stop = self.name_missing_commands(stop).await;
        let timed_out = self.time_to_send().is_zero();
        Reply { shard: self.target.shard, publish_ids: self.publish_ids, outcomes, stop, timed_out, receipt }
    }

    /// Fails while Redis may be another deployment's, or denies a required command, even one that this
    /// batch could do without.
    async fn check_permissions(&self) -> Result<(), CommandError> {
        self.shared.deployment.verify(self.redis).await?;
        match self.shared.permissions.check_unless_granted(self.redis, self.target.shard).await {
            Ok(Some(denial)) => Err(CommandError::NotSent(denial.to_error())),
            // The batch has its own way to deal with an error reply, such as that of a slot migration.
            Ok(None) | Err(CommandError::Rejected(_)) => Ok(()),
            Err(CommandError::NotSent(error) | CommandError::Unknown(error)) => {
                Err(CommandError::NotSent(error))
            }
        }
    }

    /// Replaces the error for a denied command, which Redis does not always name inside a script.
    async fn name_missing_commands(&self, stop: Stop) -> Stop {
        if !matches!(&stop, Stop::Failed(PublishError::Rejected { cause, .. }) if cause.is_command_unavailable())
        {
            return stop;
        }
        let check = self.shared.permissions.check(self.redis, self.target.shard);
        match tokio::time::timeout(self.time_to_end(), check).await {
            Ok(Ok(Some(denial))) => self.target.classify(CommandError::NotSent(denial.to_error())),
            _ => stop,
        }
    }

    /// Appends the messages, with a receipt unless Redis cannot store one.
    async fn append(&self, receipt: &mut Receipt) -> Ending {
        let Shared { clock, metrics, receipt_warned, .. } = self.shared;
        let mut receipt_error = None;
        if !receipt.is_disabled(clock.now()) {
            match self.send_with_receipt(receipt).await {
                Ok(ending) => return ending,
                Err(error) => receipt_error = Some(error),
            }
        }
        let ending = self.send_without_receipt().await;
        let written = ending.outcomes.iter().filter(|outcome| outcome.is_ok()).count();
        metrics.without_receipt.increment(written as u64);
        // If this failed too, the receipt was not the problem.
        if let Some(error) = receipt_error.filter(|_| written > 0) {
            receipt.disable(clock.now());
            if !receipt_warned.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    stream = self.shared.stream,
                    key = receipt.key(),
                    %error,
                    "publishing without receipts; a lost reply leaves the outcome unknown"
                );
            }
        }
        ending
    }

    /// Makes a single attempt.
    async fn send_without_receipt(&self) -> Ending {
        let call = self.script_call(&PUBLISH_SCRIPT, None);
        match self.run(&PUBLISH_SCRIPT, &call, Limit::SendDeadline).await {
            Ok(reply) => self.ending(reply),
            Err(error) => Ending::without_outcomes(self.target.classify(error)),
        }
    }

    fn messages(&self) -> impl Iterator<Item = &Message> + Clone {
        self.messages.iter().map(|(messages, index)| &messages[*index])
    }

    /// Builds a call with the keys and arguments of `publish.lua`, and optionally one more key.
    fn script_call(&self, script: &Lua, receipt_key: Option<&str>) -> Cmd {
        let Target { stream_key, fence_key, marker, .. } = &self.target;
        let mut keys = vec![stream_key.as_str(), fence_key.as_str()];
        keys.extend(marker.as_ref().map(BatchMarker::key));
        keys.extend(receipt_key);
        let mut call = script.call(&keys);
        write_batch(&mut call, self.target.layout, self.messages());
        if let Some(marker) = marker {
            marker.write_arguments(&mut call);
        }
        call
    }

    fn ending(&self, reply: ScriptReply) -> Ending {
        let parsed = self.target.parse_script(reply, self.messages.len());
        parsed.unwrap_or_else(|error| Ending::without_outcomes(self.target.classify(error)))
    }

    fn may_wait_for_replicas(&self) -> bool {
        *self.replicas != ReplicaPolicy::Never
    }

    fn time_to_send(&self) -> Duration {
        self.valid_until.saturating_sub(self.shared.clock.now())
    }

    fn time_to_end(&self) -> Duration {
        self.ends_at.saturating_sub(self.shared.clock.now())
    }

    /// Sends a call of `script`, and its source if Redis does not have it.
    ///
    /// A reply that the replicas have not confirmed counts as lost, because a failover can undo it.
    async fn run(&self, script: &Lua, call: &Cmd, limit: Limit) -> Result<ScriptReply, CommandError> {
        let mut result = self.command(call, limit).await;
        if matches!(&result.replies[..], [Err(CommandError::Rejected(error))] if error.code == "NOSCRIPT") {
            result = self.command(&script.with_source(call), limit).await;
        }
        let reply = result.replies.pop().ok_or_else(CommandError::missing_reply)??;
        let reply = ScriptReply::parse(reply).ok_or_else(malformed)?;
        // These calls write nothing that could be confirmed.
        if !self.may_wait_for_replicas()
            || matches!(reply.status, PublishStatus::NoReceipt | PublishStatus::NoReply)
        {
            return Ok(reply);
        }
        match result.unconfirmed {
            None => {
                self.shared.replication.confirmed(self.target.shard);
                Ok(reply)
            }
            Some(error) => {
                self.report_unconfirmed(&error).await;
                Err(CommandError::Unknown(error.into()))
            }
        }
    }

    async fn report_unconfirmed(&self, error: &ReplicationError) {
        let Shared { clock, permissions, replication, max_batch_time, .. } = self.shared;
        let now = clock.now();
        if replication.error(now).is_none() {
            let shard = &self.target.stream_key;
            tracing::warn!(stream = self.shared.stream, shard, %error, "write is not confirmed; publishing waits");
        }
        replication.not_confirmed(self.target.shard, error.clone(), now.saturating_add(*max_batch_time));
        if matches!(error, ReplicationError::WaitUnavailable(_)) {
            // The recorded result stops the batches of the other shards before they write.
            let check = permissions.check(self.redis, self.target.shard);
            let _ = tokio::time::timeout(self.time_to_end(), check).await;
        }
    }

    async fn command(&self, command: &Cmd, limit: Limit) -> Replicated {
        let role = ConnectionRole::Default;
        let key = &self.target.stream_key;
        let commands = std::slice::from_ref(command);
        let wait = ReplicaWait { policy: &self.replicas, timeout: self.time_to_end() };
        match limit {
            Limit::SendDeadline => {
                let send_within = || self.time_to_send();
                self.redis.send_replicated(role, key, commands, wait, &send_within, Duration::ZERO).await
            }
            Limit::EndOfBatch => {
                let timeout = self.time_to_end().min(self.redis.command_timeout());
                self.redis.send_replicated_with_timeout(role, key, commands, wait, timeout).await
            }
        }
    }
}

impl Target {
    fn published(&self, entry_id: String) -> Published {
        let id = message_id::format(&entry_id, self.shard);
        Published { shard: self.shard, stream_key: self.stream_key.clone(), id, entry_id }
    }

    fn not_created(&self) -> PublishError {
        let detail =
            ErrorDetail::other("the shard does not exist; this is the wrong Redis, or it has lost writes");
        PublishError::Unavailable { stream_key: self.stream_key.clone(), cause: detail.unavailable().into() }
    }

    fn full(&self) -> PublishError {
        let stream = &self.stream;
        let mut error = server_error(&format!(
            "the backlog or the dead letters of stream {stream:?} have used up the shard's share of memory"
        ));
        error.diagnosis = Some(Arc::new(Diagnosis::FullShard));
        PublishError::OutOfMemory { stream_key: self.stream_key.clone(), cause: error.into() }
    }

    /// Interprets the script's reply to a batch of `count` messages.
    fn parse_script(
        &self,
        ScriptReply { status, ids, details }: ScriptReply,
        count: usize,
    ) -> Result<Ending, CommandError> {
        let detail = |index: usize| std::str::from_utf8(details.get(index)?.as_ref()?).ok();
        let stop = match status {
            _ if ids.len() > count => return Err(malformed()),
            PublishStatus::Ok if ids.len() == count => Stop::Done,
            PublishStatus::NoStream if detail(0) == Some("none") => Stop::NotCreated(self.not_created()),
            PublishStatus::NoStream => Stop::NoStream,
            PublishStatus::Full => Stop::Failed(self.full()),
            PublishStatus::Fenced | PublishStatus::BadFence => {
                let key = &self.fence_key;
                match parse_layout(detail)
                    .filter(|layout| layout.is_valid() && layout.epoch > self.layout.epoch)
                {
                    Some(layout) => Stop::Fenced(layout),
                    None => {
                        let mut error =
                            server_error(&format!("ERR key {key} does not hold a valid shard layout"));
                        error.diagnosis = Some(Arc::new(Diagnosis::DamagedFence(key.clone())));
                        self.classify(CommandError::Rejected(error))
                    }
                }
            }
            PublishStatus::Marker => {
                let refusal = self.marker.as_ref().and_then(|marker| marker.refuse(detail(0)?));
                self.classify(CommandError::Rejected(refusal.ok_or_else(malformed)?))
            }
            PublishStatus::Error => {
                self.classify(CommandError::Rejected(server_error(detail(0).unwrap_or("ERR"))))
            }
            _ => return Err(malformed()),
        };
        if let Some(marker) = &self.marker
            && !ids.is_empty()
        {
            marker.confirm();
        }
        let outcomes = ids.into_iter().map(|id| Ok(self.published(id))).collect();
        Ok(Ending { outcomes, stop })
    }

    fn classify(&self, error: CommandError) -> Stop {
        let stream_key = self.stream_key.clone();
        match error {
            CommandError::Rejected(error) if error.is_out_of_memory() => {
                Stop::Failed(PublishError::OutOfMemory { stream_key, cause: error.into() })
            }
            CommandError::Rejected(error) if error.is_transient() => {
                Stop::Retry(PublishError::Rejected { stream_key, cause: error.into() })
            }
            CommandError::Rejected(error) => {
                Stop::Failed(PublishError::Rejected { stream_key, cause: error.into() })
            }
            CommandError::NotSent(error @ RedisClientError::Misconfigured(_)) => {
                Stop::Failed(PublishError::Misconfigured { stream_key, cause: error.into() })
            }
            CommandError::Unknown(error) if !self.only_raises_fence => {
                Stop::Failed(PublishError::Indeterminate { stream_key, cause: error.into() })
            }
            // Raising a fence twice is harmless.
            CommandError::NotSent(error) | CommandError::Unknown(error) => {
                Stop::Retry(PublishError::Unavailable { stream_key, cause: error.into() })
            }
        }
    }
}

fn malformed() -> CommandError {
    CommandError::Unknown(unexpected("malformed reply from the publish script"))
}

fn parse_layout<'a>(field: impl Fn(usize) -> Option<&'a str>) -> Option<ShardLayout> {
    Some(ShardLayout {
        epoch: field(0)?.parse().ok()?,
        shard_count: field(1)?.parse().ok()?,
        previous_shard_count: field(2)?.parse().ok()?,
    })
}

fn server_error(message: &str) -> ServerError {
    ServerError::parse(message.to_owned(), SettingNames::default())
}
