//! Fails new messages at once while their Redis server is away (protocol: "Producer rules").
//!
//! Each server has a [circuit breaker], which opens after an outage as long as the publish timeout,
//! not after a number of failures. A failed or slow batch only makes its server a suspect, because
//! the fault may be the batch's own. There is no half-open state: a probe repeats until the server
//! accepts writes, so the breaker closes without a publish.
//!
//! [circuit breaker]: https://learn.microsoft.com/en-us/azure/architecture/patterns/circuit-breaker

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use rsc_protocol::keys::shard_key;
use rsc_redis::{
    CommandError, ConnectionRole, ErrorDetail, RedisClientError, ReplicaWait, ReplicationError, ReplyClass,
};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::batch::{Reply, Stop};
use super::error::PublishError;
use super::shared::{Input, Shared};
use crate::transport::redis::Redis;

/// Each probe may reconnect, so the interval grows with the outage. It is this part of its duration.
const PROBE_INTERVAL_DIVISOR: u32 = 30;
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(50);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The name of a server, or `None` for the slots of a cluster that have no known master.
type Server = Option<String>;

/// The breakers of one producer. A server that is not a suspect has no entry.
pub(super) struct CircuitBreakers<'a> {
    shared: &'a Shared,
    redis: &'a Redis,
    outages: Mutex<HashMap<Server, Outage>>,
    /// The new suspects, each with one of its shards.
    unprobed: Mutex<Vec<(Server, u32)>>,
    has_unprobed: Notify,
}

struct Outage {
    since: Duration,
    /// The result of the last probe, once one has ended.
    error: Option<RedisClientError>,
    /// Whether a message has failed without waiting.
    has_failed_message: bool,
}

impl<'a> CircuitBreakers<'a> {
    pub(super) fn new(shared: &'a Shared, redis: &'a Redis) -> Self {
        CircuitBreakers {
            shared,
            redis,
            outages: Mutex::default(),
            unprobed: Mutex::default(),
            has_unprobed: Notify::new(),
        }
    }

    /// Fails if a new message with `key` needs a server whose breaker is open.
    pub(super) fn check(&self, key: &[u8]) -> Result<(), PublishError> {
        let mut outages = self.outages.lock();
        if outages.is_empty() {
            return Ok(());
        }
        let now = self.shared.clock.now();
        for shard in self.shared.shards_needed_by(key) {
            let stream_key = shard_key(&self.shared.stream, shard);
            let server = self.redis.server_of(&stream_key);
            let Some(outage) = outages.get_mut(&server) else { continue };
            let is_open = now.saturating_sub(outage.since) >= self.shared.publish_timeout;
            if !is_open {
                continue;
            }
            let no_reply = || ErrorDetail::other("no reply within the publish timeout").unavailable();
            let error = outage.error.clone().unwrap_or_else(no_reply);
            if !std::mem::replace(&mut outage.has_failed_message, true) {
                let stream = &self.shared.stream;
                tracing::warn!(stream, server, %error, "Redis is away; publishes fail at once until it is back");
            }
            return Err(PublishError::Unavailable { stream_key, cause: error.into() });
        }
        Ok(())
    }

    /// Awaits a batch, and suspects the server of its shard if it is slow or has to be repeated.
    pub(super) async fn observe(&self, shard: u32, batch: impl Future<Output = Reply>) -> Reply {
        let mut batch = std::pin::pin!(batch);
        loop {
            let since = self.shared.clock.now();
            // A server that works has the other half of the timeout to answer the probe.
            match tokio::time::timeout(self.shared.publish_timeout / 2, &mut batch).await {
                Ok(reply) => {
                    if matches!(reply.stop, Stop::Retry(_)) {
                        self.suspect(shard, since);
                    } else if reply.outcomes.iter().any(Result::is_ok) {
                        self.note_write(shard);
                    }
                    return reply;
                }
                Err(_) => self.suspect(shard, since),
            }
        }
    }

    /// Restarts the outage of a suspect that has accepted a write. Slow replicas delay the probe too.
    fn note_write(&self, shard: u32) {
        let mut outages = self.outages.lock();
        if outages.is_empty() {
            return;
        }
        let server = self.redis.server_of(&shard_key(&self.shared.stream, shard));
        if let Some(outage) = outages.get_mut(&server) {
            outage.since = self.shared.clock.now();
        }
    }

    /// Has the server of `shard` probed. It counts as away from `since`, unless it is already a suspect.
    pub(super) fn suspect(&self, shard: u32, since: Duration) {
        let key = shard_key(&self.shared.stream, shard);
        let server = self.redis.server_of(&key);
        if let Entry::Vacant(vacant) = self.outages.lock().entry(server.clone()) {
            vacant.insert(Outage { since, error: None, has_failed_message: false });
            self.unprobed.lock().push((server, shard));
            self.has_unprobed.notify_one();
        }
    }

    /// Probes each suspect until it is cleared.
    pub(super) async fn watch(&self) -> Infallible {
        let mut probes = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(()) = probes.next() => {}
                () = self.has_unprobed.notified() => {
                    let suspects = std::mem::take(&mut *self.unprobed.lock());
                    probes.extend(suspects.into_iter().map(|(server, shard)| self.await_return(server, shard)));
                }
            }
        }
    }

    /// Ends the outage once the server accepts writes, or a cluster has moved `shard` to another one.
    async fn await_return(&self, server: Server, shard: u32) {
        let key = shard_key(&self.shared.stream, shard);
        let started = self.shared.clock.now();
        while let Err(error) = self.probe(shard, &key).await
            && self.redis.server_of(&key) == server
        {
            if let Some(outage) = self.outages.lock().get_mut(&server) {
                outage.error = Some(error);
            }
            let interval = self.shared.clock.now().saturating_sub(started) / PROBE_INTERVAL_DIVISOR;
            sleep(interval.clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL)).await;
        }
        let Some(outage) = self.outages.lock().remove(&server) else { return };
        if outage.error.is_some() {
            // Fails if the producer is closed.
            let _ = self.shared.inbox.send(Input::RedisReturned);
        }
        if outage.has_failed_message {
            tracing::info!(stream = self.shared.stream, server, "Redis is back; publishing resumes");
        }
    }

    /// Sends a write that has no effect. Fails for the errors for which a batch would wait.
    async fn probe(&self, shard: u32, key: &str) -> Result<(), RedisClientError> {
        // Redis checks that it can accept writes before it finds that the ID is invalid.
        let invalid_id = "";
        let mut command = ::redis::cmd("XADD");
        command.arg(key).arg(invalid_id).arg("field").arg("value");
        let policy = self.shared.replication.policy.get();
        let wait = ReplicaWait { policy: &policy, timeout: self.shared.publish_timeout };
        let timeout = self.redis.command_timeout();
        // On the default connection, the probe would wait behind the batch that it is to judge.
        let role = ConnectionRole::Bulk;
        let mut result = self.redis.send_replicated_with_timeout(role, key, &[command], wait, timeout).await;
        match result.replies.pop().unwrap_or_else(|| Err(CommandError::missing_reply())) {
            Err(CommandError::NotSent(RedisClientError::Misconfigured(_))) => return Ok(()),
            Err(CommandError::NotSent(error) | CommandError::Unknown(error)) => return Err(error),
            // `TRYAGAIN` concerns only one slot.
            Err(CommandError::Rejected(error))
                if error.is_transient() && error.class() != ReplyClass::SlotMoving =>
            {
                return Err(error.into_error());
            }
            Ok(_) | Err(CommandError::Rejected(_)) => {}
        }
        match result.unconfirmed {
            Some(shortfall @ ReplicationError::Shortfall { .. }) => {
                // No batch keeps the health report up to date while publishes fail at once.
                let expires_at = self.shared.clock.now().saturating_add(self.shared.max_batch_time);
                self.shared.replication.not_confirmed(shard, shortfall.clone(), expires_at);
                Err(shortfall.into())
            }
            Some(ReplicationError::WaitUnavailable(_)) => Ok(()),
            None => {
                self.shared.replication.confirmed(shard);
                Ok(())
            }
        }
    }
}
