//! A consumer that moves messages it cannot handle to the dead-letter stream. Ctrl-C stops it.
//!
//! Order 13 is dead-lettered at once, and `rsc dlq list order-events billing` shows it with its error. Order
//! 42 fails twice and then succeeds, while the later orders of its key wait.
//!
//! ```text
//! cargo run --example dead_letters -- order-events billing
//! ```
//!
//! Arguments: `[STREAM] [GROUP]`. `README.md` shows how to create the
//! stream and publish the messages.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::time::Duration;

use rsc_client::consumer::{BoxError, Consumer, Message, Permanent};

#[derive(serde::Deserialize)]
struct Order {
    number: u64,
}

async fn charge(message: Message) -> Result<(), BoxError> {
    // No retry can fix a malformed message.
    let Order { number } = message.parse().map_err(Permanent::new)?;
    println!("order {number}, attempt {}", message.delivery_count());
    match number {
        13 => Err(Permanent::new("the customer does not exist").into()),
        42 if message.delivery_count() < 3 => Err("the payment timed out".into()),
        _ => Ok(()),
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let mut argument = |default: &str| arguments.next().unwrap_or_else(|| default.to_owned());
    let stream = argument("order-events");
    let group = argument("billing");
    let consumer = Consumer::builder()
        .stream(stream)
        .group(group)
        // retry_for gives up order: after an hour, a key continues without its failing message.
        .retry_for(Duration::from_hours(1))
        .start(charge)
        .await?;
    consumer.run_until_signal().await?;
    Ok(())
}
