//! A consumer that prints what it reads. It needs a Redis and a coordinator, a terminal each:
//!
//! ```text
//! redis-server --port 6379
//! rsc serve --insecure
//! ```
//!
//! a stream with a consumer group on it, once:
//!
//! ```text
//! curl http://127.0.0.1:8080/coord/v1/streams/orders -H 'content-type: application/json' \
//!   -d '{"initialShardCount": 4, "consumerGroups": ["billing"], "requestedBy": "me"}'
//! ```
//!
//! and then `cargo run -p redis-stream-coordinator-client --example consume -- orders billing`. What is elsewhere is named after the
//! group: first the coordinator, then Redis. Ctrl-C gives every shard back.
#![expect(clippy::print_stdout, reason = "that is what it is for")]

use rsc_client::consumer::{BoxError, Consumer, Message, Shard};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let mut argument = |default: &str| arguments.next().unwrap_or_else(|| default.to_owned());
    let (stream, group) = (argument("orders"), argument("billing"));
    let (coordinator, redis) = (argument("http://127.0.0.1:8080"), argument("redis://127.0.0.1:6379"));
    let consumer = Consumer::builder()
        .coordinator(coordinator)
        .redis(redis)
        .stream(stream)
        .group(group)
        .concurrency(2)
        .on_assigned(|shard: Shard| async move { println!("+ {}", shard.stream_key()) })
        .on_revoked(|shard: Shard| async move { println!("- {}", shard.stream_key()) })
        .on_lost(|shard: Shard| async move { println!("! {}", shard.stream_key()) })
        .dead_letter_stream(5, "dead-letters")
        .start(|message: Message| async move {
            println!("{} {} {} fields", message.stream_key(), message.id(), message.fields().len());
            Ok::<(), BoxError>(())
        })
        .await?;
    let stopped = consumer.run_until_signal().await?;
    println!("gave back {:?}, abandoned {:?}", stopped.drained, stopped.abandoned);
    Ok(())
}
