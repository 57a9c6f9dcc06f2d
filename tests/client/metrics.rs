//! The client library emits the metrics that it documents, and no others.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use metrics_exporter_prometheus::PrometheusBuilder;
use rsc_client::consumer::{BoxError, DecodeError, Message};
use rsc_client::metrics::{Exporter, InstallError};
use rsc_client::producer::{self, Producer};
use rsc_testkit::{Daemon, RedisServer, Stream, wait_until};

use crate::support::{EventLog, consumer_builder};

/// Returns the code spans in `pages` that start with `prefix`.
fn documented(pages: &[&str], prefix: &str) -> BTreeSet<String> {
    let names = pages.iter().flat_map(|page| page.split('`')).filter(|word| word.starts_with(prefix));
    names.map(str::to_owned).collect()
}

/// The value of a metric with all of these labels; 0 if there is none.
fn value(handle: &Exporter, name: &str, labels: &[&str]) -> f64 {
    let text = handle.render();
    let mut lines = text.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
    let line = lines.find(|line| labels.iter().all(|label| line.contains(label)));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or(0.0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emitted_metrics_match_documentation() {
    let application = PrometheusBuilder::new().install_recorder().unwrap();
    let handle = Exporter::install().unwrap();
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let _stream = Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let producer = Producer::builder()
        .coordinator(daemon.url())
        .redis(redis.url())
        .stream("orders")
        .group("g")
        .start()
        .await
        .unwrap();
    for number in 0..10_u64 {
        let key = number.to_string();
        producer.publish_fields(&key, [("number", &key)]).await.unwrap();
    }
    assert!(producer.publish_batch(vec![producer::Message::new("without fields")]).await[0].is_err());
    assert_eq!(value(&handle, "rsc_client_producer_published_total", &[]), 10.0);
    assert_eq!(value(&handle, "rsc_client_producer_failed_total", &["no_fields"]), 1.0);

    let log = EventLog::default();
    let seen = log.clone();
    let consumer = consumer_builder(&daemon, &redis, &log, "a")
        .max_retry_delay(Duration::from_millis(50))
        .max_deliveries(2)
        .start(move |message: Message| {
            seen.record_delivery(&message);
            let number: Result<u64, DecodeError> = message.json("number");
            std::future::ready(match number {
                Ok(3) => Err(BoxError::from("no")),
                Ok(4) => Err(message.text("name").unwrap_err().into()),
                Ok(5) if message.delivery_count() == 1 => panic!("no"),
                number => number.map(|_| ()).map_err(Into::into),
            })
        })
        .await
        .unwrap();
    wait_until("two messages are dead-lettered", async || {
        value(&handle, "rsc_client_dead_letters_total", &[]) == 2.0
    })
    .await;
    for (name, labels, min) in [
        ("rsc_client_messages_read_total", &[][..], 10.0),
        ("rsc_client_messages_handled_total", &["done"], 8.0),
        ("rsc_client_messages_handled_total", &["failed"], 2.0),
        ("rsc_client_messages_handled_total", &["undecodable"], 2.0),
        ("rsc_client_messages_handled_total", &["panicked"], 1.0),
        ("rsc_client_redeliveries_total", &[], 3.0),
        ("rsc_client_shards", &["member=\"a\"", "owned"], 2.0),
        ("rsc_client_lease_remaining_seconds", &["member=\"a\""], 1.0),
        ("rsc_client_producer_routing_valid_seconds", &[], 1.0),
    ] {
        wait_until(&format!("{name} {labels:?} is emitted"), async || value(&handle, name, labels) >= min)
            .await;
    }
    let text = handle.render();
    for line in text.lines().filter(|line| line.starts_with("rsc_client_")) {
        assert!(line.contains("stream=\"orders\"") && line.contains("group=\"g\""), "{line}");
    }
    let pages = [include_str!("../../docs/reference/metrics.md")];
    let known = documented(&pages, "rsc_client_");
    let text = handle.render();
    let kinds = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let reported: BTreeSet<String> =
        kinds.filter(|name| name.starts_with("rsc_client_")).map(str::to_owned).collect();
    assert!(reported.is_subset(&known), "{:?}", reported.difference(&known).collect::<Vec<_>>());
    let silent: Vec<&String> = known.difference(&reported).collect();
    // This test does not trigger these failures.
    let error_metrics = ["rsc_client_late_reads_total", "rsc_client_messages_deleted_total"];
    assert!(silent.iter().all(|name| error_metrics.contains(&name.as_str())), "{silent:?}");
    for (rule, expected) in [("-xadd", 1.0), ("+xadd", 0.0)] {
        redis.exec(&["ACL", "SETUSER", "default", rule]);
        for role in ["consumer", "producer"] {
            wait_until(&format!("the {role} reports {rule}"), async || {
                value(&handle, "rsc_client_command_missing", &[role]) == expected
            })
            .await;
        }
    }
    consumer.stop().await;
    producer.close().await;
    for role in ["consumer", "producer"] {
        assert!(value(&handle, "rsc_client_command_missing", &[role]).is_nan(), "{role}");
    }
    for name in ["rsc_client_lease_remaining_seconds", "rsc_client_producer_routing_valid_seconds"] {
        assert!(value(&handle, name, &[]).is_nan(), "{name} can fire an alert for a stopped client");
    }
    assert!(text.contains("# TYPE rsc_client_handler_seconds histogram"), "{text}");
    assert_eq!(value(&Exporter::install().unwrap(), "rsc_client_producer_published_total", &[]), 10.0);
    assert!(!application.render().contains("rsc_client_"), "a page with both would repeat series");
}

#[tokio::test]
async fn without_the_exporter_metrics_go_to_the_recorder_of_the_application() {
    let application = PrometheusBuilder::new().install_recorder().unwrap();
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let _stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let builder = Producer::builder().coordinator(daemon.url()).redis(redis.url()).stream("orders");
    let producer = builder.start().await.unwrap();
    producer.publish("a", &1).await.unwrap();

    let published = r#"rsc_client_producer_published_total{stream="orders",group=""} 1"#;
    assert!(application.render().contains(published), "{}", application.render());
    assert_matches!(Exporter::install(), Err(InstallError::ClientStarted));
}
