//! Lets one watcher on each server notice for all of them that their connections were dropped.
//!
//! A blocked connection cannot be told from a dropped one until its command should have ended. A cluster has
//! a watcher for each shard, so short commands for all of them would make idle shards expensive. Only the
//! *sentry* sends those. If it gets no reply, the other watchers of its server reconnect too.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The sentries of one consumer, by the names of their servers.
#[derive(Default)]
pub(crate) struct Sentries(Mutex<HashMap<Option<String>, Arc<Sentry>>>);

#[derive(Default)]
pub(super) struct Sentry {
    holder: Mutex<Option<Holder>>,
    /// Notified when a watcher of the server has got no reply.
    pub(super) timed_out: Notify,
}

struct Holder {
    watcher: String,
    until: Instant,
}

impl Sentries {
    pub(super) fn of_server(&self, server: Option<String>) -> Arc<Sentry> {
        Arc::clone(self.0.lock().entry(server).or_default())
    }
}

impl Sentry {
    /// Makes `watcher` the sentry for a command that blocks for `block`. Returns `false` if another one is.
    pub(super) fn claim(&self, watcher: &str, block: Duration) -> bool {
        let now = Instant::now();
        let mut holder = self.holder.lock();
        if holder.as_ref().is_some_and(|holder| holder.watcher != watcher && now < holder.until) {
            return false;
        }
        // The second half leaves time to send the next command.
        *holder = Some(Holder { watcher: watcher.to_owned(), until: now + 2 * block });
        true
    }
}
