//! A producer that publishes 100 single messages and one batch.
//!
//! ```text
//! cargo run --example produce -- order-events
//! ```
//!
//! Arguments: `[STREAM]`. `README.md` shows how to create the stream.
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use rsc_client::producer::{Message, Producer};

#[derive(serde::Serialize)]
struct Order {
    number: u64,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let stream = std::env::args().nth(1).unwrap_or_else(|| "order-events".to_owned());
    let producer = Producer::builder().stream(stream).start().await?;
    for number in 0..100 {
        let key = format!("customer-{}", number % 10);
        match producer.publish(&key, &Order { number }).await {
            Ok(published) => println!("{key}: {} {}", published.stream_key, published.entry_id),
            Err(error) if error.may_be_published() => println!("{key}: outcome unknown: {error}"),
            Err(error) => println!("{key}: {error}"),
        }
    }
    let batch = (0..10).map(|number| Message::new("customer-7").data(&Order { number }));
    let published = producer.publish_batch(batch.collect::<Result<_, _>>()?).await;
    println!(
        "{} published in a batch; {:?}",
        published.iter().filter(|outcome| outcome.is_ok()).count(),
        producer.health()
    );
    producer.close().await;
    Ok(())
}
