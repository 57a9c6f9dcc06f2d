//! A coordinator outage during a shard handoff (protocol: "Shard handoff").

use std::time::Duration;

use rsc_client::consumer::{BoxError, Message};
use rsc_testkit::{Daemon, Member, Proxy, RedisServer, Stream, wait_until};
use tokio::sync::watch;

use crate::support::{EventLog, add_message, consumer_builder_at, pending_entries};

mod priority {
    use super::*;

    #[tokio::test]
    async fn does_not_resume_revoked_shard_while_coordinator_is_down() {
        let redis = RedisServer::start();
        let mut daemon = Daemon::redis(&redis).long_lease().start();
        let stream = Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
        let proxy = Proxy::start(daemon.port());
        let log = EventLog::default();
        let (unblock, unblocked) = watch::channel(false);
        let handler_log = log.clone();
        let handler = move |message: Message| {
            handler_log.record_delivery(&message);
            let mut unblocked = unblocked.clone();
            async move {
                unblocked.wait_for(|unblocked| *unblocked).await?;
                Ok::<(), BoxError>(())
            }
        };
        let builder = consumer_builder_at(proxy.http_url(), &redis, &log, "a");
        let consumer = builder.command_timeout(Duration::from_secs(20)).start(handler).await.unwrap();

        // Shard 1 is revoked while one of its messages is in flight.
        add_message(&redis, 1, 1).await;
        log.wait_for_messages(1).await;
        let mut new_owner = Member::new(&daemon.api(), stream.group(), "b");
        assert_eq!(new_owner.heartbeat().await.assignment.pending_shards[0].shard_index, 1);
        wait_until("the consumer reports the drain", async || {
            redis.snapshot(stream.group()).await.unwrap()["members"]["a"]["revoking"][0].is_object()
        })
        .await;
        daemon.kill();
        add_message(&redis, 1, 2).await;
        unblock.send_replace(true);

        // Across several failed heartbeats, the consumer keeps reading shard 0 only.
        for number in 3..6 {
            let attempts = proxy.accepted_connections();
            wait_until("a heartbeat fails", async || proxy.accepted_connections() > attempts).await;
            add_message(&redis, 0, number).await;
            wait_until("shard 0 is read", async || log.numbers().contains(&number)).await;
        }
        assert_eq!(log.numbers(), [1, 3, 4, 5]);
        assert_eq!(pending_entries(&redis, 1).await, []);

        let daemon = Daemon::redis(&redis).long_lease().start();
        proxy.set_upstream(Some(daemon.port()));
        new_owner.connect_to(&daemon.api());
        wait_until("the handoff completes", async || {
            new_owner.heartbeat().await;
            new_owner.owned.contains(&1)
        })
        .await;
        assert_eq!(log.numbers(), [1, 3, 4, 5]);
        consumer.stop().await;
    }
}
