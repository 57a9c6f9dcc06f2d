//! `rsc health`: checks whether a coordinator is ready or alive.

use rsc_testkit::{Cli, Daemon, Proxy, RedisServer, wait_until};

#[tokio::test]
async fn reports_readiness_and_liveness() {
    let redis = RedisServer::start_durable();
    let proxy = Proxy::start(redis.port());
    let builder = Daemon::builder(&["--redis-url", &proxy.redis_url()]).long_lease();
    let daemon = tokio::task::spawn_blocking(|| builder.start()).await.unwrap();
    let cli = Cli::for_daemon(&daemon);
    wait_until("it is ready", async || cli.run(&["health"]).await.code == 0).await;
    let run = cli.run(&["health"]).await.expect_success();
    assert_eq!(run.stdout, format!("{} is ready\n", daemon.url()));

    proxy.set_upstream(None);
    wait_until("the Redis outage is detected", async || cli.run(&["health"]).await.code == 5).await;
    let run = cli.run(&["health", "--output", "json"]).await;
    assert_eq!((run.code, &run.json()["coordinators"][0]["ready"]), (5, &false.into()), "{run:?}");
    assert!(run.stderr.contains("not ready") && run.stderr.contains(&daemon.url()), "{run:?}");
    for command in [&["health"][..], &["describe", "orders", "g"], &["groups"], &["create", "orders"]] {
        let run = cli.run(command).await;
        assert!(run.code == 5 && run.stderr.contains("cannot use Redis"), "{run:?}");
        assert!(run.stderr.contains("rsc doctor") && !run.stderr.contains("--coordinator"), "{run:?}");
    }
    // The client's next connection may go to an instance that can reach Redis.
    assert_eq!(daemon.api().get("/coord/v1/monitoring/groups").await.header("connection"), "close");
    let run = cli.run(&["health", "--live"]).await.expect_success();
    assert_eq!(run.stdout, format!("{} is alive\n", daemon.url()));
}

#[tokio::test]
async fn fails_unless_every_address_is_a_ready_coordinator() {
    let daemon = Daemon::memory().long_lease().start();
    let run = Cli::for_urls(&[&daemon.url(), "http://127.0.0.1:9"]).run(&["health"]).await;
    assert_eq!(run.code, 5, "{run:?}");
    assert!(run.stdout.contains(&daemon.url()) && run.stderr.contains("127.0.0.1:9"), "{run:?}");
    assert!(run.stderr.contains("load balancer") && run.stderr.contains("rsc doctor"), "{run:?}");
}
