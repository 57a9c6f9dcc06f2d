//! A failing key blocks no other. The conformance suite tests order, retries and dead letters.

use std::collections::BTreeSet;

use rsc_testkit::wait_until;

use crate::support::{
    add_keyed, consumer_builder, failing_handler, ms, recording_handler, setup, wait_until_acked,
};

/// The failing key has more messages than the normal read-ahead.
#[tokio::test]
async fn failing_message_blocks_only_its_key_and_is_reported() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let ids = add_keyed(&redis, [["stuck"; 500].as_slice(), &["other"; 3]].concat()).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(ms(10)).stalled_after(ms(100));
    let consumer = builder.start(failing_handler(&log, 0)).await.unwrap();
    wait_until("the other key is handled", async || log.numbers().contains(&502)).await;
    assert_eq!(log.numbers().into_iter().collect::<BTreeSet<_>>(), [0, 500, 501, 502].into());
    wait_until("the consumer is unhealthy", async || !consumer.health().await.is_ok()).await;
    let report = consumer.health().await.to_string();
    assert!(report.starts_with(&format!("orders:0: message {} has failed ", ids[0])), "{report}");
    assert!(report.ends_with(": out of stock"), "{report}");
}

#[tokio::test]
async fn skips_messages_for_other_groups() {
    let (redis, daemon, _stream, log) = setup(1).await;
    for (number, group) in [("0", "other"), ("1", "g")] {
        redis.exec(&["XADD", "orders:0", "*", "rsc-only-group", group, "number", number]);
    }
    let _consumer =
        consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    log.wait_for_messages(1).await;
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.numbers(), [1]);
}
