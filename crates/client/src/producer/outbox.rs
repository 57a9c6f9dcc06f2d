//! The methods that only `rsc relay` uses (protocol: "Outbox markers").

use std::sync::Arc;

use ::redis::cmd;
use parking_lot::Mutex;
use rsc_protocol::keys::{outbox_marker_key, shard_key};
use rsc_protocol::outbox::{Marking, parse_marker};
use rsc_redis::{CommandError, RedisClientError, unexpected};

use super::error::PublishError;
use super::message::{Message, Published};
use super::{CallStamp, Handle, Producer, publish};

impl Producer {
    /// Like [`publish_batch`](Self::publish_batch), but each batch also checks and raises its shard's
    /// marker. Returns `marking` with the confirmations and refusals.
    ///
    /// No other call of this producer may run meanwhile, because calls share batches.
    #[doc(hidden)]
    pub async fn publish_marked(
        &self,
        messages: Vec<Message>,
        marking: Marking,
    ) -> (Vec<Result<Published, PublishError>>, Marking) {
        let marking = Arc::new(Mutex::new(marking));
        let stamp = CallStamp::in_order(self.failure_count());
        let outcomes = publish::publish(&self.0.shared, messages, Some(Arc::clone(&marking)), stamp).await;
        let marking = marking.lock().clone();
        (outcomes, marking)
    }

    /// Returns an outbox's marker for a shard, which is 0 if it does not exist.
    ///
    /// # Errors
    /// Fails if Redis gives no answer or belongs to another deployment, or if the marker is damaged.
    #[doc(hidden)]
    pub async fn read_marker(&self, outbox_id: u128, shard: u32) -> Result<u64, RedisClientError> {
        let key = outbox_marker_key(&self.0.shared.stream, shard, outbox_id);
        match self.read_key("GET", &key).await? {
            ::redis::Value::Nil => Ok(0),
            value => parse_marker(&rsc_redis::text(value)?)
                .ok_or_else(|| unexpected(&format!("key {key} does not hold a number"))),
        }
    }

    /// Returns whether Redis has the shard's stream key.
    ///
    /// # Errors
    /// Fails if Redis gives no answer or belongs to another deployment.
    #[doc(hidden)]
    pub async fn has_shard(&self, shard: u32) -> Result<bool, RedisClientError> {
        let key = shard_key(&self.0.shared.stream, shard);
        Ok(rsc_redis::text(self.read_key("TYPE", &key).await?)? == "stream")
    }

    async fn read_key(&self, command: &str, key: &str) -> Result<::redis::Value, RedisClientError> {
        let Handle { shared, redis } = &*self.0;
        shared.deployment.verify(redis).await.map_err(CommandError::into_error)?;
        redis.command(key, cmd(command).arg(key)).await.map_err(CommandError::into_error)
    }
}
