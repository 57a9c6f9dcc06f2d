//! Inspects a stream's shards directly in Redis.

use std::collections::HashSet;

use redis::aio::MultiplexedConnection;
use redis::streams::{
    StreamInfoConsumersReply, StreamInfoGroupsReply, StreamInfoStreamReply, StreamPendingCountReply,
    StreamPendingReply,
};

use super::history::{Id, id};
use rsc_testkit::RedisServer;

/// An `XPENDING` count that returns all entries.
const MANY: usize = 1_000_000;

/// One group's view of all shard keys, including those removed by a scale-in.
#[derive(Clone)]
pub(crate) struct Shards {
    connection: MultiplexedConnection,
    prefix: String,
    group: String,
}

/// The unfinished work in one shard.
#[derive(Clone, Debug)]
pub(crate) struct Backlog {
    #[expect(dead_code, reason = "shown in failure messages")]
    key: String,
    pub(crate) pending: usize,
    /// Whether every message was delivered. Unlike Redis's `lag`, this is known after trimming.
    pub(crate) is_read: bool,
}

impl Shards {
    pub(crate) async fn of(redis: &RedisServer, prefix: &str, group: &str) -> Self {
        Shards { connection: redis.connection().await, prefix: prefix.to_owned(), group: group.to_owned() }
    }

    async fn keys(&self) -> Vec<(u32, String)> {
        let pattern = format!("{}:*", self.prefix);
        let mut connection = self.connection.clone();
        let keys: Vec<String> = redis::cmd("KEYS").arg(pattern).query_async(&mut connection).await.unwrap();
        let index = |key: &str| key[self.prefix.len() + 1..].parse().ok();
        keys.into_iter().filter_map(|key| Some((index(&key)?, key))).collect()
    }

    /// Returns the messages pending for one member.
    pub(crate) async fn pending_of(&self, member_id: &str) -> HashSet<(u32, Id)> {
        let mut connection = self.connection.clone();
        let mut findings = HashSet::new();
        for (shard, key) in self.keys().await {
            let mut query = redis::cmd("XINFO");
            query.arg("CONSUMERS").arg(&key).arg(&self.group);
            let names: StreamInfoConsumersReply = query.query_async(&mut connection).await.unwrap();
            let is_member =
                |name: &str| name.strip_prefix(member_id).is_some_and(|rest| rest.starts_with(':'));
            for name in names.consumers.into_iter().filter(|row| row.pending > 0 && is_member(&row.name)) {
                let mut query = redis::cmd("XPENDING");
                query.arg(&key).arg(&self.group).arg("-").arg("+").arg(MANY).arg(&name.name);
                let rows: StreamPendingCountReply = query.query_async(&mut connection).await.unwrap();
                findings.extend(rows.ids.iter().map(|row| (shard, id(&row.id))));
            }
        }
        findings
    }

    async fn delivered_until(&self, key: &str) -> (Id, usize) {
        let mut query = redis::cmd("XINFO");
        query.arg("GROUPS").arg(key);
        let groups: StreamInfoGroupsReply = query.query_async(&mut self.connection.clone()).await.unwrap();
        let group = groups.groups.into_iter().find(|row| row.name == self.group);
        let group = group.unwrap_or_else(|| panic!("{key} has no group {}", self.group));
        (id(&group.last_delivered_id), group.pending)
    }

    pub(crate) async fn backlog(&self) -> Vec<Backlog> {
        let mut backlog = Vec::new();
        for (_, key) in self.keys().await {
            let mut query = redis::cmd("XINFO");
            query.arg("STREAM").arg(&key);
            let stream: StreamInfoStreamReply =
                query.query_async(&mut self.connection.clone()).await.unwrap();
            let (delivered, pending) = self.delivered_until(&key).await;
            let is_read = delivered >= id(&stream.last_generated_id);
            backlog.push(Backlog { key, pending, is_read });
        }
        backlog
    }

    /// Trims the messages that the group has acknowledged.
    pub(crate) async fn trim(&self) {
        let mut connection = self.connection.clone();
        for (_, key) in self.keys().await {
            // Query this first: anything delivered between the two queries has a higher ID.
            let (delivered, _) = self.delivered_until(&key).await;
            let mut query = redis::cmd("XPENDING");
            query.arg(&key).arg(&self.group);
            let oldest = match query.query_async(&mut connection).await.unwrap() {
                StreamPendingReply::Data(data) => id(&data.start_id).min(delivered),
                _ => delivered,
            };
            let mut trim = redis::cmd("XTRIM");
            trim.arg(&key).arg("MINID").arg("~").arg(format!("{}-{}", oldest.0, oldest.1));
            let _: u64 = trim.query_async(&mut connection).await.unwrap();
        }
    }
}
