//! Accesses a stream's shards directly in Redis.

use std::collections::HashSet;

use redis::aio::MultiplexedConnection;
use redis::streams::{
    StreamInfoConsumersReply, StreamInfoGroupsReply, StreamInfoStreamReply, StreamPendingCountReply,
    StreamPendingReply, StreamRangeReply,
};
use redis::{Cmd, FromRedisValue};
use rsc_protocol::keys::shard_key;

use super::history::{Id, id};
use super::servers::Servers;

/// The highest shard count that the tests use.
pub(super) const MAX_SHARDS: u32 = 12;
/// An `XPENDING` count that returns all entries.
const MANY: usize = 1_000_000;

/// One group's view of all shard keys, including those removed by a scale-in.
#[derive(Clone)]
pub(crate) struct Shards(Vec<Shard>);

/// A shard's key, which a resize may create or delete at any time.
#[derive(Clone)]
pub(super) struct Shard {
    index: u32,
    pub(super) key: String,
    group: String,
    pub(super) connection: MultiplexedConnection,
}

/// The unfinished work in one shard.
#[derive(Clone, Debug)]
pub(crate) struct Backlog {
    pub(crate) shard: u32,
    pub(crate) pending: usize,
    /// Whether every message was delivered. Unlike Redis's `lag`, this is known after trimming.
    pub(crate) is_read: bool,
}

impl Shards {
    pub(crate) async fn of(redis: &Servers, prefix: &str, group: &str) -> Self {
        let mut shards = Vec::new();
        for index in 0..MAX_SHARDS {
            let key = shard_key(prefix, index);
            let connection = redis.connection_for(&key).await;
            shards.push(Shard { index, key, group: group.to_owned(), connection });
        }
        Shards(shards)
    }

    pub(super) fn get(&self, index: u32) -> &Shard {
        &self.0[usize::try_from(index).unwrap()]
    }

    /// Returns the messages pending for one member.
    pub(crate) async fn pending_of(&self, member_id: &str) -> HashSet<(u32, Id)> {
        let mut pending = HashSet::new();
        for shard in &self.0 {
            let ids = shard.pending_of(member_id).await.unwrap_or_default();
            pending.extend(ids.into_iter().map(|id| (shard.index, id)));
        }
        pending
    }

    /// Returns the backlog of each shard that exists.
    pub(crate) async fn backlog(&self) -> Vec<Backlog> {
        let mut backlog = Vec::new();
        for shard in &self.0 {
            backlog.extend(shard.backlog().await);
        }
        backlog
    }

    /// Trims the messages that the group has acknowledged.
    pub(crate) async fn trim(&self) {
        for shard in &self.0 {
            shard.trim().await;
        }
    }
}

impl Shard {
    /// Returns `None` if the key does not exist.
    async fn query<T: FromRedisValue>(&self, command: &Cmd) -> Option<T> {
        match command.query_async(&mut self.connection.clone()).await {
            Ok(reply) => Some(reply),
            Err(error) if error.code() == Some("NOGROUP") || error.detail() == Some("no such key") => None,
            Err(error) => panic!("{}: {error}", self.key),
        }
    }

    async fn pending_of(&self, member_id: &str) -> Option<Vec<Id>> {
        let names: StreamInfoConsumersReply =
            self.query(redis::cmd("XINFO").arg("CONSUMERS").arg(&self.key).arg(&self.group)).await?;
        let is_member = |name: &str| name.strip_prefix(member_id).is_some_and(|rest| rest.starts_with(':'));
        let mut ids = Vec::new();
        for name in names.consumers.into_iter().filter(|row| row.pending > 0 && is_member(&row.name)) {
            let mut query = redis::cmd("XPENDING");
            query.arg(&self.key).arg(&self.group).arg("-").arg("+").arg(MANY).arg(&name.name);
            let rows: StreamPendingCountReply = self.query(&query).await?;
            ids.extend(rows.ids.iter().map(|row| id(&row.id)));
        }
        Some(ids)
    }

    /// Returns the group's last delivered ID and its number of pending messages.
    async fn delivered_until(&self) -> Option<(Id, usize)> {
        let groups: StreamInfoGroupsReply =
            self.query(redis::cmd("XINFO").arg("GROUPS").arg(&self.key)).await?;
        let group = groups.groups.into_iter().find(|row| row.name == self.group);
        let group = group.unwrap_or_else(|| panic!("{} has no group {}", self.key, self.group));
        Some((id(&group.last_delivered_id), group.pending))
    }

    async fn backlog(&self) -> Option<Backlog> {
        let stream: StreamInfoStreamReply =
            self.query(redis::cmd("XINFO").arg("STREAM").arg(&self.key)).await?;
        let (delivered, pending) = self.delivered_until().await?;
        Some(Backlog { shard: self.index, pending, is_read: delivered >= id(&stream.last_generated_id) })
    }

    /// Returns the sequence numbers of the messages that were never delivered.
    pub(super) async fn undelivered(&self) -> Option<Vec<u32>> {
        let ((ms, number), _) = self.delivered_until().await?;
        let rows: StreamRangeReply =
            self.query(redis::cmd("XRANGE").arg(&self.key).arg(format!("({ms}-{number}")).arg("+")).await?;
        Some(rows.ids.iter().map(|row| row.get("sequence").unwrap()).collect())
    }

    async fn trim(&self) -> Option<u64> {
        // Query this first: anything delivered between the two queries has a higher ID.
        let (delivered, _) = self.delivered_until().await?;
        let (ms, number) = match self.query(redis::cmd("XPENDING").arg(&self.key).arg(&self.group)).await? {
            StreamPendingReply::Data(data) => id(&data.start_id).min(delivered),
            _ => delivered,
        };
        self.query(redis::cmd("XTRIM").arg(&self.key).arg("MINID").arg("~").arg(format!("{ms}-{number}")))
            .await
    }
}
