//! The two backends of the shared store suite, with direct access to their keys.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use redis::Commands;
use redis::streams::StreamRangeReply;
use rsc_group_core::RawFields;
use rsc_protocol::keys::Keys;
use rsc_store::memory::Content;
use rsc_store::{GroupStore, MemoryStore, MessageStore, RedisSettings, RedisStore};

use rsc_testkit::RedisServer;

/// A store, plus raw key access that bypasses it.
pub(crate) struct Backend {
    pub(crate) store: Arc<dyn GroupStore>,
    pub(crate) keys: Keys,
    raw: RawAccess,
}

enum RawAccess {
    Redis(RedisServer),
    Memory(MemoryStore),
}

/// Returns the token and the deadline in `key`, if it is a mutex that has them.
fn mutex_with_deadline(server: &RedisServer, key: &str) -> Option<(String, i64)> {
    let value: String = server.try_query(&["GET", key]).ok()?;
    let (token, deadline) = value.rsplit_once(" until ")?;
    Some((token.to_owned(), deadline.parse().unwrap()))
}

fn now_ms() -> i64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

impl Backend {
    /// Creates a store on a new Redis server.
    pub(crate) fn redis(mutex_ttl: Duration) -> Self {
        let server = RedisServer::start();
        let mut settings = RedisSettings::new(server.url());
        settings.mutex_ttl = mutex_ttl;
        settings.command_timeout = Duration::from_secs(20);
        settings.connection.connect_timeout = Duration::from_secs(20);
        let store = RedisStore::new(&settings).unwrap();
        Backend { store: Arc::new(store), keys: settings.keys, raw: RawAccess::Redis(server) }
    }

    /// Creates an in-memory store.
    pub(crate) fn memory(mutex_ttl: Duration) -> Self {
        let keys = Keys::default();
        let store = MemoryStore::new(keys.clone(), mutex_ttl);
        Backend { store: Arc::new(store.clone()), keys, raw: RawAccess::Memory(store) }
    }

    /// Returns the operations on messages of a Redis backend.
    pub(crate) fn messages(&self) -> &dyn MessageStore {
        self.store.message_store().unwrap()
    }

    /// Returns the Redis server, or `None` for the in-memory backend.
    pub(crate) fn server(&self) -> Option<&RedisServer> {
        match &self.raw {
            RawAccess::Redis(server) => Some(server),
            RawAccess::Memory(_) => None,
        }
    }

    /// Replaces `key` with a hash.
    pub(crate) fn put_hash(&self, key: &str, fields: &[(&str, &[u8])]) {
        match &self.raw {
            RawAccess::Redis(server) => {
                let mut connection = server.blocking_connection();
                let () = connection.del(key).unwrap();
                let () = connection.hset_multiple(key, fields).unwrap();
            }
            RawAccess::Memory(store) => {
                let fields = fields.iter().map(|(name, value)| ((*name).to_owned(), value.to_vec()));
                store.edit(|keyspace| keyspace.set(key, Content::Hash(fields.collect())));
            }
        }
    }

    pub(crate) fn put_string(&self, key: &str, text: &str) {
        match &self.raw {
            RawAccess::Redis(server) => server.blocking_connection().set(key, text).unwrap(),
            RawAccess::Memory(store) => {
                store.edit(|keyspace| keyspace.set(key, Content::Text(text.as_bytes().to_vec())));
            }
        }
    }

    /// Sets one field of a hash; `None` removes it.
    pub(crate) fn put_field(&self, key: &str, name: &str, text: Option<&str>) {
        match &self.raw {
            RawAccess::Redis(server) => match text {
                Some(text) => server.blocking_connection().hset(key, name, text).unwrap(),
                None => server.blocking_connection().hdel(key, name).unwrap(),
            },
            RawAccess::Memory(store) => store.edit(|keyspace| {
                let fields = keyspace.hash_mut(key).unwrap();
                match text {
                    Some(text) => fields.insert(name.to_owned(), text.as_bytes().to_vec()),
                    None => fields.remove(name),
                };
            }),
        }
    }

    pub(crate) fn remove(&self, key: &str) {
        match &self.raw {
            RawAccess::Redis(server) => server.blocking_connection().del(key).unwrap(),
            RawAccess::Memory(store) => {
                store.edit(|keyspace| keyspace.remove(key));
            }
        }
    }

    pub(crate) fn expire_in(&self, key: &str, ttl: Duration) {
        let ttl_ms = i64::try_from(ttl.as_millis()).unwrap();
        match &self.raw {
            RawAccess::Redis(server) => match mutex_with_deadline(server, key) {
                Some((token, _)) => self.put_string(key, &format!("{token} until {}", now_ms() + ttl_ms)),
                None => server.blocking_connection().pexpire(key, ttl_ms).unwrap(),
            },
            RawAccess::Memory(store) => store.edit(|keyspace| keyspace.expire_in(key, ttl_ms)),
        }
    }

    pub(crate) fn ttl_ms(&self, key: &str) -> Option<i64> {
        match &self.raw {
            RawAccess::Redis(server) => {
                let remaining: i64 = server.blocking_connection().pttl(key).unwrap();
                let until_deadline =
                    mutex_with_deadline(server, key).map(|(_, deadline)| deadline - now_ms());
                until_deadline.or((remaining >= 0).then_some(remaining))
            }
            RawAccess::Memory(store) => store.edit(|keyspace| keyspace.ttl_ms(key)),
        }
    }

    /// Returns the key's `TYPE`, which is `none` if it does not exist.
    pub(crate) fn key_type(&self, key: &str) -> String {
        match &self.raw {
            RawAccess::Redis(server) => server.try_query(&["TYPE", key]).unwrap(),
            RawAccess::Memory(store) => {
                store.edit(|keyspace| keyspace.content(key).map_or("none", Content::kind).to_owned())
            }
        }
    }

    /// Returns the fields of a hash; empty if the key does not exist.
    pub(crate) fn hash(&self, key: &str) -> RawFields {
        match &self.raw {
            RawAccess::Redis(server) => server.blocking_connection().hgetall(key).unwrap(),
            RawAccess::Memory(store) => {
                store.edit(|keyspace| keyspace.hash_mut(key).map(|fields| fields.clone()).unwrap_or_default())
            }
        }
    }

    /// A field of a hash as text.
    pub(crate) fn field(&self, key: &str, name: &str) -> Option<String> {
        self.hash(key).get(name).map(|bytes| String::from_utf8(bytes.clone()).unwrap())
    }

    /// The entries of a history, oldest first.
    pub(crate) fn history(&self, key: &str) -> Vec<String> {
        match &self.raw {
            RawAccess::Redis(server) => {
                let entries: StreamRangeReply = server.blocking_connection().xrange_all(key).unwrap();
                entries.ids.iter().map(|entry| entry.get("entry").unwrap()).collect()
            }
            RawAccess::Memory(store) => store.edit(|keyspace| match keyspace.content(key) {
                Some(Content::Stream(entries)) => entries.iter().map(|(_, text)| text.clone()).collect(),
                _ => VecDeque::new().into(),
            }),
        }
    }
}
