//! Heartbeats during a large resize (protocol: "Resizing").

use std::time::{Duration, Instant};

use rsc_protocol::resize::MigrationState;
use rsc_testkit::{ConsumerFactory, Daemon, LoadBalancer, RedisServer, Stream, settle};
use serde_json::json;

mod long {
    use super::*;

    #[tokio::test]
    async fn heartbeats_continue_while_scaling_to_1000_shards() {
        let redis = RedisServer::start();
        let daemon = Daemon::redis(&redis).lease(20_000, 40_000).short_routing_ttl().start();
        let stream = Stream::create(&daemon.api(), "orders", 12, &["a"]).await;
        let balancer = LoadBalancer::new(&[&daemon.api()]);
        let mut factory = ConsumerFactory::new(stream.group(), &balancer);
        factory.interval = Duration::from_millis(300);
        let consumers = factory.start_many(20);
        settle(&daemon.api(), stream.group(), &consumers, 12).await;
        let mut timings = Vec::new();
        for (target, retire) in [(1_000, "KEEP"), (12, "DELETE")] {
            let sent_at = Instant::now();
            let id = stream.scale_with(target, &json!({"retire": retire})).await.resharding_id;
            let accepted = sent_at.elapsed();
            stream.wait_for(&id, MigrationState::Deprecated).await;
            let ended = sent_at.elapsed();
            settle(&daemon.api(), stream.group(), &consumers, usize::try_from(target).unwrap_or_default())
                .await;
            timings.push(format!(
                "to {target}: accepted after {accepted:?}, finished after {ended:?}, settled after {:?}",
                sent_at.elapsed()
            ));
        }
        let mut slowest = Duration::ZERO;
        let mut responses = 0;
        for consumer in consumers {
            let id = consumer.id().to_owned();
            let stats = consumer.leave().await;
            slowest = slowest.max(stats.slowest);
            responses += stats.responses.values().sum::<u64>();
            // `RETRY` is acceptable under load; errors and fencing are not.
            let others: Vec<&String> =
                stats.responses.keys().filter(|name| !matches!(name.as_str(), "OK" | "RETRY")).collect();
            assert!(others.is_empty(), "{id}: {:?}", stats.responses);
        }
        factory.journal.expect_no_overlap();
        eprintln!("{timings:#?}, the slowest of {responses} heartbeats took {slowest:?}");
        assert_eq!(stream.shard_keys(&redis).await, (0..12).collect());
        daemon.api().checked_assignments(stream.group()).await;
    }
}
