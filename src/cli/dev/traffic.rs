//! The demo's messages: orders in JSON, keyed by customer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rsc_client::consumer::Message;
use rsc_client::producer::Producer;
use serde::{Deserialize, Serialize};
use tokio::time::{MissedTickBehavior, interval};

pub(super) const STREAM: &str = "demo";
pub(super) const GROUP: &str = "workers";
pub(super) const INITIAL_SHARDS: u32 = 12;
/// A key that the banner suggests for `rsc tail`.
pub(super) const EXAMPLE_KEY: &str = "customer-7";

const CUSTOMERS: u64 = 50;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);

/// The URLs that the producer and the consumers connect to.
#[derive(Clone, Debug)]
pub(super) struct Endpoints {
    pub(super) coordinator: String,
    pub(super) redis: String,
}

/// Message totals for the status row.
#[derive(Debug, Default)]
pub(super) struct Totals {
    pub(super) published: AtomicU64,
    pub(super) handled: AtomicU64,
}

#[derive(Debug, Serialize, Deserialize)]
struct Order {
    number: u64,
    customer: String,
    cents: u32,
}

/// Connects the producer.
pub(super) async fn start_producer(endpoints: &Endpoints) -> Result<Producer, rsc_client::StartError> {
    Producer::builder()
        .coordinator(&endpoints.coordinator)
        .redis(&endpoints.redis)
        .stream(STREAM)
        .start()
        .await
}

/// Publishes orders until it is cancelled. An order that fails is skipped.
pub(super) async fn publish_orders(producer: Producer, totals: Arc<Totals>) {
    let mut ticker = interval(PUBLISH_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for number in 0_u64.. {
        ticker.tick().await;
        let customer = format!("customer-{}", number % CUSTOMERS);
        let order = Order { number, customer, cents: rand::random_range(100..10_000) };
        // The customer is the partition key, so each customer's orders are handled in order.
        match producer.publish(&order.customer, &order).await {
            Ok(_) => {
                totals.published.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => tracing::debug!(number, %error, "failed to publish an order"),
        }
    }
}

/// Handles one message.
///
/// A message without an order, such as one from `rsc produce demo`, is only counted.
pub(super) fn handle(message: &Message, totals: &Totals) {
    if let Ok(order) = message.parse::<Order>() {
        tracing::debug!(?order, shard = message.shard(), "handled an order");
    }
    totals.handled.fetch_add(1, Ordering::Relaxed);
}
