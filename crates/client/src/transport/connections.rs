//! Shares the connections to Redis among the clients of a process (ADR 0009).
//!
//! Small hosted plans allow only a few connections. Clients whose settings are equal therefore use the same
//! ones, and the thread that drives them. The connections close with the last of those clients.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rsc_redis::{ConnectionSettings, Deployment, IoRuntime, RedisClient, SettingsError};
use tokio::runtime::Handle;

use super::permissions::MAX_CHECK_INTERVAL;

/// An idle client uses its connections more often than this, so its next message needs no check of them.
const CHECK_AFTER_IDLE: Duration = MAX_CHECK_INTERVAL.saturating_add(Duration::from_secs(5));

/// The connections to one Redis deployment. Dropping this closes them.
///
/// A task on their runtime must not hold this, because the runtime would then never stop.
pub(crate) struct Connections {
    pub(super) client: Arc<RedisClient>,
    pub(super) connect_timeout: Duration,
    runtime: IoRuntime,
}

impl Connections {
    /// Starts the thread, without connecting.
    pub(crate) fn new(settings: &ConnectionSettings) -> Result<Self, SettingsError> {
        let Deployment { client, io_runtime, .. } = Deployment::with_idle_check(settings, CHECK_AFTER_IDLE)?;
        Ok(Connections {
            client: Arc::new(client),
            connect_timeout: settings.connect_timeout,
            runtime: io_runtime,
        })
    }

    /// Returns the runtime that drives the connections. Its tasks send commands without changing threads.
    ///
    /// It can outlive a client, which must therefore end its own tasks.
    pub(crate) fn runtime(&self) -> &Handle {
        self.runtime.handle()
    }
}

/// The values that are in use in this process, by their keys.
pub(crate) struct Registry<K, V> {
    entries: Mutex<Vec<Entry<K, V>>>,
}

struct Entry<K, V> {
    /// A forked child has none of its parent's threads, and must not write to its sockets.
    process_id: u32,
    key: K,
    value: Weak<V>,
}

impl<K: PartialEq, V> Registry<K, V> {
    pub(crate) const fn new() -> Self {
        Registry { entries: Mutex::new(Vec::new()) }
    }

    /// Returns the value that is in use for `key`, or else registers and returns `value`.
    ///
    /// The caller creates `value` in any case. That validates its settings, and keeps slow work out of the
    /// lock, which a fork could otherwise inherit.
    pub(crate) fn share(&self, key: K, value: V) -> Arc<V> {
        let process_id = std::process::id();
        let mut entries = self.entries.lock();
        entries.retain(|entry| entry.process_id == process_id && entry.value.strong_count() > 0);
        let mut with_key = entries.iter().filter(|entry| entry.key == key);
        if let Some(shared) = with_key.find_map(|entry| entry.value.upgrade()) {
            return shared;
        }
        let value = Arc::new(value);
        entries.push(Entry { process_id, key, value: Arc::downgrade(&value) });
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_shared_while_it_is_in_use_in_the_same_process() {
        let registry = Registry::new();
        let first = registry.share("a", 1);
        assert_eq!((*registry.share("a", 2), *registry.share("b", 3)), (1, 3));

        drop(first);
        let inherited = registry.share("a", 4);
        assert_eq!(*inherited, 4);

        registry.entries.lock().iter_mut().for_each(|entry| entry.process_id += 1);
        assert_eq!(*registry.share("a", 5), 5);
    }
}
