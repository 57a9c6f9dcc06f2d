//! One session's access to Redis.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ::redis::{Cmd, Value};
use parking_lot::Mutex;
use rsc_consumer_core::{
    Answer, DeadLetter, Entry, OwnerStep, Reply, Request, RequestErrorKind, SizeLimit, StoredAttempts,
};
use rsc_protocol::backoff::Backoff;
use rsc_protocol::keys::dead_letter_key;
use rsc_protocol::monitoring::EntryId;
use rsc_redis::{CommandError, ConnectionRole, RedisClientError, ReplicaPolicy};
use tokio::sync::Notify;

use super::arrivals::Subscription;
use super::first_read::FirstRead;
use super::requests::{self, Connection, only_reply, to_request_error};
use crate::consumer::context::Context;
use crate::consumer::lease::ShardLease;
use crate::consumer::other_readers::{ObservedRead, OtherReaders};
use crate::consumer::shard_log::Retried;
use crate::consumer::{entries, permissions};
use crate::transport::permissions::immediate_wait;

/// The delay between two removals of idle consumer names grows within this range.
const MIN_CLEANUP_DELAY: Duration = Duration::from_secs(1);
const MAX_CLEANUP_DELAY: Duration = Duration::from_mins(10);

pub(crate) struct ShardIo {
    context: Arc<Context>,
    pub(crate) lease: Arc<ShardLease>,
    /// Set if the fence or the mailbox has had the wrong type since the owner's last successful step.
    pub(crate) key_damage: Mutex<Option<RedisClientError>>,
    /// Whether Redis has lacked the shard or its group since the last successful read.
    is_missing: AtomicBool,
    /// Whether a read of this session has succeeded.
    has_read: AtomicBool,
    /// Notified after a request that can leave a consumer name behind.
    may_have_added_name: Notify,
    other_readers: OtherReaders,
    /// These are kept apart, because the parked messages of one key can be much larger than the new ones.
    read_size: MessageSize,
    claimed_size: MessageSize,
}

/// The bytes to expect of each message in the next reply. It is unknown before the first.
#[derive(Default)]
struct MessageSize(Mutex<Option<usize>>);

impl MessageSize {
    fn get(&self) -> Option<usize> {
        *self.0.lock()
    }

    /// Follows larger messages at once, and smaller ones gradually.
    fn record(&self, entries: &[Entry]) {
        let mut size = self.0.lock();
        let previous = size.unwrap_or(0);
        let total: usize = entries.iter().map(|entry| entry.size).sum();
        *size = Some(total.checked_div(entries.len()).map_or(previous, |mean| mean.max(previous / 2)));
    }
}

/// Sends the commands of one request, for as long as its lease allows.
struct RequestConnection<'a> {
    shard: &'a ShardIo,
    request: &'a Request,
}

impl Connection for RequestConnection<'_> {
    async fn send(
        &self,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
    ) -> Vec<Result<Value, CommandError>> {
        let ShardIo { context, lease, .. } = self.shard;
        let announced = context.replicas.get();
        let policy = if self.request.needs_replicas() { &announced } else { &ReplicaPolicy::Never };
        // A request that needs no lease must still not wait for a connection for ever.
        let send_within = || lease.time_to_send(self.request).unwrap_or(context.options.core.command_timeout);
        context.send(role, key, commands, policy, &send_within).await.into_results()
    }
}

impl ShardIo {
    pub(crate) fn new(context: Arc<Context>, lease: ShardLease) -> Self {
        ShardIo {
            other_readers: OtherReaders::since(context.clock.now()),
            context,
            lease: Arc::new(lease),
            key_damage: Mutex::default(),
            is_missing: AtomicBool::new(false),
            has_read: AtomicBool::new(false),
            may_have_added_name: Notify::new(),
            read_size: MessageSize::default(),
            claimed_size: MessageSize::default(),
        }
    }

    /// Logs the end of an outage, if this shard was the last one in which such requests failed.
    fn log_if_recovered(&self, succeeded: &Request) {
        let (kind, text) = match succeeded {
            Request::Read { .. } | Request::Claim(_) => (Retried::Read, "shard reads recovered"),
            Request::AsOwner(_, OwnerStep::Acknowledge(_)) => {
                (Retried::Acknowledgement, "acknowledgements recovered")
            }
            _ => return,
        };
        if self.context.failing_shards.add_success(kind, self.lease.index) {
            log!(info, self.context.group, consumer = self.context.lease.member_id, "{text}");
        }
    }

    /// Executes a request, and notes for the watchdog and the health report how Redis has fared.
    pub(crate) async fn execute(&self, request: &Request, arrivals: Option<&Subscription>) -> Answer {
        let answer = self.send(request, arrivals).await.map_err(to_request_error);
        if matches!(
            request,
            Request::Claim(_) | Request::StoreAttempts(_) | Request::AsOwner(_, OwnerStep::PollRecords(_))
        ) {
            self.may_have_added_name.notify_one();
        }
        if answer.is_ok() {
            self.log_if_recovered(request);
        }
        let activity = &self.context.redis_activity;
        match (&answer, request) {
            (
                Ok(_),
                Request::Read { .. } | Request::Claim(_) | Request::ReadKeys { .. } | Request::ReadEpoch,
            ) => activity.record_success(),
            (Ok(_), Request::AsOwner(_, OwnerStep::PollRecords(_))) => activity.record_success(),
            (Err(failure), _) if failure.is_shard_full() => {}
            (Err(failure), _) if !failure.is_shard_missing() => activity.record_failure(),
            (Err(_), _) => {
                // Waits for messages succeed even if Redis has lost every shard, so silence would not alert
                // the watchdog. One failure makes it probe the other shards.
                let was_missing = self.is_missing.swap(true, Ordering::Relaxed);
                if !was_missing {
                    activity.record_failure();
                }
            }
            _ => {}
        }
        match (&answer, request) {
            (Ok(_), Request::Read { .. }) => self.is_missing.store(false, Ordering::Relaxed),
            (Ok(_), Request::AsOwner(..)) => *self.key_damage.lock() = None,
            (Err(failure), Request::AsOwner(..) | Request::ReadRequests { .. })
                if failure.kind == RequestErrorKind::NotSent =>
            {
                if let Some(damage @ RedisClientError::WrongType(_)) = failure.cause.downcast_ref() {
                    *self.key_damage.lock() = Some(damage.clone());
                }
            }
            _ => {}
        }
        answer
    }

    async fn send(&self, request: &Request, arrivals: Option<&Subscription>) -> Result<Reply, CommandError> {
        let context = &self.context;
        // A wait for a message sends nothing, and can last for hours.
        let _slot = match request {
            Request::AwaitMessage { .. } => None,
            _ => context.request_slots.acquire(&context.redis, &self.lease.stream_key).await,
        };
        context.deployment.verify(&context.redis).await?;
        let connection = RequestConnection { shard: self, request };
        match (request, arrivals) {
            (Request::AwaitMessage { after, poll }, Some(arrivals)) => {
                Ok(Reply::WaitEnded(arrivals.wait(*after, *poll).await))
            }
            (Request::CheckPermissions, _) => {
                let Some(denial) = permissions::check_before_start(context, self.lease.index).await? else {
                    return Ok(Reply::Done);
                };
                context.redis_activity.command_denied.notify_one();
                Err(CommandError::NotSent(denial.to_error()))
            }
            // Without a minimum, a write outwaits a lost replica, and is not sent again.
            (Request::CheckReplicas(_), _) if context.replicas.minimum() == 0 => Ok(Reply::Done),
            (Request::CheckReplicas(_), _) => {
                let key = dead_letter_key(&context.group);
                only_reply(connection.send(ConnectionRole::Bulk, &key, &[immediate_wait()]).await)
                    .map(|_| Reply::Done)
            }
            (Request::AddDeadLetters { letters, may_wait: true, .. }, _) => {
                self.check_dead_letters(request, letters).await?;
                requests::execute(&connection, &context.commands(self.lease.index), request).await
            }
            (&Request::Read { count, limit, known_up_to }, _) => {
                let read = |count| Request::Read { count, limit, known_up_to };
                self.load(&connection, &self.read_size, count, read).await
            }
            (Request::Claim(messages), _) => self.claim(&connection, messages).await,
            _ => requests::execute(&connection, &context.commands(self.lease.index), request).await,
        }
    }

    /// Fails if the shard is full, and another group still needs the message of one of `letters`.
    ///
    /// This is a round trip of its own, because on a cluster the dead letters are in another slot.
    async fn check_dead_letters(
        &self,
        request: &Request,
        letters: &[DeadLetter],
    ) -> Result<(), CommandError> {
        let context = &self.context;
        let commands = context.commands(self.lease.index);
        let checks: Vec<Cmd> =
            letters.iter().map(|letter| commands.check_dead_letter(letter.entry.position)).collect();
        let send_within = || self.lease.time_to_send(request).unwrap_or(context.options.core.command_timeout);
        let replies = context
            .send(ConnectionRole::Default, &commands.shard, &checks, &ReplicaPolicy::Never, &send_within)
            .await;
        replies.into_results().into_iter().try_for_each(|reply| reply.map(drop))
    }

    /// Claims the messages in as many parts as the server's window requires.
    async fn claim(
        &self,
        connection: &RequestConnection<'_>,
        mut messages: &[(EntryId, StoredAttempts)],
    ) -> Result<Reply, CommandError> {
        let mut claimed = Vec::new();
        while !messages.is_empty() {
            let wanted = messages.len();
            let next_part =
                |count: usize| Request::Claim(messages.split_off(..count).unwrap_or_default().to_vec());
            match self.load(connection, &self.claimed_size, wanted, next_part).await {
                Ok(Reply::Entries(entries)) => claimed.extend(entries),
                // The request as a whole has had an effect.
                Err(CommandError::NotSent(error)) if !claimed.is_empty() => {
                    return Err(CommandError::Unknown(error));
                }
                other => return other,
            }
        }
        Ok(Reply::Entries(claimed))
    }

    /// Executes the request that `request_for` returns for as many of the `wanted` messages as the server's
    /// window allows.
    async fn load(
        &self,
        connection: &RequestConnection<'_>,
        size: &MessageSize,
        wanted: usize,
        request_for: impl FnOnce(usize) -> Request,
    ) -> Result<Reply, CommandError> {
        let context = &self.context;
        let window = context.windows.of(&context.redis, &self.lease.stream_key);
        let permit = match size.get() {
            Some(size) => window.acquire(&context.group, wanted, size).await,
            None => window.acquire(&context.group, 1, 0).await,
        };
        let reply = match request_for(permit.messages()) {
            Request::Read { count, limit, known_up_to } => {
                self.read(connection, count, limit, known_up_to).await?
            }
            request => requests::execute(connection, &context.commands(self.lease.index), &request).await?,
        };
        if let Reply::Read { entries, .. } | Reply::Entries(entries) = &reply {
            size.record(entries);
            permit.finish(entries.len());
        }
        Ok(reply)
    }

    /// Executes a [`Request::Read`], and notes who has read the first message that the session does not know.
    async fn read(
        &self,
        connection: &RequestConnection<'_>,
        count: usize,
        limit: Option<SizeLimit>,
        known_up_to: EntryId,
    ) -> Result<Reply, CommandError> {
        let asked_at = self.context.clock.now();
        let commands = self.context.commands(self.lease.index);
        let (reply, first_pending) = if self.has_read.load(Ordering::Relaxed) {
            requests::read(connection, &commands, count, limit, known_up_to).await?
        } else {
            let first_read = FirstRead::new(connection, &commands);
            let result = requests::read(&first_read, &commands, count, limit, known_up_to).await?;
            self.has_read.store(true, Ordering::Relaxed);
            if let (Reply::Read { entries, .. }, _) = &result {
                first_read.warn_of_gap(self.lease.index, entries.len()).await;
            }
            result
        };
        // A negative time is from a clock that has gone back.
        if let Some(row) = first_pending
            && let Ok(idle) = u64::try_from(row.idle)
        {
            let read = ObservedRead { name: &row.consumer, idle: Duration::from_millis(idle), asked_at };
            self.other_readers.note(&self.context, &self.lease.stream_key, &read);
        }
        Ok(reply)
    }

    /// Periodically deletes other consumer names that have been idle for a lease and have no pending
    /// messages. It sends nothing while the shard has no other name.
    pub(crate) async fn remove_idle_consumers(&self) {
        let mut delays = Backoff::new(MIN_CLEANUP_DELAY, MAX_CLEANUP_DELAY);
        loop {
            tokio::time::sleep(delays.next_delay()).await;
            match self.remove_consumers(self.lease.member.duration()).await {
                Ok(0) => self.may_have_added_name.notified().await,
                Ok(_) => {}
                Err(failure) => {
                    let error = failure.into_error();
                    let shard = &self.lease.stream_key;
                    log!(debug, self.context.group, shard, %error, "failed to remove idle consumer names");
                }
            }
        }
    }

    /// Returns how many other names are left.
    async fn remove_consumers(&self, min_idle: Duration) -> Result<usize, CommandError> {
        let context = &self.context;
        let shard = &self.lease.stream_key;
        let _slot = context.request_slots.acquire(&context.redis, shard).await;
        let send = async |command: Cmd| {
            let send_within = || self.lease.shard_remaining();
            only_reply(
                context
                    .send(ConnectionRole::Default, shard, &[command], &ReplicaPolicy::Never, &send_within)
                    .await
                    .replies,
            )
        };
        let mut list = ::redis::cmd("XINFO");
        list.arg("CONSUMERS").arg(shard).arg(context.group.consumer_group());
        let asked_at = context.clock.now();
        let mut others = entries::parse_consumers(send(list).await?).map_err(CommandError::Unknown)?;
        others.retain(|consumer| consumer.name != context.options.core.consumer_name);
        let mut remaining = others.len();
        for consumer in others {
            let idle = Duration::from_millis(consumer.idle);
            // This finds a reader that acknowledges at once. Redis also reports 0 after its clock has gone back.
            if !idle.is_zero() {
                self.other_readers.note(
                    context,
                    shard,
                    &ObservedRead { name: &consumer.name, idle, asked_at },
                );
            }
            if consumer.pending > 0 || idle < min_idle {
                continue;
            }
            if send(context.commands(self.lease.index).remove_consumer(&consumer.name)).await?
                == Value::Int(1)
            {
                log!(debug, context.group, shard, name = consumer.name, "removed idle consumer name");
                remaining -= 1;
            }
        }
        Ok(remaining)
    }
}
