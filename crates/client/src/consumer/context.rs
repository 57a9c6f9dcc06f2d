//! The settings and connections that every task of a consumer needs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ::redis::{Cmd, Value};
use parking_lot::Mutex;
use rsc_protocol::GroupKey;
use rsc_redis::{
    CommandError, ConnectionRole, RedisClientError, ReplicaPolicy, ReplicaWait, Replicated, ReplicationError,
};
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::failure_log::FailureLog;
use super::io::Commands;
use super::io::arrivals::Arrivals;
use super::io::request_slots::RequestSlots;
use super::io::windows::Windows;
use super::lease::MemberLease;
use super::metrics::Metrics;
use super::options::Options;
use super::shard_log::{FailingShards, ShardEvents};
use crate::clock::Clock;
use crate::transport::deployment::DeploymentCheck;
use crate::transport::permissions::Denial;
use crate::transport::redis::Redis;
use crate::transport::replicas::AnnouncedPolicy;

/// A command that returns messages gets this many command timeouts in addition to its own.
const EXTRA_BULK_TIMEOUTS: u32 = 3;

pub(crate) struct Context {
    pub(crate) clock: Clock,
    pub(crate) redis: Redis,
    pub(crate) redis_activity: RedisActivity,
    pub(crate) deployment: DeploymentCheck,
    pub(crate) request_slots: RequestSlots,
    /// Shared with the consumers that have the same connections.
    pub(crate) arrivals: Arc<Arrivals>,
    /// Shared in the same way.
    pub(crate) windows: Arc<Windows>,
    pub(crate) group: GroupKey,
    pub(crate) options: Options,
    pub(crate) lease: Arc<MemberLease>,
    /// Whether to acknowledge with `XACKDEL` rather than `XACK`.
    pub(crate) use_xackdel: AtomicBool,
    /// Which replicas must confirm its writes. That is known before any shard is assigned.
    pub(crate) replicas: AnnouncedPolicy,
    pub(crate) failure_log: FailureLog,
    pub(crate) failing_shards: FailingShards,
    pub(crate) shard_events: ShardEvents,
    /// Limits the warning about a message without the `key_field` to one.
    pub(crate) has_warned_of_key_field: AtomicBool,
    /// The earliest time for the next warning about [another reader](super::other_readers).
    pub(crate) warn_of_other_reader_at: Mutex<Duration>,
    pub(crate) metrics: Metrics,
    /// Runs the heartbeats and the watchdog, and stops when the consumer is dropped.
    pub(crate) background: Handle,
    /// Runs handlers and callbacks.
    pub(crate) application: Handle,
}

impl Context {
    pub(crate) fn commands(&self, shard: u32) -> Commands {
        Commands::new(
            &self.group,
            shard,
            &self.options.core.consumer_name,
            self.use_xackdel.load(Ordering::Relaxed),
        )
    }

    /// Pipelines commands on a shard, and waits for the replicas of `policy` to have them (ADR 0018). Nothing
    /// is sent once `send_within` returns zero.
    ///
    /// Commands that return messages use [`ConnectionRole::Bulk`], where they cannot delay
    /// acknowledgements and get more time for a large reply.
    pub(crate) async fn send(
        &self,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
        policy: &ReplicaPolicy,
        send_within: &(dyn Fn() -> Duration + Send + Sync),
    ) -> Replicated {
        let extra_timeouts = if role == ConnectionRole::Default { 0 } else { EXTRA_BULK_TIMEOUTS };
        let extra_time = self.options.core.command_timeout * extra_timeouts;
        // Sending a write again would only restart the wait for a slow replica.
        let wait = ReplicaWait { policy, timeout: self.lease.duration() };
        let result = self.redis.send_replicated(role, key, commands, wait, send_within, extra_time).await;
        let is_denied = |reply: &Result<Value, CommandError>| matches!(reply, Err(CommandError::Rejected(error)) if error.is_command_unavailable());
        let lacks_wait = matches!(result.unconfirmed, Some(ReplicationError::WaitUnavailable(_)));
        if lacks_wait || result.replies.iter().any(is_denied) {
            self.redis_activity.command_denied.notify_one();
        }
        result
    }
}

/// The results of recent Redis commands, from which the watchdog decides whether Redis is usable.
#[derive(Default)]
pub(crate) struct RedisActivity {
    /// Whether the group was ever found in Redis, with every required permission.
    pub(crate) has_used_stream: AtomicBool,
    has_succeeded: AtomicBool,
    has_failed: AtomicBool,
    outage: Mutex<Option<RedisClientError>>,
    denial: Mutex<Option<Denial>>,
    /// Makes the watchdog check the permissions at once.
    pub(crate) command_denied: Notify,
}

impl RedisActivity {
    pub(crate) fn record_success(&self) {
        self.has_succeeded.store(true, Ordering::Relaxed);
    }

    pub(crate) fn record_failure(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
    }

    /// Returns whether any command succeeded and whether any failed since the last call.
    pub(crate) fn take(&self) -> (bool, bool) {
        (self.has_succeeded.swap(false, Ordering::Relaxed), self.has_failed.swap(false, Ordering::Relaxed))
    }

    /// Returns the error for which the consumer has left its group, until Redis works again.
    pub(crate) fn error(&self) -> Option<RedisClientError> {
        self.denial().map(|denial| denial.to_error()).or_else(|| self.outage.lock().clone())
    }

    /// Replaces the error of the probes, and returns whether there was one.
    pub(crate) fn set_outage(&self, error: Option<RedisClientError>) -> bool {
        std::mem::replace(&mut *self.outage.lock(), error).is_some()
    }

    pub(crate) fn denial(&self) -> Option<Denial> {
        self.denial.lock().clone()
    }

    /// Replaces the result of the permission check, and logs a change.
    pub(crate) fn set_denial(&self, group: &GroupKey, denial: Option<Denial>) {
        let error = denial.as_ref().map(Denial::to_string);
        let previous = std::mem::replace(&mut *self.denial.lock(), denial);
        if previous.map(|previous| previous.to_string()) == error {
            return;
        }
        match error {
            Some(error) => {
                log!(error, group, error, "required Redis command is missing; staying out of the group")
            }
            None => log!(info, group, "required Redis commands are available; joining the group"),
        }
    }
}
