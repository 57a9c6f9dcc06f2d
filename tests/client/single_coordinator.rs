//! Follows the recipe for one coordinator in `docs/operations/running.md`.

mod long {
    use std::time::{Duration, Instant};

    use rsc_client::producer::Producer;
    use rsc_testkit::{Daemon, Proxy, RedisServer, Stream, wait_until};

    use crate::support::{EventLog, consumer_builder_at, ms, recording_handler, wait_for_heartbeats};

    /// The longest restart that the recipe promises to cover.
    const OUTAGE: Duration = Duration::from_secs(40);
    /// The part of the outage in which the new coordinator starts, so that a slow start does not prolong it.
    const STARTUP_TIME: Duration = Duration::from_secs(10);

    fn start_coordinator(redis: &RedisServer) -> Daemon {
        let page = include_str!("../../docs/operations/running.md");
        let variables = page.lines().filter_map(|line| line.strip_prefix("export ")?.split_once('='));
        variables.fold(Daemon::redis(redis), |daemon, (name, value)| daemon.env(name, value)).start()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn messages_flow_while_the_only_coordinator_restarts() {
        let redis = RedisServer::start();
        let mut daemon = start_coordinator(&redis);
        Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
        let address = Proxy::start(daemon.port());
        let log = EventLog::default();
        let builder = consumer_builder_at(address.http_url(), &redis, &log, "a");
        let consumer = builder.start(recording_handler(&log)).await.unwrap();
        let builder = Producer::builder().coordinator(address.http_url()).redis(redis.url());
        let producer = builder.stream("orders").publish_timeout(OUTAGE).start().await.unwrap();
        let exchange_messages_until = async |end: Instant| {
            while Instant::now() < end {
                let handled = log.numbers().len();
                producer.publish_fields("key", [("number", "1")]).await.unwrap();
                log.wait_for_messages(handled + 1).await;
                tokio::time::sleep(ms(200)).await;
            }
        };
        wait_until("the producer has routing", async || producer.health().can_route()).await;
        wait_until("the consumer has the shard", async || consumer.owned_shards().len() == 1).await;
        wait_for_heartbeats(&consumer, 2).await;

        daemon.kill();
        address.set_upstream(None);
        let returns_at = Instant::now() + OUTAGE;
        exchange_messages_until(returns_at - STARTUP_TIME).await;
        let daemon = start_coordinator(&redis);
        exchange_messages_until(returns_at).await;
        address.set_upstream(Some(daemon.port()));

        wait_for_heartbeats(&consumer, 1).await;
        assert_eq!(log.shard_events(), ["+0"]);
    }
}
