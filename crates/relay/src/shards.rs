//! Reaches a stream's shards through the producer.

use std::collections::HashMap;

use rsc_client::producer::{Producer, PublishError};
use rsc_protocol::outbox::Marking;
use rsc_redis::RedisClientError;

use crate::event::{Event, InvalidEvent};
use crate::storage::{Failure, Shards};

impl Shards for Producer {
    async fn publish(&self, events: &[Event], marking: Marking) -> (Vec<Result<u32, Failure>>, Marking) {
        let mut stopped_keys = HashMap::<&[u8], InvalidEvent>::new();
        let mut messages = Vec::with_capacity(events.len());
        let mut refusals = Vec::with_capacity(events.len());
        for event in events {
            let earlier_refusal = stopped_keys.get(event.key.as_slice()).cloned();
            match earlier_refusal.map_or_else(|| event.message(), Err) {
                Ok(message) => {
                    messages.push(message);
                    refusals.push(None);
                }
                Err(refusal) => {
                    stopped_keys.insert(&event.key, refusal.clone());
                    refusals.push(Some(refusal));
                }
            }
        }

        let (outcomes, marking) = self.publish_marked(messages, marking).await;
        let mut outcomes = outcomes.into_iter();
        let results = refusals.into_iter().map(|refusal| match refusal {
            Some(refusal) => Err(Failure::Invalid(refusal)),
            None => {
                let outcome = outcomes.next().unwrap_or(Err(PublishError::Closed));
                outcome.map(|published| published.shard).map_err(Failure::Publish)
            }
        });
        (results.collect(), marking)
    }

    async fn marker(&self, outbox_id: u128, shard: u32) -> Result<u64, RedisClientError> {
        self.read_marker(outbox_id, shard).await
    }

    async fn exists(&self, shard: u32) -> Result<bool, RedisClientError> {
        self.has_shard(shard).await
    }

    fn count(&self) -> Option<u32> {
        self.health().shard_count
    }
}
