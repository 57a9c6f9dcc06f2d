//! A scale-in that waits for a paused group.

use rsc_testkit::{Cli, Daemon, Member, RedisServer, Stream, wait_until};

#[tokio::test]
async fn says_paused_and_never_suggests_deleting_the_group() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl();
    let daemon = daemon.set("lag", "sample-interval", "50ms").set("lag", "stall-timeout", "200ms").start();
    let api = daemon.api();
    let cli = Cli::for_daemon(&daemon);
    let output = async |command: &str| {
        let run = cli.run(&Vec::from_iter(command.split(' '))).await;
        run.stdout + &run.stderr
    };
    // Only `billing` has a live member.
    let stream = Stream::create(&api, "orders", 2, &["billing", "mail"]).await;
    output("pause orders billing --reason r").await;
    output("pause orders mail --reason r").await;
    Member::new(&api, stream.group(), "m").heartbeat().await;
    redis.exec(&["XADD", "orders:1", "*", "n", "1"]);
    for command in [
        "scale orders 1 --reason r --dry-run",
        "scale orders 1 --reason r --wait --timeout 1s",
        "migrations orders",
        "migrations orders mail",
        "describe orders billing",
        "describe orders billing --shard 1",
    ] {
        let shown = output(command).await;
        assert!(shown.contains("rsc resume orders billing"), "{command}: {shown}");
        for wrong in ["billing has no", "\" has no consumers", "DESTROY", "rsc delete", "delete the group"] {
            assert!(!shown.contains(wrong), "{command}: {shown}");
        }
    }
    wait_until("health names the pause", async || {
        let health = api.get("/coord/v1/monitoring/health").await.json().to_string();
        health.contains("which is paused") && !health.contains("delete the group")
    })
    .await;
}
