//! The guide's recipe for effects that happen exactly once.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rsc_client::consumer::{BoxError, Message};
use rsc_testkit::wait_until;

use crate::support::{add_message, consumer_builder, ms, number, setup, wait_until_acked};

fn documented_script() -> redis::Script {
    let guide = include_str!("../../../docs/guides/failures.md");
    redis::Script::new(guide.split_once("```lua\n").unwrap().1.split_once("```").unwrap().0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_script_applies_each_message_once() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let connection = redis.connection().await;
    let apply = move |id: String, amount: u64| {
        let mut connection = connection.clone();
        async move {
            let script = documented_script();
            let mut call = script.key("orders:0");
            call.key("total").arg("g").arg(id).arg(amount).invoke_async::<bool>(&mut connection).await
        }
    };
    let mut ids = Vec::new();
    for digit in 0..6 {
        ids.push(add_message(&redis, 0, 10_u64.pow(digit)).await);
    }
    // A former owner read two messages, and applied the first before it froze.
    redis.exec(&["XREADGROUP", "GROUP", "g", "frozen", "COUNT", "2", "STREAMS", "orders:0", ">"]);
    assert!(apply(ids[0].clone(), 1).await.unwrap());

    let calls = Arc::new(AtomicU64::new(0));
    let in_handler = apply.clone();
    let handler = move |message: Message| {
        let applying = in_handler(message.entry_id().to_owned(), number(&message));
        let calls = Arc::clone(&calls);
        async move {
            applying.await?;
            // Every other call behaves as if the script's reply was lost.
            match calls.fetch_add(1, Ordering::Relaxed) % 2 {
                0 => Err(BoxError::from("no reply")),
                _ => Ok(()),
            }
        }
    };
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(ms(10));
    let consumer = builder.start(handler).await.unwrap();
    let total = || redis.query::<u64>(&["GET", "total"]);
    wait_until("the last message is applied", async || total() >= 100_000).await;
    wait_until_acked(&redis, 1).await;
    consumer.stop().await;

    // The former owner wakes up.
    assert!(!apply(ids[1].clone(), 10).await.unwrap());
    assert_eq!(total(), 111_111);
}
