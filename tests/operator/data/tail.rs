//! `rsc tail`.

use std::process::Stdio;

use rsc_protocol::resize::MigrationState;
use rsc_testkit::{Cli, DEADLINE};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::Fixture;

fn id(line: &str) -> String {
    serde_json::from_str::<Value>(line).unwrap()["id"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn merges_and_filters_shards() {
    let fixture = Fixture::new().await;
    fixture.exec("XADD orders:0 0-1 rsc-key k");
    fixture.fill("orders:0", 2_500);
    for message in ["orders:1 2-0 rsc-key k", "orders:0 3-0 rsc-key other", "orders:1 4-0 rsc-key k"] {
        fixture.exec(&format!("XADD {message}"));
    }
    let ids = async |flags: &str| -> Vec<String> {
        fixture
            .rsc(&format!("tail orders --output json {flags}"))
            .await
            .expect_success()
            .stdout
            .lines()
            .map(id)
            .collect()
    };
    assert_eq!(ids("-n 4").await, ["1-2500", "2-0", "3-0", "4-0"]);
    assert_eq!(ids("--since 3-0").await, ["3-0", "4-0"]);
    assert_eq!(ids("--since 1970-01-01T00:00:00.004Z").await, ["4-0"]);
    assert_eq!(ids("--since 1h").await, [""; 0]);
    assert_eq!(ids("--since earliest").await.len(), 2_504);
    assert_eq!(ids("--key k").await, ["0-1", "2-0", "4-0"]);
    assert_eq!(ids("--key k -n 1").await, ["4-0"]);
    fixture.expect("tail orders -n 1", 0, &["1970-01-01T00:00:00.004Z  orders:1  4-0  rsc-key=k"]).await;
    fixture.expect("tail other", 3, &["STREAM_NOT_FOUND"]).await;
}

#[tokio::test]
async fn follows_through_resizes_and_group_deletion() {
    let fixture = Fixture::new().await;
    fixture.exec("XADD orders:1 0-1 n 0");
    let cli = Cli::for_daemon(&fixture.daemon);
    let command = cli.command(&[env!("CARGO_BIN_EXE_rsc")], &["tail", "orders", "-f", "--output", "json"]);
    let mut child =
        tokio::process::Command::from(command).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next =
        async || id(&tokio::time::timeout(DEADLINE, lines.next_line()).await.unwrap().unwrap().unwrap());
    assert_eq!(next().await, "0-1");

    let migration = fixture.stream.scale(3).await;
    fixture.fill("orders:2", 1_100);
    for sequence in 1..=1_100 {
        assert_eq!(next().await, format!("1-{sequence}"));
    }
    fixture.stream.wait_for(&migration, MigrationState::Deprecated).await;
    fixture.stream.scale(1).await;
    fixture.expect("delete orders billing --force --reason r", 0, &[]).await;
    fixture.exec("XADD orders:2 2-0 n late");
    assert_eq!(next().await, "2-0");
}
