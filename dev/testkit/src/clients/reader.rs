//! Reads and acknowledges the messages of a shard.

use redis::aio::MultiplexedConnection;
use redis::streams::{StreamAutoClaimReply, StreamId, StreamReadReply};
use rsc_protocol::GroupKey;
use rsc_protocol::keys::shard_key;

use crate::checks::ledger::MessageLedger;
use crate::redis::server::RedisServer;

/// Maximum number of messages per read.
const BATCH: usize = 500;

/// Reads messages for test consumers and records them in a ledger. Clones share state.
#[derive(Clone)]
pub struct ShardReader {
    redis: MultiplexedConnection,
    ledger: MessageLedger,
}

impl ShardReader {
    /// Connects to `redis`.
    pub async fn new(redis: &RedisServer, ledger: &MessageLedger) -> Self {
        ShardReader { redis: redis.connection().await, ledger: ledger.clone() }
    }

    /// Reads and acknowledges one batch, after claiming pending entries if `claim_pending` is set.
    ///
    /// Returns `false` if the consumer group does not exist on the shard.
    pub async fn read(&self, group: &GroupKey, shard: u32, consumer: &str, claim_pending: bool) -> bool {
        let key = shard_key(group.stream_prefix(), shard);
        let mut messages = Vec::new();
        if claim_pending {
            match self.claim(group, &key, consumer).await {
                Some(claimed) => messages.extend(claimed),
                None => return false,
            }
        }
        let mut read = redis::cmd("XREADGROUP");
        read.arg("GROUP").arg(group.consumer_group()).arg(consumer).arg("COUNT").arg(BATCH);
        read.arg("STREAMS").arg(&key).arg(">");
        match read.query_async::<Option<StreamReadReply>>(&mut self.redis.clone()).await {
            Ok(reply) => {
                messages.extend(reply.into_iter().flat_map(|reply| reply.keys).flat_map(|key| key.ids))
            }
            Err(error) if error.code() == Some("NOGROUP") => return false,
            Err(error) => panic!("{key}: {error}"),
        }
        if messages.is_empty() {
            return true;
        }
        let mut acknowledge = redis::cmd("XACK");
        acknowledge.arg(&key).arg(group.consumer_group());
        for message in messages {
            acknowledge.arg(&message.id);
            self.ledger.record_read(group, (key.clone(), message.id));
        }
        let _: u64 = acknowledge.query_async(&mut self.redis.clone()).await.unwrap();
        true
    }

    async fn claim(&self, group: &GroupKey, key: &str, consumer: &str) -> Option<Vec<StreamId>> {
        let (mut from, mut messages) = ("0-0".to_owned(), Vec::new());
        loop {
            let mut claim = redis::cmd("XAUTOCLAIM");
            claim
                .arg(key)
                .arg(group.consumer_group())
                .arg(consumer)
                .arg(0)
                .arg(&from)
                .arg("COUNT")
                .arg(BATCH);
            match claim.query_async::<StreamAutoClaimReply>(&mut self.redis.clone()).await {
                Ok(reply) => {
                    messages.extend(reply.claimed);
                    from = reply.next_stream_id;
                }
                Err(error) if error.code() == Some("NOGROUP") => return None,
                Err(error) => panic!("{key}: {error}"),
            }
            if from == "0-0" {
                return Some(messages);
            }
        }
    }
}
