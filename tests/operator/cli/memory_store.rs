//! `rsc serve --store memory`, which has no messages.

use rsc_protocol::ErrorCode;
use rsc_testkit::{Cli, Daemon};

#[tokio::test]
async fn warns_and_refuses_what_depends_on_messages() {
    let daemon = Daemon::memory().start();
    let cli = Cli::for_daemon(&daemon);
    let run = async |command: &str| cli.run(&Vec::from_iter(command.split(' '))).await;
    run("create orders g --shards 2").await.expect_success();
    for command in [
        "scale orders 1 --reason r",
        "scale orders 1 --reason r --dry-run",
        "scale orders 3 --reason r",
        "rollback orders g reshard-1 --reason r",
        "seek orders g --to earliest --reason r",
        "create orders late --start latest",
        "retention orders --window 1h --reason r",
        "repair shards orders --reason r",
        "dlq list orders g",
        "dlq redrive orders g --all --reason r",
        "tail orders",
        "pending orders g",
        "delete orders g --from-redis --reason r",
        "delete-stream orders --delete-data --reason r",
    ] {
        let refused = run(command).await;
        assert!(
            refused.code == 2 && refused.stderr.contains("STORE_HAS_NO_MESSAGES"),
            "{command}: {refused:?}"
        );
    }
    for view in ["offsets", "shards/0/messages"] {
        let path = format!("/coord/v1/monitoring/streams/orders/groups/g/{view}");
        daemon.api().get(&path).await.expect_error(ErrorCode::StoreHasNoMessages);
    }
    let deleted = run("delete orders g --reason r").await.expect_success();
    assert!(deleted.stderr.contains("could not check for unread messages"), "{deleted:?}");
    daemon.wait_for_log("the memory store has no messages").await;
}
