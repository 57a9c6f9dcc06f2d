//! Checks that every group reads every published message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use redis::aio::MultiplexedConnection;
use redis::streams::{StreamAutoClaimReply, StreamId, StreamReadReply};
use rsc_protocol::GroupKey;
use rsc_protocol::keys::shard_key;

use super::redis_server::RedisServer;
use super::wait::{DEADLINE, wait_until};

/// Maximum number of messages per read.
const BATCH: usize = 500;

/// A message's stream key and entry id.
pub(crate) type MessageRef = (String, String);

#[derive(Default)]
struct Messages {
    published: BTreeSet<MessageRef>,
    read: BTreeMap<String, BTreeSet<MessageRef>>,
}

/// Tracks published messages and the groups that have read them. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct MessageLedger(Arc<Mutex<Messages>>);

impl MessageLedger {
    fn messages(&self) -> MutexGuard<'_, Messages> {
        self.0.lock().unwrap()
    }

    /// Records a message that Redis accepted.
    pub(crate) fn record_published(&self, message: MessageRef) {
        self.messages().published.insert(message);
    }

    /// Returns the number of published messages.
    pub(crate) fn len(&self) -> usize {
        self.messages().published.len()
    }

    fn record_read(&self, group: &GroupKey, message: MessageRef) {
        self.messages().read.entry(group.consumer_group().to_owned()).or_default().insert(message);
    }

    /// Returns whether `group` has read `message`.
    pub(crate) fn has_read(&self, group: &GroupKey, message: &MessageRef) -> bool {
        self.messages().read.get(group.consumer_group()).is_some_and(|read| read.contains(message))
    }

    /// Returns the published messages that `group` has not read.
    pub(crate) fn unread(&self, group: &GroupKey) -> Vec<MessageRef> {
        let messages = self.messages();
        let read = messages.read.get(group.consumer_group());
        let is_unread = |message: &&MessageRef| read.is_none_or(|read| !read.contains(*message));
        messages.published.iter().filter(is_unread).cloned().collect()
    }

    /// Waits until each group has read every published message.
    pub(crate) async fn expect_all_read(&self, groups: &[GroupKey]) {
        for group in groups {
            let mut polls = 0_u32;
            wait_until("every message is read", async || {
                polls += 1;
                let unread = self.unread(group);
                // Fail before `wait_until` times out, so that the failure lists the missing
                // messages.
                assert!(
                    unread.is_empty() || u128::from(polls) * 20 < DEADLINE.as_millis(),
                    "{} of {} messages were not read by {group}: {unread:?}",
                    unread.len(),
                    self.len()
                );
                unread.is_empty()
            })
            .await;
        }
    }
}

/// Reads messages for test consumers and records them in a ledger. Clones share state.
#[derive(Clone)]
pub(crate) struct ShardReader {
    redis: MultiplexedConnection,
    pub(crate) ledger: MessageLedger,
    keeps_pending: Arc<AtomicBool>,
}

impl ShardReader {
    /// Connects to `redis`.
    pub(crate) async fn new(redis: &RedisServer, ledger: &MessageLedger) -> Self {
        ShardReader { redis: redis.connection().await, ledger: ledger.clone(), keeps_pending: Arc::default() }
    }

    /// Sets whether messages are left unacknowledged, as if the handler were stuck.
    pub(crate) fn keep_pending(&self, keeps_pending: bool) {
        self.keeps_pending.store(keeps_pending, Ordering::SeqCst);
    }

    /// Returns whether messages are left unacknowledged.
    pub(crate) fn keeps_pending(&self) -> bool {
        self.keeps_pending.load(Ordering::SeqCst)
    }

    /// Reads and acknowledges one batch, after claiming pending entries if `claim_pending` is set.
    ///
    /// Returns `false` if the consumer group does not exist on the shard.
    pub(crate) async fn read(
        &self,
        group: &GroupKey,
        shard: u32,
        consumer: &str,
        claim_pending: bool,
    ) -> bool {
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
        if messages.is_empty() || self.keeps_pending() {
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
