//! Wakes the readers of idle shards when a message arrives (ADR 0009).
//!
//! A watcher blocks in `XREAD`, which takes no messages, so it never delays a handoff and its reply
//! may be lost. On a single server, one watcher serves all shards of the consumers that share their
//! connections. A cluster needs one per shard, up to the [limits](super::watch_limits). A shard that is not
//! being watched is polled.

use std::collections::HashMap;
use std::mem::discriminant;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use rsc_consumer_core::WaitEnd;
use rsc_protocol::monitoring::EntryId;
use rsc_redis::{CommandError, RedisClient, ServerError};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::watch_limits::WatchLimits;
use crate::consumer::context::Context;
use crate::consumer::entries;

/// `BLOCK 0` would block forever.
const MIN_BLOCK: Duration = Duration::from_millis(1);
/// The longest command, unless half a lease is shorter. A blocked connection cannot be told from one that was
/// dropped, or whose server has frozen, until its command should have ended.
const MAX_BLOCK: Duration = Duration::from_secs(10);
/// The delay before watching again after a failure, or when no connection is free.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The watchers of the consumers that share their connections.
#[derive(Default)]
pub(crate) struct Arrivals {
    /// Indexed by the shard's key in a cluster. Otherwise there is one, under `None`.
    watchers: Mutex<HashMap<Option<String>, Weak<WatcherTask>>>,
    limits: Arc<WatchLimits>,
}

/// One shard's registration with a watcher.
pub(crate) struct Subscription {
    task: Arc<WatcherTask>,
    key: String,
    reader: Arc<Reader>,
}

/// A consumer's reader of one shard.
struct Reader {
    context: Arc<Context>,
    interest: watch::Sender<Interest>,
}

#[derive(Clone, Copy, Default)]
struct Interest {
    /// The ID after which the reader expects messages. The watcher clears it when one arrives, or it fails.
    after: Option<EntryId>,
    /// The message that has just woken the reader. The next `XREAD` waits for the one after it, because the
    /// reader will probably do so too, and adding its shard later would send all idle shards again.
    woken_by: Option<EntryId>,
    /// Whether the current `XREAD` includes the shard.
    is_watched: bool,
    /// Whether the watcher has failed since the reader last heard of that.
    was_interrupted: bool,
}

struct Watcher {
    limits: Arc<WatchLimits>,
    /// The key that selects the server and the connection.
    key: String,
    /// The readers of each shard. There are several if the process consumes a stream in several groups.
    shards: Mutex<HashMap<String, Vec<Arc<Reader>>>>,
    changed: Notify,
}

/// Stops the watcher when its last subscription is dropped.
struct WatcherTask {
    watcher: Arc<Watcher>,
    task: AbortHandle,
    client: Arc<RedisClient>,
}

/// The readers that one `XREAD` serves.
struct Watched {
    /// Each shard, and the lowest ID after which one of its readers expects messages.
    shards: Vec<(String, EntryId)>,
    consumers: Vec<Arc<Context>>,
    /// Whether no reader is left out.
    is_complete: bool,
}

impl Arrivals {
    /// Returns the watcher for `key`. A new one runs on the current runtime, which is that of the connections.
    fn watcher(&self, context: &Context, key: &str) -> Arc<WatcherTask> {
        // In a cluster, one command cannot read keys from different slots.
        let scope = context.redis.is_cluster().then(|| key.to_owned());
        let mut watchers = self.watchers.lock();
        if let Some(task) = watchers.get(&scope).and_then(Weak::upgrade) {
            return task;
        }
        let watcher = Arc::new(Watcher {
            limits: Arc::clone(&self.limits),
            key: key.to_owned(),
            shards: Mutex::default(),
            changed: Notify::new(),
        });
        let task = tokio::spawn(Arc::clone(&watcher).run()).abort_handle();
        let task = Arc::new(WatcherTask { watcher, task, client: context.redis.shared_client() });
        watchers.retain(|_, other| other.strong_count() > 0);
        watchers.insert(scope, Arc::downgrade(&task));
        task
    }

    /// Returns why shards are polled and what to do about it, if any is.
    pub(crate) fn describe_polling(&self) -> Option<String> {
        self.limits.describe_polling()
    }
}

impl Subscription {
    /// Registers a consumer's reader of the shard with this `key`.
    pub(crate) fn new(context: &Arc<Context>, key: &str) -> Self {
        let task = context.arrivals.watcher(context, key);
        let reader = Arc::new(Reader { context: Arc::clone(context), interest: watch::Sender::default() });
        task.watcher.shards.lock().entry(key.to_owned()).or_default().push(Arc::clone(&reader));
        Subscription { task, key: key.to_owned(), reader }
    }

    /// Waits for a message after `after`. While the shard is not being watched, it waits only for `poll`.
    pub(super) async fn wait(&self, after: EntryId, poll: Duration) -> WaitEnd {
        let interest = &self.reader.interest;
        interest.send_modify(|interest| interest.after = (!interest.was_interrupted).then_some(after));
        self.task.watcher.changed.notify_one();
        let mut changes = interest.subscribe();
        let _ = timeout(poll, changes.wait_for(|interest| interest.after.is_none())).await;
        let _ = changes.wait_for(|interest| interest.after.is_none() || !interest.is_watched).await;

        let ended = *interest.borrow();
        if ended.was_interrupted {
            interest.send_modify(|interest| interest.was_interrupted = false);
            WaitEnd::Interrupted
        } else if ended.after.is_none() {
            WaitEnd::Message
        } else {
            WaitEnd::Unwatched
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut shards = self.task.watcher.shards.lock();
        let Some(readers) = shards.get_mut(&self.key) else { return };
        readers.retain(|reader| !Arc::ptr_eq(reader, &self.reader));
        if readers.is_empty() {
            shards.remove(&self.key);
        }
    }
}

impl Drop for WatcherTask {
    fn drop(&mut self) {
        self.task.abort();
        self.client.close_blocking(&self.watcher.key);
    }
}

impl Watcher {
    /// Starts again after a panic, because the readers of watched shards would wait forever.
    async fn run(self: Arc<Self>) {
        while AssertUnwindSafe(self.watch()).catch_unwind().await.is_err() {
            self.interrupt_all();
            sleep(RETRY_DELAY).await;
        }
    }

    async fn watch(&self) {
        let mut reservation = self.limits.reservation(&self.key);
        let mut last_kind = None;
        let mut last_arrival = Instant::now();
        loop {
            let watched = self.watch_idle_shards();
            // The consumer with the shortest lease has to be the first to notice a dropped connection.
            let Some(context) = watched.consumers.iter().min_by_key(|context| context.lease.duration())
            else {
                self.changed.notified().await;
                continue;
            };
            if !reservation.renew(context) {
                self.unwatch_all();
                sleep(RETRY_DELAY).await;
                continue;
            }
            match self.read(context, &watched, last_arrival.elapsed()).await {
                Ok(arrivals) => {
                    last_kind = None;
                    reservation.confirm();
                    watched.consumers.iter().for_each(|consumer| consumer.redis_activity.record_success());
                    if !arrivals.is_empty() {
                        last_arrival = Instant::now();
                    }
                    arrivals.iter().for_each(|(key, id)| self.wake(key, *id));
                }
                Err(failure) => {
                    // The readers poll meanwhile, and report errors that also affect them.
                    self.interrupt_all();
                    let kind = self.is_own_failure(context, &failure).await.then_some(discriminant(&failure));
                    let earlier_kind = std::mem::replace(&mut last_kind, kind);
                    // A single failure on a working server can also be the end of a restart or failover.
                    if kind.is_some() && kind == earlier_kind {
                        match failure {
                            CommandError::NotSent(_) => reservation.record_refusal(context),
                            failure => reservation.record_failed_read(context, &failure.into_error()),
                        }
                    }
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Returns whether only the watcher fails, while the readers can use the server.
    async fn is_own_failure(&self, context: &Context, failure: &CommandError) -> bool {
        match failure {
            CommandError::Rejected(error) => {
                let affects_readers = error.is_transient() || error.code == "WRONGTYPE";
                return !affects_readers && !error.is_permission_denied();
            }
            CommandError::NotSent(error) if error.server_error().is_some_and(ServerError::is_max_clients) => {
                return true;
            }
            CommandError::NotSent(error) if error.is_connect_pending() => return false,
            CommandError::NotSent(_) | CommandError::Unknown(_) => {}
        }
        // Over TLS, a full server only closes the socket, so ask on a connection that is already open.
        // No ACL can deny `HELLO`. Where it is disabled, the error reply serves equally well.
        let reply = context.redis.command(&self.key, &redis::cmd("HELLO")).await;
        matches!(reply, Ok(_) | Err(CommandError::Rejected(_)))
    }

    /// Marks the readers that expect messages as watched, and returns them.
    fn watch_idle_shards(&self) -> Watched {
        let mut watched = Watched { shards: Vec::new(), consumers: Vec::new(), is_complete: true };
        for (key, readers) in &*self.shards.lock() {
            let mut lowest: Option<EntryId> = None;
            for reader in readers {
                let Some(after) = reader.mark_watched() else {
                    watched.is_complete = false;
                    continue;
                };
                lowest = Some(lowest.map_or(after, |lowest| lowest.min(after)));
                if !watched.consumers.iter().any(|consumer| Arc::ptr_eq(consumer, &reader.context)) {
                    watched.consumers.push(Arc::clone(&reader.context));
                }
            }
            watched.shards.extend(lowest.map(|after| (key.clone(), after)));
        }
        watched
    }

    fn unwatch_all(&self) {
        for reader in self.shards.lock().values().flatten() {
            reader.interest.send_if_modified(|interest| std::mem::take(&mut interest.is_watched));
        }
    }

    /// Has every reader look at its shard. One whose shard has caused the failure does not wait again, and so
    /// no longer keeps the other shards from being watched.
    fn interrupt_all(&self) {
        for reader in self.shards.lock().values().flatten() {
            reader.interest.send_replace(Interest { was_interrupted: true, ..Interest::default() });
        }
    }

    fn wake(&self, key: &str, id: EntryId) {
        for reader in self.shards.lock().get(key).into_iter().flatten() {
            reader.interest.send_modify(|interest| {
                // The reader may have read the message since the command was sent.
                if interest.after.is_some_and(|after| id > after) {
                    *interest = Interest { woken_by: Some(id), ..Interest::default() };
                }
            });
        }
    }

    /// Returns the first new message of each shard that has one. The last one came `quiet_for` ago.
    async fn read(
        &self,
        context: &Context,
        watched: &Watched,
        quiet_for: Duration,
    ) -> Result<Vec<(String, EntryId)>, CommandError> {
        let redis = &context.redis;
        let max_block = redis.limit_block(MAX_BLOCK).max(MIN_BLOCK);
        // A shard that is being read will probably be idle again soon, so return in time to include it.
        let block = if watched.is_complete { max_block } else { quiet_for.clamp(MIN_BLOCK, max_block) };
        let mut command = redis::cmd("XREAD");
        command.arg("COUNT").arg(1).arg("BLOCK").arg(block.as_millis().to_string()).arg("STREAMS");
        let (keys, ids): (Vec<&str>, Vec<EntryId>) =
            watched.shards.iter().map(|(key, id)| (key.as_str(), *id)).unzip();
        command.arg(keys).arg(ids);

        let reply = redis.blocking(&self.key, &command, block).await?;
        let streams = entries::parse_streams(reply).map_err(CommandError::Unknown)?;
        Ok(streams.into_iter().filter_map(|(key, entries)| Some((key, entries.first()?.position))).collect())
    }
}

impl Reader {
    /// Marks the reader as watched if it expects messages or has just been woken, and returns the ID to wait after.
    fn mark_watched(&self) -> Option<EntryId> {
        let mut after = None;
        // The reader does not wait for this change.
        self.interest.send_if_modified(|interest| {
            let woken_by = interest.woken_by.take();
            after = interest.after.or(woken_by);
            interest.is_watched = after.is_some();
            false
        });
        after
    }
}
