//! Keys and entries that this deployment does not manage are neither read nor deleted.

use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{Daemon, Stream, monitoring_path, wait_until};
use serde_json::json;

use super::Fixture;

const DELETE: &str = "delete-stream orders --reason r --delete-data";

#[tokio::test]
async fn a_stream_that_was_never_managed_is_not_found() {
    let fixture = Fixture::new().await;
    fixture.fill("user:0", 1);
    fixture.fill("user:77", 1);
    let other = Daemon::redis(&fixture.redis).set("store", "key-prefix", "other").start();
    Stream::create(&other.api(), "theirs", 1, &["billing"]).await;
    let before = fixture.keys("[ut]*");
    for stream in ["user", "theirs"] {
        for flags in ["", " --force", " --dry-run"] {
            let command = format!("delete-stream {stream} --reason r --delete-data{flags}");
            fixture.expect(&command, 3, &["STREAM_NOT_FOUND"]).await;
        }
    }
    assert_eq!(fixture.keys("[ut]*"), before);
}

#[tokio::test]
async fn keys_beyond_the_shards_are_left_alone() {
    let fixture = Fixture::new().await;
    let api = fixture.daemon.api();
    // The first follows the last shard, and the second has a group with a familiar name.
    fixture.exec("XADD orders:2 1-1 secret 1");
    fixture.exec("XADD orders:77 1-1 secret 1");
    fixture.exec("XGROUP CREATE orders:77 billing $");
    let root = monitoring_path(fixture.stream.group());
    for shard in [2, 77] {
        api.get(&format!("{root}/shards/{shard}/messages")).await.expect_error(ErrorCode::NotFound);
    }
    let offsets = api.get(&format!("{root}/offsets")).await.success();
    assert_eq!(offsets["shards"].as_array().unwrap().len(), 2, "{offsets}");
    assert_eq!(fixture.rsc("tail orders").await.expect_success().stdout, "");

    fixture.expect("delete orders billing --reason r", 0, &[]).await;
    fixture.expect("delete orders mail --reason r", 0, &[]).await;
    fixture.exec("XGROUP DESTROY orders:1 billing");
    fixture.exec("XGROUP DESTROY orders:1 mail");
    fixture.expect(DELETE, 0, &["0 messages in 2 shards"]).await;
    assert_eq!(fixture.keys("orders*"), ["orders:2", "orders:77"]);
    assert_eq!(fixture.keys("*manifest"), [""; 0]);
}

#[tokio::test]
async fn a_key_that_replaced_a_shard_is_left_alone() {
    let fixture = Fixture::new().await;
    fixture.stream.scale_with(1, &json!({"retire": "DELETE"})).await;
    fixture.stream.settle_at(1).await;
    fixture.exec("XADD orders:1 1-1 secret 1");
    fixture.exec("XGROUP CREATE orders:1 theirs $");
    assert_eq!(fixture.rsc("tail orders").await.expect_success().stdout, "");
    fixture.expect("create orders new", 0, &[]).await;
    assert_eq!(fixture.redis.query::<Vec<redis::Value>>(&["XINFO", "GROUPS", "orders:1"]).len(), 1);
    fixture.fill_acknowledged("orders:0", "1-1");
    fixture.exec("XGROUP SETID orders:0 new $");
    fixture.expect("retention orders --window 0s --reason r", 0, &["; 1 message can"]).await;
    wait_until("the shard is trimmed", async || fixture.length("orders:0") == 0).await;

    fixture.expect("delete-stream orders --reason r", 0, &[]).await;
    fixture.exec("DEL orders:0");
    fixture.exec("XADD orders:0 * secret 1");
    fixture.expect(DELETE, 3, &["STREAM_NOT_FOUND"]).await;
    assert_eq!((fixture.length("orders:0"), fixture.length("orders:1")), (1, 1));
}

#[tokio::test]
async fn a_key_that_replaced_a_kept_shard_is_not_replayed_or_adopted_silently() {
    let fixture = Fixture::new().await;
    fixture.stream.scale(1).await;
    fixture.stream.settle_at(1).await;
    assert_eq!(fixture.stream.plan(2).await.warnings, [""; 0]);
    // The shard's fence remains.
    fixture.exec("DEL orders:1");
    fixture.exec("XADD orders:1 * secret 1");
    fixture.expect("create orders new", 0, &[]).await;
    assert!(fixture.redis.query::<Vec<redis::Value>>(&["XINFO", "GROUPS", "orders:1"]).is_empty());
    let planned = fixture.stream.plan(2).await.warnings;
    assert!(planned[0].contains("adopts existing Redis streams as shard 1"), "{planned:?}");
    assert_eq!(fixture.stream.scale_with(2, &json!({})).await.warnings, planned);
}

#[tokio::test]
async fn shards_that_another_deployment_took_over_need_force() {
    let fixture = Fixture::new().await;
    fixture.expect("delete-stream orders --reason r", 0, &[]).await;
    let other = Daemon::redis(&fixture.redis).set("store", "key-prefix", "other").start();
    other.api().create_group(&GroupKey::new("orders", "theirs").unwrap(), 3).await;
    fixture.fill("orders:theirs:dlq", 1);
    fixture.expect(DELETE, 4, &["\"theirs\"", "--force"]).await;
    assert!(fixture.redis.exists("orders:0"));
    fixture.expect(&format!("{DELETE} --force"), 0, &["in 2 shards and 0 dead letters"]).await;
    assert!(fixture.redis.exists("orders:2") && fixture.redis.exists("orders:theirs:dlq"));
}

#[tokio::test]
async fn foreign_entries_of_a_dead_letter_key_survive_a_deletion() {
    let fixture = Fixture::new().await;
    fixture.fill("orders:mail:dlq", 600);
    fixture.exec("XADD orders:mail:dlq * rsc-stream orders:1:0 rsc-group mail n theirs");
    fixture.exec("CONFIG SET maxmemory 1");
    fixture.expect(DELETE, 0, &["600 dead letters"]).await;
    assert_eq!(fixture.length("orders:mail:dlq"), 1);
}

#[tokio::test]
async fn shards_are_found_by_their_groups_if_no_metadata_is_readable() {
    let mut fixture = Fixture::new().await;
    fixture.fill("orders:2", 1);
    for group in ["billing", "mail"] {
        fixture.exec(&format!("HSET redis-stream:coord:{{orders:{group}}}:metadata aggregate x"));
    }
    fixture.restart();
    fixture.expect(&format!("{DELETE} --force"), 0, &["in 2 shards"]).await;
    assert_eq!(fixture.keys("orders*"), ["orders:2"]);
}
