//! The test helpers of the Rust client.

use std::assert_matches;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_client::consumer::{BoxError, Message};
use rsc_client::testing::{Deployment, DeploymentBuilder, Stream, TestError};
use rsc_testkit::{DEADLINE, rsc_path};
use tokio::net::TcpStream;

fn deployment() -> DeploymentBuilder {
    Deployment::builder().program(rsc_path())
}

/// Returns a stream with these keys and data, which keeps its servers running.
async fn stream_with(messages: &[(&str, &str)]) -> Stream {
    let stream = deployment().start().await.unwrap().create_stream("orders", "billing").await.unwrap();
    for (key, data) in messages {
        stream.publish(key, data).await.unwrap();
    }
    stream
}

fn data_of(message: &Message) -> String {
    message.parse().unwrap()
}

#[tokio::test]
async fn failing_message_is_retried_until_it_is_a_dead_letter() {
    let orders = stream_with(&[("a", "bad"), ("b", "good")]).await;
    let handler = |message: Message| ready(if data_of(&message) == "bad" { Err("sold out") } else { Ok(()) });

    let error = orders.consumption().timeout(Duration::from_secs(3)).run(handler).await.unwrap_err();
    assert!(format!("{error:?}").contains(r#"key "a": 1 message, last error: sold out"#), "{error}");

    let limited = orders.consumption().configure(|consumer| consumer.max_deliveries(2));
    limited.timeout(DEADLINE).run(handler).await.unwrap();
    let dead_letters = orders.dead_letters().await.unwrap();
    assert_eq!(Vec::from_iter(dead_letters.iter().map(data_of)), ["bad"]);
}

#[tokio::test]
async fn repeat_delivers_the_latest_three_messages_again() {
    let orders = stream_with(&[("a", "A"), ("a", "B"), ("a", "C"), ("a", "D")]).await;
    let calls = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&calls);
    let handler = move |message: Message| {
        log.lock().push(format!("{}{}", data_of(&message), message.delivery_count()));
        ready(Ok::<(), BoxError>(()))
    };
    orders.consumption().repeat().run(handler).await.unwrap();
    assert_eq!(calls.lock().join(" "), "A1 A2 B1 A3 B2 C1 A4 B3 C2 D1 B4 C3 D2");
}

#[tokio::test]
async fn error_or_panic_for_a_repeat_fails_the_run() {
    let orders = stream_with(&[("a", "A")]).await;
    let is_new = |batch: &[Message]| batch[0].delivery_count() == 1;

    let fails = move |batch: Vec<Message>| ready(if is_new(&batch) { Ok(()) } else { Err("duplicate key") });
    let error = orders.consumption().repeat().run_batched(10, fails).await.unwrap_err();
    assert_matches!(&error, TestError::Repeat(cause) if cause.to_string() == "duplicate key", "{error}");

    orders.publish("a", "B").await.unwrap();
    let panics = move |batch: Vec<Message>| {
        assert!(is_new(&batch), "duplicate key");
        ready(Ok::<(), BoxError>(()))
    };
    let error = orders.consumption().repeat().run_batched_per_key(10, panics).await.unwrap_err();
    assert_matches!(&error, TestError::Repeat(cause) if cause.to_string().contains("duplicate key"));
}

#[tokio::test]
async fn servers_end_with_their_deployment() {
    let deployment = deployment().start().await.unwrap();
    deployment.create_stream("orders", "billing").await.unwrap();
    let error = deployment.create_stream("orders", "billing").await.unwrap_err();
    assert_matches!(error, TestError::Creation { .. }, "{error}");

    let redis = deployment.redis_url().trim_start_matches("redis://").to_owned();
    assert!(TcpStream::connect(&redis).await.is_ok());
    drop(deployment);
    assert!(TcpStream::connect(&redis).await.is_err());
}

#[tokio::test]
async fn failed_start_has_its_reason() {
    let error = deployment().program("/no/such/rsc").start().await.unwrap_err();
    assert!(error.to_string().contains("cannot run /no/such/rsc"), "{error}");
    let error = deployment().config("no-such-key = 1").start().await.unwrap_err();
    assert!(error.to_string().contains("no-such-key"), "{error}");
}
