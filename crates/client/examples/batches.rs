//! A consumer that handles up to 25 messages per call, as for a bulk insert. Ctrl-C stops it.
//!
//! ```text
//! cargo run --example batches -- order-events billing
//! ```
//!
//! Arguments: `[STREAM] [GROUP]`. `README.md` shows how to create the
//! stream and publish the messages.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use rsc_client::consumer::{BoxError, Consumer, Message};

#[derive(serde::Deserialize)]
struct Order {
    number: u64,
}

/// `Ok` acknowledges the whole batch. After an error, the batch is halved until the faulty messages are
/// alone, so that only those count as failed.
async fn insert(batch: Vec<Message>) -> Result<(), BoxError> {
    let mut rows: Vec<u64> = Vec::new();
    for message in &batch {
        rows.push(message.parse::<Order>()?.number);
    }
    println!("inserted {rows:?}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let mut argument = |default: &str| arguments.next().unwrap_or_else(|| default.to_owned());
    let stream = argument("order-events");
    let group = argument("billing");
    let consumer = Consumer::builder().stream(stream).group(group).start_batched(25, insert).await?;
    consumer.run_until_signal().await?;
    Ok(())
}
