//! Tracks a producer's receipts, which make resends safe (protocol: "Idempotent publishing").
//!
//! As with Kafka's [idempotent producer], each batch has the producer's ID and a sequence number
//! for its shard, so that the server can recognize a duplicate. Redis keeps the latest number and
//! its reply in a *receipt*. Unlike in Kafka, the producer draws its own ID, numbers whole batches,
//! and must create and renew the receipt itself.
//!
//! [idempotent producer]: https://cwiki.apache.org/confluence/display/KAFKA/KIP-98+-+Exactly+Once+Delivery+and+Transactional+Messaging

use std::collections::HashMap;
use std::time::Duration;

use ::redis::Cmd;
use rsc_protocol::keys::receipt_key;

use super::command::RECEIPT_SCRIPT;
use super::shared::Shared;

/// A receipt that has not been written for this long is renewed before the next batch.
const MAX_IDLE: Duration = Duration::from_mins(1);
/// Limits how much a long publish timeout adds to a receipt's lifetime.
const MAX_RECOVERY: Duration = Duration::from_hours(1);
/// How long a shard publishes without a receipt after one was unavailable. Meanwhile, a batch whose
/// reply is lost is not resent, and its outcome is unknown.
const DISABLED_FOR: Duration = Duration::from_secs(10);

/// The receipts of the shards that have no batch in flight.
pub(super) struct Receipts {
    producer_id: u128,
    idle: HashMap<u32, Receipt>,
}

impl Receipts {
    /// Draws the producer's ID. Call this on a new thread: one that survived a fork would draw the
    /// same ID in every child.
    pub(super) fn new() -> Self {
        Receipts { producer_id: rand::random(), idle: HashMap::new() }
    }

    /// Lends a shard's receipt to its only batch in flight.
    pub(super) fn take(&mut self, shared: &Shared, shard: u32) -> Receipt {
        self.idle.remove(&shard).unwrap_or_else(|| Receipt {
            key: receipt_key(&shared.stream, shard, self.producer_id),
            lifetime: MAX_IDLE + shared.max_batch_time.min(MAX_RECOVERY),
            ..Receipt::default()
        })
    }

    pub(super) fn put_back(&mut self, shard: u32, receipt: Receipt) {
        self.idle.insert(shard, receipt);
    }
}

/// The receipt for one shard. Times are those of the producer's clock.
#[derive(Default)]
pub(super) struct Receipt {
    key: String,
    lifetime: Duration,
    /// The sequence number of the latest call.
    sequence: u64,
    /// A batch that starts before this time ends before the receipt expires.
    fresh_until: Duration,
    disabled_until: Duration,
}

impl Receipt {
    pub(super) fn key(&self) -> &str {
        &self.key
    }

    pub(super) fn is_fresh(&self, now: Duration) -> bool {
        now < self.fresh_until
    }

    /// Records that Redis wrote the receipt at `time` or later.
    pub(super) fn written(&mut self, time: Duration) {
        self.fresh_until = time + MAX_IDLE;
    }

    /// Records that Redis may not have the receipt.
    pub(super) fn lost(&mut self) {
        self.fresh_until = Duration::ZERO;
    }

    pub(super) fn is_disabled(&self, now: Duration) -> bool {
        now < self.disabled_until
    }

    pub(super) fn disable(&mut self, now: Duration) {
        self.disabled_until = now + DISABLED_FOR;
    }

    /// Returns the call that creates or renews the receipt. It uses up a sequence number.
    pub(super) fn create(&mut self) -> Cmd {
        self.sequence += 1;
        self.finish_call(RECEIPT_SCRIPT.call(&[&self.key]), "create")
    }

    /// Makes `call`, which has the keys and messages, the next batch.
    pub(super) fn append(&mut self, call: Cmd) -> Cmd {
        self.sequence += 1;
        self.finish_call(call, "append")
    }

    /// Returns the call that cancels the latest batch, or gets its reply if it has run.
    pub(super) fn cancel(&self) -> Cmd {
        self.finish_call(RECEIPT_SCRIPT.call(&[&self.key]), "cancel")
    }

    fn finish_call(&self, mut call: Cmd, action: &str) -> Cmd {
        call.arg(action).arg(self.sequence).arg(self.lifetime.as_millis().to_string());
        call
    }
}
