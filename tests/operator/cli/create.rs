//! `rsc create --if-not-exists`.

use rsc_testkit::{Cli, Daemon};

#[tokio::test]
async fn if_not_exists_succeeds_and_reports_differences() {
    let daemon = Daemon::memory().start();
    let cli = Cli::for_daemon(&daemon);
    for (arguments, result, warnings) in [
        ("orders --group billing --shards 2 --lease 5s", "created stream", &[][..]),
        ("orders --group billing --shards 2 --lease 5s", "stream orders already exists", &[]),
        ("orders", "stream orders already exists", &[]),
        ("orders --group billing --group sms --dry-run", "would create groups: sms", &[]),
        (
            "orders --group billing --group sms --shards 3",
            "exists: created groups: sms",
            &["2 shards, not 3"],
        ),
        ("orders sms", "orders/sms already exists", &[]),
        ("orders mail", "created group", &[]),
        ("orders billing --lease 6s", "orders/billing already", &["5s, not 6s"]),
    ] {
        let run = cli.run(&Vec::from_iter(format!("create {arguments} --if-not-exists").split(' '))).await;
        assert!(run.code == 0 && run.stdout.contains(result), "{arguments}: {run:?}");
        if !result.contains("create") {
            assert_eq!(run.stderr.lines().count(), warnings.len(), "{arguments}: {run:?}");
        }
        assert!(warnings.iter().all(|warning| run.stderr.contains(warning)), "{arguments}: {run:?}");
    }
    let conflict = cli.run(&["create", "orders", "audit", "--shards", "3", "--if-not-exists"]).await;
    assert!(conflict.code == 4 && conflict.stderr.contains("SHARD_COUNT_MISMATCH"), "{conflict:?}");
}
