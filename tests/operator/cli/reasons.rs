//! Which changes need `--reason`.

use rsc_testkit::{Cli, Daemon, Member, RedisServer, Stream, group_path};
use serde_json::json;

#[tokio::test]
async fn only_changes_that_lose_messages_need_a_reason() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 1, &["g", "other"]).await;
    redis.exec(&["XADD", "orders:0", "*", "a", "b"]);
    let cli = Cli::for_daemon(&daemon);
    let run = async |line: &str| cli.run(&Vec::from_iter(line.split(' '))).await;

    for line in [
        "seek orders/g --to latest",
        "dlq purge orders/g --all",
        "delete orders/g --from-redis",
        "delete-stream orders --delete-data",
    ] {
        let rejected = run(line).await;
        assert!(rejected.code == 2 && rejected.stderr.contains("reason is required"), "{line}: {rejected:?}");
        run(&format!("{line} --dry-run")).await.expect_success();
    }
    // The coordinator does not rely on the command's check.
    let purge = format!("{}/dead-letters/purge", group_path(stream.group()));
    for response in [
        api.post(&purge, &json!({"requestedBy": "a", "all": true})).await,
        api.delete("/coord/v1/streams/orders", &json!({"requestedBy": "a", "deleteData": true})).await,
    ] {
        let message = response.expect_error(rsc_protocol::ErrorCode::InvalidRequest);
        assert!(message.contains("reason is required"), "{message}");
    }

    Member::new(&api, &stream.groups[1], "m").heartbeat().await;
    for line in [
        "seek orders/g --to earliest",
        "dlq redrive orders/g --all",
        "skip orders/g --key k",
        "evict orders/other m",
        "retention orders --window 1h",
        "repair shards orders",
        "delete orders/other --force",
        "scale orders 2",
        "delete-stream orders --force",
    ] {
        run(line).await.expect_success();
    }
}
