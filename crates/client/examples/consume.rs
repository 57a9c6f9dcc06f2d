//! A consumer that prints the messages it receives. Ctrl-C releases its shards and exits.
//!
//! ```text
//! cargo run --example consume -- order-events billing
//! ```
//!
//! Arguments: `[STREAM] [GROUP]`. `README.md` shows how to create the
//! stream and publish the messages.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use rsc_client::consumer::{BoxError, Consumer, Message, Shard};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let mut argument = |default: &str| arguments.next().unwrap_or_else(|| default.to_owned());
    let stream = argument("order-events");
    let group = argument("billing");
    let consumer = Consumer::builder()
        .stream(stream)
        .group(group)
        .on_assigned(|shard: Shard| async move { println!("+ {}", shard.stream_key()) })
        .on_revoked(|shard: Shard| async move { println!("- {}", shard.stream_key()) })
        .on_lost(|shard: Shard| async move { println!("! {}", shard.stream_key()) })
        .start(|message: Message| async move {
            println!("{} {} {} fields", message.stream_key(), message.entry_id(), message.fields().len());
            Ok::<(), BoxError>(())
        })
        .await?;
    let stopped = consumer.run_until_signal().await?;
    println!("released {:?}, abandoned {:?}", stopped.drained, stopped.abandoned);
    Ok(())
}
