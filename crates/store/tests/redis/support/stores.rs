//! Redis store constructors, and the keys of the group `orders:billing`.

use std::time::Duration;

use rsc_group_core::{RawFields, Write};
use rsc_store::{RedisSettings, RedisStore};

use super::full_write;
use rsc_testkit::RedisServer;

pub(crate) const METADATA: &str = "redis-stream:coord:{orders:billing}:metadata";
pub(crate) const MUTEX: &str = "redis-stream:coord:{orders:billing}:mutex";
pub(crate) const HISTORY: &str = "redis-stream:coord:{orders:billing}:history";
pub(crate) const TOMBSTONE: &str = "redis-stream:coord:{orders:billing}:tombstone";

/// Returns settings with one connection and generous timeouts.
pub(crate) fn settings(url: String) -> RedisSettings {
    let mut settings = RedisSettings::new(url);
    settings.command_timeout = Duration::from_secs(20);
    settings.connection.connect_timeout = Duration::from_secs(20);
    settings.mutex_ttl = Duration::from_mins(10);
    settings.connection.connections = 1;
    settings
}

pub(crate) fn store(url: String) -> RedisStore {
    RedisStore::new(&settings(url)).unwrap()
}

pub(crate) fn store_with_timeout(url: String, timeout: Duration) -> RedisStore {
    let mut settings = settings(url);
    settings.command_timeout = timeout;
    RedisStore::new(&settings).unwrap()
}

pub(crate) fn stored_fields(server: &RedisServer) -> RawFields {
    server.try_query(&["HGETALL", METADATA]).unwrap()
}

/// Builds a write that exercises every command of the commit script.
pub(crate) fn largest_write(revision: u64) -> Write {
    let mut write = full_write("{\"full\":1}", revision);
    write.leases = (0..1500).map(|number| (format!("m{number}"), "{}".to_owned())).collect();
    write.removed_leases = vec!["gone".into()];
    write.history = Some("{}".into());
    write
}

/// Returns whether scripts obey `min-replicas-to-write`, which they do since Redis 6.2.7.
pub(crate) fn scripts_obey_min_replicas() -> bool {
    let server = RedisServer::start_with(&["--min-replicas-to-write", "1"]);
    server.try_query::<()>(&["EVAL", "redis.call('SET', KEYS[1], '')", "1", "key"]).is_err()
}
