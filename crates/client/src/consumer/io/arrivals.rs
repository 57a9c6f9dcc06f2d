//! Wakes the readers of idle shards when a message arrives (ADR 0009).
//!
//! A watcher blocks in `XREAD`, which takes no messages, so it never delays a handoff and its reply
//! may be lost. One watcher serves all shards of a single server. A cluster needs one per shard,
//! up to the [limits](super::watch_limits). A shard that is not being watched is polled.

use std::collections::HashMap;
use std::mem::discriminant;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::monitoring::EntryId;
use rsc_redis::{CommandError, ServerError};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::watch_limits::WatchLimits;
use crate::consumer::context::Context;
use crate::consumer::core::MAX_WAIT;
use crate::consumer::entries;
use crate::transport::redis::is_transient_code;

/// `BLOCK 0` would block forever.
const MIN_BLOCK: Duration = Duration::from_millis(1);
/// The delay before watching again after a failure, or when no connection is free.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The watchers of one consumer.
#[derive(Default)]
pub(crate) struct Arrivals {
    shared: Mutex<Weak<WatcherTask>>,
    limits: Arc<WatchLimits>,
}

/// One shard's registration with a watcher.
pub(crate) struct Subscription {
    task: Arc<WatcherTask>,
    key: String,
    interest: Arc<watch::Sender<Interest>>,
}

#[derive(Clone, Copy, Default)]
struct Interest {
    /// The ID after which the reader expects messages. The watcher clears it when one arrives.
    after: Option<EntryId>,
    /// Whether the current `XREAD` includes the shard.
    is_watched: bool,
}

struct Watcher {
    context: Arc<Context>,
    limits: Arc<WatchLimits>,
    /// The key that selects the server and the connection.
    key: String,
    shards: Mutex<HashMap<String, Arc<watch::Sender<Interest>>>>,
    changed: Notify,
}

/// Stops the watcher when its last subscription is dropped.
struct WatcherTask {
    watcher: Arc<Watcher>,
    task: AbortHandle,
}

impl Arrivals {
    pub(crate) fn subscribe(&self, context: &Arc<Context>, key: &str) -> Subscription {
        let mut shared = self.shared.lock();
        // In a cluster, one command cannot read keys from different slots.
        let task = shared.upgrade().filter(|_| !context.redis.is_cluster()).unwrap_or_else(|| {
            let watcher = Arc::new(Watcher {
                context: Arc::clone(context),
                limits: Arc::clone(&self.limits),
                key: key.to_owned(),
                shards: Mutex::default(),
                changed: Notify::new(),
            });
            let task = context.background.spawn(Arc::clone(&watcher).run()).abort_handle();
            Arc::new(WatcherTask { watcher, task })
        });
        *shared = Arc::downgrade(&task);
        let interest = Arc::default();
        task.watcher.shards.lock().insert(key.to_owned(), Arc::clone(&interest));
        Subscription { task, key: key.to_owned(), interest }
    }

    /// Returns why shards are polled and what to do about it, if any is.
    pub(crate) fn describe_polling(&self) -> Option<String> {
        self.limits.describe_polling()
    }
}

impl Subscription {
    /// Waits for a message after `after`, and returns whether the watcher saw one.
    ///
    /// Waits for at most `max`, or only for `poll` while the shard is not being watched.
    pub(super) async fn wait(&self, after: EntryId, poll: Duration, max: Duration) -> bool {
        self.interest.send_modify(|interest| interest.after = Some(after));
        self.task.watcher.changed.notify_one();
        let mut interest = self.interest.subscribe();
        let _ = timeout(poll.min(max), interest.wait_for(|interest| interest.after.is_none())).await;
        let _ = timeout(max.saturating_sub(poll), interest.wait_for(|interest| !interest.is_watched)).await;
        self.interest.borrow().after.is_none()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // The shard's next session may have subscribed already.
        let mut shards = self.task.watcher.shards.lock();
        if shards.get(&self.key).is_some_and(|interest| Arc::ptr_eq(interest, &self.interest)) {
            shards.remove(&self.key);
        }
    }
}

impl Drop for WatcherTask {
    fn drop(&mut self) {
        self.task.abort();
        self.watcher.context.redis.close_blocking(&self.watcher.key);
    }
}

impl Watcher {
    async fn run(self: Arc<Self>) {
        let redis = &self.context.redis;
        let mut reservation = self.limits.reservation(&self.context, &self.key);
        let mut last_kind = None;
        let mut last_arrival = Instant::now();
        loop {
            let (idle, is_complete) = self.watch_idle_shards();
            if idle.is_empty() {
                self.changed.notified().await;
                continue;
            }
            if !reservation.renew() {
                self.unwatch_all();
                sleep(RETRY_DELAY).await;
                continue;
            }
            // A shard that was just woken will probably be idle again soon, so return in time to
            // include it.
            let block =
                if is_complete { MAX_WAIT } else { last_arrival.elapsed().clamp(MIN_BLOCK, MAX_WAIT) };
            match self.read(&idle, redis.limit_block(block).max(MIN_BLOCK)).await {
                Ok(arrivals) => {
                    last_kind = None;
                    reservation.confirm();
                    if !arrivals.is_empty() {
                        last_arrival = Instant::now();
                    }
                    arrivals.iter().for_each(|(key, id)| self.wake(key, *id));
                }
                Err(failure) => {
                    // The readers poll meanwhile, and report errors that also affect them.
                    self.unwatch_all();
                    let kind = self.is_own_failure(&failure).await.then_some(discriminant(&failure));
                    let earlier_kind = std::mem::replace(&mut last_kind, kind);
                    // A single failure on a working server can also be the end of a restart or failover.
                    if kind.is_some() && kind == earlier_kind {
                        match failure {
                            CommandError::NotSent(_) => reservation.record_refusal(),
                            failure => reservation.record_failed_read(&failure.into_error()),
                        }
                    }
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Returns whether only the watcher fails, while the readers can use the server.
    async fn is_own_failure(&self, failure: &CommandError) -> bool {
        match failure {
            CommandError::Rejected(error) => {
                let affects_readers = is_transient_code(&error.code) || error.code == "WRONGTYPE";
                return !affects_readers && !error.is_permission_denied();
            }
            CommandError::NotSent(error) if error.server_error().is_some_and(ServerError::is_max_clients) => {
                return true;
            }
            CommandError::NotSent(_) | CommandError::Unknown(_) => {}
        }
        // Over TLS, a full server only closes the socket, so ask on a connection that is already open.
        // No ACL can deny `HELLO`. Where it is disabled, the error reply serves equally well.
        let reply = self.context.redis.command(&self.key, &redis::cmd("HELLO")).await;
        matches!(reply, Ok(_) | Err(CommandError::Rejected(_)))
    }

    /// Marks the shards that expect messages as watched. Returns them, and whether that is all.
    fn watch_idle_shards(&self) -> (Vec<(String, EntryId)>, bool) {
        let shards = self.shards.lock();
        let mut idle = Vec::new();
        for (key, interest) in &*shards {
            // No reader waits for this change.
            interest.send_if_modified(|interest| {
                interest.is_watched = interest.after.is_some();
                idle.extend(interest.after.map(|after| (key.clone(), after)));
                false
            });
        }
        let is_complete = idle.len() == shards.len();
        (idle, is_complete)
    }

    fn unwatch_all(&self) {
        for interest in self.shards.lock().values() {
            interest.send_if_modified(|interest| std::mem::take(&mut interest.is_watched));
        }
    }

    fn wake(&self, key: &str, id: EntryId) {
        let Some(interest) = self.shards.lock().get(key).cloned() else { return };
        interest.send_modify(|interest| {
            // The reader may have read the message since the command was sent.
            if interest.after.is_some_and(|after| id > after) {
                *interest = Interest::default();
            }
        });
    }

    /// Returns the first new message of each shard that has one.
    async fn read(
        &self,
        shards: &[(String, EntryId)],
        block: Duration,
    ) -> Result<Vec<(String, EntryId)>, CommandError> {
        let mut command = redis::cmd("XREAD");
        command.arg("COUNT").arg(1).arg("BLOCK").arg(block.as_millis().to_string()).arg("STREAMS");
        let (keys, ids): (Vec<&str>, Vec<EntryId>) =
            shards.iter().map(|(key, id)| (key.as_str(), *id)).unzip();
        command.arg(keys).arg(ids);
        let reply = self.context.redis.blocking(&self.key, &command, block).await?;
        let streams = entries::parse_streams(reply).map_err(CommandError::Unknown)?;
        Ok(streams.into_iter().filter_map(|(key, entries)| Some((key, entries.first()?.position))).collect())
    }
}
