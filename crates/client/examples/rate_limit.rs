//! A consumer that starts at most ten messages per second for each key. Ctrl-C stops it.
//!
//! A declined message comes back after its delay. Meanwhile the handler is free for other keys, the
//! key keeps its order, and no delivery is counted.
//!
//! ```text
//! cargo run --example rate_limit -- order-events billing
//! ```
//!
//! Arguments: `[STREAM] [GROUP]`. `README.md` shows how to create the
//! stream and publish the messages.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_client::consumer::{BoxError, Consumer, Declined, Message};
use tokio::sync::Mutex;

const INTERVAL: Duration = Duration::from_millis(100);

#[derive(serde::Deserialize)]
struct Order {
    number: u64,
}

/// The earliest next start of each key that has had a message recently.
///
/// A key has one consumer at a time, so the limit needs no shared store.
#[derive(Default)]
struct RateLimit(Mutex<HashMap<Vec<u8>, Instant>>);

impl RateLimit {
    async fn acquire(&self, key: &[u8]) -> Result<(), Declined> {
        let mut next_starts = self.0.lock().await;
        let now = Instant::now();
        next_starts.retain(|_, next_start| *next_start > now);
        if let Some(next_start) = next_starts.get(key) {
            return Err(Declined::after(*next_start - now));
        }
        next_starts.insert(key.to_vec(), now + INTERVAL);
        Ok(())
    }
}

async fn handle(limit: Arc<RateLimit>, message: Message) -> Result<(), BoxError> {
    let key = message.key().unwrap_or_default();
    limit.acquire(key).await?;
    println!("{}: order {}", String::from_utf8_lossy(key), message.parse::<Order>()?.number);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let mut argument = |default: &str| arguments.next().unwrap_or_else(|| default.to_owned());
    let stream = argument("order-events");
    let group = argument("billing");
    let limit = Arc::new(RateLimit::default());
    let consumer = Consumer::builder()
        .stream(stream)
        .group(group)
        .start(move |message| handle(Arc::clone(&limit), message))
        .await?;
    consumer.run_until_signal().await?;
    Ok(())
}
