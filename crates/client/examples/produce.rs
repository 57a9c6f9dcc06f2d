//! A producer that publishes 100 single messages and one batch.
//!
//! ```text
//! cargo run -p redis-stream-coordinator-client --example produce -- orders
//! ```
//!
//! Arguments: `[STREAM] [COORDINATOR_URL] [REDIS_URL]`. `README.md` shows how to create the stream.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use rsc_client::producer::{Message, Producer};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let mut argument = |default: &str| arguments.next().unwrap_or_else(|| default.to_owned());
    let stream = argument("orders");
    let coordinator = argument("http://127.0.0.1:8080");
    let redis = argument("redis://127.0.0.1:6379");
    let producer = Producer::builder().coordinator(coordinator).redis(redis).stream(stream).start().await?;
    for number in 0..100_u32 {
        let key = format!("customer-{}", number % 10);
        match producer
            .publish(&key, [("key", key.as_bytes()), ("number", number.to_string().as_bytes())])
            .await
        {
            Ok(published) => println!("{key}: {} {}", published.stream_key, published.id),
            Err(error) if error.may_be_published() => println!("{key}: outcome unknown: {error}"),
            Err(error) => println!("{key}: {error}"),
        }
    }
    let batch = (0..10_u32).map(|number| Message::new("customer-7").field("number", number.to_string()));
    let published = producer.publish_batch(batch.collect()).await;
    println!(
        "{} published in a batch; {:?}",
        published.iter().filter(|outcome| outcome.is_ok()).count(),
        producer.health()
    );
    producer.close().await;
    Ok(())
}
