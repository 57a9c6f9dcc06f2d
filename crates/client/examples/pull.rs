//! A consumer that pulls messages in its own loop and settles each one. Ctrl-C stops it.
//!
//! ```text
//! cargo run --example pull -- order-events billing
//! ```
//!
//! Arguments: `[STREAM] [GROUP]`. `README.md` shows how to create the
//! stream and publish the messages.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use rsc_client::consumer::{BoxError, Consumer};

#[derive(serde::Deserialize)]
struct Order {
    number: u64,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let mut argument = |default: &str| arguments.next().unwrap_or_else(|| default.to_owned());
    let stream = argument("order-events");
    let group = argument("billing");
    let receiver = Consumer::builder().stream(stream).group(group).subscribe().await?;
    let consumer = receiver.consumer().clone();
    let stopping = tokio::spawn(async move { consumer.run_until_signal().await });

    // `receive` returns at most one message per key, and `None` when the consumer stops.
    while let Some(batch) = receiver.receive(100).await {
        for delivery in batch {
            match delivery.parse() {
                Ok(Order { number }) => {
                    println!("pulled {number}");
                    // This fails only if the shard was lost. Its next owner repeats the message.
                    if let Err(lost) = delivery.ack() {
                        println!("{lost}");
                    }
                }
                Err(error) => delivery.fail(error),
            }
        }
    }
    stopping.await??;
    Ok(())
}
