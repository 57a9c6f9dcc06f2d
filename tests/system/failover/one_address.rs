//! A Redis behind one address, which may lead to another master, or hide the offsets as providers do
//! (protocol: "In-sync replicas").

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rsc_client::producer::Producer;
use rsc_redis::{ConnectionSettings, Deployment, ReplicaPolicy};
use rsc_testkit::{Daemon, Hook, Proxy, RedisServer, Stream, Tool, wait_until};
use tokio::time::timeout;

/// Sets every offset in `INFO` to 0, and can make `WAIT` count no replica.
#[derive(Clone, Default)]
struct HideOffsets {
    breaks_wait: Arc<AtomicBool>,
}

impl Hook for HideOffsets {
    fn on_request(&mut self, bytes: &mut Vec<u8>) -> ControlFlow<()> {
        const WAIT: &[u8] = b"$4\r\nWAIT\r\n";
        if let Some(start) = bytes.windows(WAIT.len()).position(|window| window == WAIT)
            && self.breaks_wait.load(Ordering::Relaxed)
        {
            // With the same two arguments, this also returns 0.
            bytes.splice(start..start + WAIT.len(), *b"$6\r\nEXISTS\r\n");
        }
        ControlFlow::Continue(())
    }

    fn on_reply(&mut self, bytes: &mut Vec<u8>) -> ControlFlow<()> {
        for index in 0..bytes.len() {
            if bytes[..index].ends_with(b"offset=") || bytes[..index].ends_with(b"master_repl_offset:") {
                bytes[index..]
                    .iter_mut()
                    .take_while(|byte| byte.is_ascii_digit())
                    .for_each(|byte| *byte = b'0');
            }
        }
        ControlFlow::Continue(())
    }
}

async fn start_producer(daemon: &Daemon, proxy: &Proxy) -> Producer {
    Producer::builder()
        .coordinator(daemon.url())
        .redis(proxy.redis_url())
        .stream("orders")
        .start()
        .await
        .unwrap()
}

async fn publish(producer: &Producer) {
    producer.publish_fields("key", [("number", "1")]).await.unwrap();
}

async fn warnings(daemon: &Daemon) -> String {
    daemon.api().get("/coord/v1/monitoring/health").await.success()["store"]["replicaWarnings"].to_string()
}

/// Returns whether a publish waits while `replica` is frozen.
async fn waits_for(replica: &RedisServer, producer: &Producer) -> bool {
    replica.pause();
    let published = timeout(Duration::from_millis(700), publish(producer)).await;
    replica.resume();
    publish(producer).await;
    published.is_err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_offsets_a_publish_waits_for_the_replica_with_or_without_a_minimum() {
    let master = RedisServer::start();
    let replica = master.start_replica();
    let proxy = Proxy::with_hook(Some(master.port()), HideOffsets::default());
    let builder = || Daemon::builder(&["--redis-url", &proxy.redis_url()]).long_lease();
    let daemon = builder().start();
    Stream::create(&daemon.api(), "orders", 1, &["g"]).await;

    for daemon in [daemon, builder().set("redis", "wait-replicas", "1").start()] {
        let producer = start_producer(&daemon, &proxy).await;
        publish(&producer).await;
        assert!(waits_for(&replica, &producer).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_reports_a_failover_only_if_it_has_dropped_confirmed_messages() {
    for loses_message in [false, true] {
        let master = RedisServer::start();
        let replica = master.start_replica();
        let proxy = Proxy::start(master.port());
        let daemon = Daemon::builder(&["--redis-url", &proxy.redis_url()]).long_lease().start();
        Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
        let producer = start_producer(&daemon, &proxy).await;
        publish(&producer).await;

        replica.exec(&["REPLICAOF", "NO", "ONE"]);
        master.exec(&["SET", "unconfirmed", "1"]);
        if loses_message {
            wait_until("writes go on", async || warnings(&daemon).await.contains("have no replica")).await;
            wait_until("a publish succeeds", async || {
                producer.publish_fields("key", [("n", "1")]).await.is_ok()
            })
            .await;
            warnings(&daemon).await;
        }
        proxy.set_upstream(Some(replica.port()));

        let new_id = replica.info("replication").unwrap()["master_replid"].clone();
        wait_until("the coordinator has the new master", async || {
            let routing = daemon.api().get("/coord/v1/streams/orders/producer-routing").await;
            routing.status.is_success()
                && routing.success()["replicatedMasters"][0]["replicationId"] == new_id
        })
        .await;
        assert_eq!(warnings(&daemon).await.contains("has lost confirmed writes"), loses_message);
    }
}

#[tokio::test]
async fn poll_leaves_a_master_that_was_demoted_without_closing_its_connections() {
    let master = RedisServer::start();
    let replica = master.start_replica();
    let proxy = Proxy::start(master.port());
    let deployment = Deployment::new(&ConnectionSettings::new(proxy.redis_url())).unwrap();
    let policy = ReplicaPolicy::configured(None);
    let known_master =
        || deployment.client.replicated_masters(&policy).pop().map(|master| master.replication_id);
    let id_of = |server: &RedisServer| server.info("replication").unwrap().remove("master_replid");
    wait_until("the master is known", async || known_master() == id_of(&master)).await;

    replica.exec(&["REPLICAOF", "NO", "ONE"]);
    master.exec(&["REPLICAOF", "127.0.0.1", &replica.port().to_string()]);
    proxy.redirect_new_connections(replica.port());

    wait_until("the new master is known", async || known_master() == id_of(&replica)).await;
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn wait_that_never_confirms_is_reported_and_tried_again() {
        let master = RedisServer::start();
        let replica = master.start_replica();
        let hook = HideOffsets { breaks_wait: Arc::new(true.into()) };
        let proxy = Proxy::with_hook(Some(master.port()), hook.clone());
        let daemon = Daemon::builder(&["--redis-url", &proxy.redis_url()]).long_lease().start();

        wait_until("health warns", async || warnings(&daemon).await.contains("are unprotected")).await;
        Tool::at(&proxy.redis_url()).doctor().await.expect("replicas", "warning", "writes are unprotected");
        Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
        let producer = start_producer(&daemon, &proxy).await;
        let started = Instant::now();
        publish(&producer).await;
        assert!(started.elapsed() < Duration::from_secs(2), "a new client has paused again");

        hook.breaks_wait.store(false, Ordering::Relaxed);
        wait_until("the warning ends", async || warnings(&daemon).await == "null").await;
        wait_until("publishes wait again", async || waits_for(&replica, &producer).await).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn user_that_may_not_overhear_sentinels_outwaits_a_dead_replica() {
        let master = RedisServer::start();
        let replica = master.start_replica();
        master.exec(&["ACL", "SETUSER", "default", "-subscribe", "-client"]);
        let proxy = Proxy::start(master.port());
        let daemon = Daemon::builder(&["--redis-url", &proxy.redis_url()]).long_lease().start();
        Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
        let builder = Producer::builder().coordinator(daemon.url()).redis(proxy.redis_url()).stream("orders");
        let producer = builder.publish_timeout(Duration::from_secs(15)).start().await.unwrap();
        publish(&producer).await;

        replica.kill();

        publish(&producer).await;
    }
}
