//! `rsc streams` and `rsc delete-stream`.

use rsc_testkit::{Member, Stream, wait_until};
use serde_json::json;

use super::Fixture;

#[tokio::test]
async fn lists_streams_in_pages() {
    let fixture = Fixture::new().await;
    let api = fixture.daemon.api();
    Stream::create(&api, "a:b", 3, &["c"]).await;
    Stream::create(&api, "a", 1, &["x:y"]).await;
    fixture.expect("retention orders --window 1s --reason r", 0, &[]).await;
    let first = api.get("/coord/v1/monitoring/streams?limit=2").await.success();
    assert_eq!((&first["streams"][0]["consumerGroups"], &first["next"]), (&json!(["x:y"]), &json!("a:b")));
    let orders = json!({"streamPrefix": "orders", "shardCount": 2, "consumerGroups": ["billing", "mail"],
        "retentionWindowMs": 1000, "deleting": false});
    let second = api.get("/coord/v1/monitoring/streams?limit=1&after=a:b").await.success();
    assert_eq!((second["streams"].as_array().unwrap().len(), &second["next"]), (1, &json!(null)));
    // The size and the rate depend on the time of the first sample.
    for (field, expected) in orders.as_object().unwrap() {
        assert_eq!(&second["streams"][0][field], expected, "{field}");
    }
    fixture.expect("streams", 0, &["a:b", "billing, mail", "1s"]).await;
}

#[tokio::test]
async fn deletes_data_only_on_request() {
    let fixture = Fixture::new().await;
    let api = fixture.daemon.api();
    fixture.fill("orders:0", 150);
    fixture.fill("orders:mail:dlq", 1);
    fixture.fill("orders:7", 1);
    fixture.exec("XREADGROUP GROUP billing c COUNT 60 STREAMS orders:0 >");
    Member::new(&api, &fixture.stream.groups[1], "m").heartbeat().await;
    let counts = [
        "including 150 messages in 2 shards and 1 dead letter",
        "\"billing\": 90 undelivered, 60 pending",
        "\"mail\": 150 undelivered, 0 pending",
        "GROUP_HAS_ACTIVE_MEMBERS",
    ];
    fixture.expect("delete-stream orders --reason r --delete-data --dry-run", 4, &counts).await;
    fixture
        .expect("delete-stream orders --reason r --delete-data", 4, &["force the deletion with --force"])
        .await;
    fixture.expect("streams", 0, &["billing, mail"]).await;

    fixture.expect("delete-stream orders --reason r --force", 0, &["keeping 150 messages"]).await;
    fixture.expect("delete-stream orders --reason r", 3, &["STREAM_NOT_FOUND"]).await;
    assert_eq!((fixture.length("orders:0"), fixture.length("orders:mail:dlq")), (150, 1));

    // Only a stream without unhandled messages can get another count.
    fixture.exec("XGROUP DELCONSUMER orders:0 billing c");
    fixture.exec("XGROUP SETID orders:0 billing $");
    fixture.exec("XGROUP SETID orders:0 mail $");
    // Shard 1 is no longer in the metadata, but still has the group.
    Stream::create(&api, "orders", 1, &["billing", "mail"]).await;
    fixture.exec("HSET redis-stream:coord:{orders:mail}:metadata aggregate x writeId x");
    fixture.exec("CONFIG SET maxmemory 1");
    fixture.expect("delete-stream orders --reason r --delete-data", 5, &["GROUP_METADATA_CORRUPT"]).await;
    fixture.expect("delete-stream orders --reason r --delete-data --force", 0, &[]).await;
    assert_eq!(fixture.redis.query::<Vec<String>>(&["KEYS", "orders*"]), ["orders:7"]);
    fixture.expect("streams", 0, &["no streams"]).await;
}

#[tokio::test]
async fn deletes_the_data_of_groups_that_were_deleted_earlier() {
    let fixture = Fixture::new().await;
    let api = fixture.daemon.api();
    // An unmanaged reader has the same dead-letter key as a group of another stream.
    fixture.exec("XGROUP CREATE orders:0 eu:g 0");
    api.create_group(&rsc_protocol::GroupKey::new("orders:eu", "g").unwrap(), 1).await;
    let kept = ["orders:7", "orders:eu:0", "orders:eu:g:dlq"];
    kept.iter().for_each(|key| fixture.fill(key, 1));
    for before in [
        &["delete orders mail"][..],
        &["delete orders mail", "delete orders billing"],
        &["retention orders --window 1h", "delete orders mail", "delete orders billing"],
    ] {
        if !fixture.redis.exists("orders:0") {
            Stream::create(&api, "orders", 2, &["billing", "mail"]).await;
        }
        fixture.fill("orders:1", 10);
        fixture.fill("orders:mail:dlq", 1);
        fixture.exec("HSET orders:{orders:1}:mail:mailbox report {}");
        for command in before {
            fixture.expect(&format!("{command} --reason r"), 0, &[]).await;
        }
        let counts = ["including 10 messages in 2 shards and 1 dead letter"];
        fixture.expect("delete-stream orders --reason r --delete-data", 0, &counts).await;
        let mut keys: Vec<String> = fixture.redis.query(&["KEYS", "orders*"]);
        keys.retain(|key| *key != rsc_protocol::keys::fence_key("orders:eu", 0));
        keys.sort();
        assert_eq!(keys, kept, "{before:?}");
    }
    fixture.expect("delete-stream orders --reason r --delete-data", 3, &["STREAM_NOT_FOUND"]).await;
}

#[tokio::test]
async fn another_coordinator_finishes_a_deletion_but_spares_a_new_stream() {
    const SETTINGS: &str = "redis-stream:coord:streams";
    let mut fixture = Fixture::new().await;
    // A foreign key blocks the deletion of the second group.
    fixture.exec("SET redis-stream:coord:{orders:mail}:tombstone foreign");
    fixture.expect("delete-stream orders --reason r --delete-data", 5, &["may have started"]).await;
    fixture.expect("create orders new", 4, &["STREAM_DELETION_IN_PROGRESS"]).await;
    fixture.expect("retention orders --off --reason r", 4, &["STREAM_DELETION_IN_PROGRESS"]).await;
    fixture.expect("streams", 0, &["orders (deleting)"]).await;
    let deletion: String = fixture.redis.query(&["HGET", SETTINGS, "orders"]);
    fixture.restart();
    fixture.exec("DEL redis-stream:coord:{orders:mail}:tombstone");
    wait_until("the deletion ends", async || !fixture.redis.exists(SETTINGS)).await;
    assert!(!fixture.redis.exists("orders:0"));

    Stream::create(&fixture.daemon.api(), "orders", 2, &["mail"]).await;
    fixture.redis.exec(&["HSET", SETTINGS, "orders", &deletion]);
    wait_until("the stale deletion is dropped", async || !fixture.redis.exists(SETTINGS)).await;
    assert!(fixture.redis.exists("orders:0"));
    fixture.expect("describe orders mail", 0, &[]).await;

    fixture.exec("HSET redis-stream:coord:{orders:mail}:metadata aggregate x");
    fixture.redis.exec(&["HSET", SETTINGS, "orders", &deletion]);
    wait_until("the stale deletion is dropped", async || !fixture.redis.exists(SETTINGS)).await;
    assert!(fixture.redis.exists("orders:0"), "an unreadable group may be a new one");
}
