//! `rsc dlq`.

use rsc_protocol::hash::shard_of;
use rsc_testkit::{Cli, Daemon, RedisCluster, Stream, wait_until};
use serde_json::json;

use super::Fixture;

const DLQ: &str = "orders:billing:dlq";

/// Adds `ARGV[1]` dead letters of 1 KB from the shard `ARGV[2]`.
const ADD_LETTERS: &str = "for i = 1, ARGV[1] do
    redis.call('XADD', KEYS[1], '*', 'rsc-stream', ARGV[2], 'data', string.rep('x', 1000))
    end";

impl Fixture {
    /// Returns the fields of each message, with binary values escaped.
    fn messages(&self, key: &str) -> Vec<String> {
        let messages: Vec<(String, Vec<Vec<u8>>)> = self.redis.query(&["XRANGE", key, "-", "+"]);
        messages.iter().map(|(_, fields)| fields.join(&b' ').escape_ascii().to_string()).collect()
    }
}

#[tokio::test]
async fn redrives_original_fields_to_the_current_shard() {
    let fixture = Fixture::new().await;
    let key = ["a", "b", "c", "d"].into_iter().find(|key| shard_of(key.as_bytes(), 2) == Some(1)).unwrap();
    let script = "redis.call('XADD', KEYS[1], '1-1', 'rsc-stream', 'orders:0', 'rsc-id', '1-0', \
        'rsc-deliveries', 5, 'rsc-group', 'billing', 'rsc-error', 'failed', 'rsc-key', ARGV[1], \
        'rsc-original', 'orders:0 0-1', 'rsc-only-group', 'billing', 'rsc-epoch', 7, 'rsc-id', '\\255\\0')";
    fixture.redis.exec(&["EVAL", script, "1", DLQ, key]);
    fixture.exec("XADD orders:billing:dlq 1-2 rsc-stream orders:1 rsc-id 1-0 rsc-deliveries 5 n old");
    fixture.exec("XADD orders:billing:dlq 1-3 rsc-stream orders:8 rsc-id 1-0 rsc-deliveries 5 n removed");
    fixture
        .expect("dlq list orders billing --limit 1 --details", 0, &["rsc-id=\"\\xff\\x00\"", "--after 1-1"])
        .await;
    fixture
        .expect("dlq redrive orders billing --all --reason r --dry-run", 0, &["3 dead letters would"])
        .await;
    fixture.expect("dlq redrive orders billing 1-1 1-9 --reason r", 3, &["no dead letter 1-9"]).await;
    assert_eq!(fixture.length(DLQ), 3);

    fixture.expect("dlq redrive orders billing 1-3 1-1 --reason r", 0, &["2 dead letters redriven"]).await;
    let routing = fixture.daemon.api().get("/coord/v1/streams/orders/producer-routing").await.success();
    let added = format!("rsc-only-group billing rsc-epoch {}", routing["layout"]["epoch"]);
    assert_eq!(fixture.messages("orders:0"), [format!("n removed rsc-original orders:8 1-0 {added}")]);
    fixture.expect("dlq redrive orders billing --all --reason r", 0, &["1 dead letter redriven"]).await;
    let first = format!("rsc-key {key} rsc-id \\xff\\x00 rsc-original orders:0 1-0 {added}");
    assert_eq!(fixture.messages("orders:1"), [first, format!("n old rsc-original orders:1 1-0 {added}")]);
    assert_eq!(fixture.length(DLQ), 0);
}

#[tokio::test]
async fn key_from_a_field_follows_its_producer_after_a_resize() {
    let fixture = Fixture::new().await;
    fixture.stream.scale(4).await;
    fixture.stream.wait_until_fenced().await;
    let mut keys =
        (0..).map(|number| format!("k{number}")).filter(|key| shard_of(key.as_bytes(), 4) == Some(3));
    let [routed, moved, silent] = [(); 3].map(|()| keys.next().unwrap());
    let expect_redrive = async |key: &str, shard: &str| {
        fixture
            .exec(&format!("XADD {DLQ} * rsc-stream orders:0 rsc-id 1-0 rsc-field-key {key} customer {key}"));
        let before = fixture.length(shard);
        fixture.expect("dlq redrive orders billing --all", 0, &["1 dead letter redriven"]).await;
        assert_eq!(fixture.length(shard), before + 1, "{key} in {shard}");
    };
    expect_redrive(&routed, "orders:3").await;
    // This producer chooses its shards itself.
    fixture.exec(&format!("XADD orders:2 * customer {moved}"));
    expect_redrive(&moved, "orders:2").await;
    expect_redrive(&silent, "orders:0").await;
}

#[tokio::test]
async fn redrives_by_the_last_of_several_keys() {
    let fixture = Fixture::new().await;
    let key_of =
        |shard| ["a", "b", "c", "d"].into_iter().find(|key| shard_of(key.as_bytes(), 2) == Some(shard));
    fixture.exec(&format!("XADD {DLQ} * rsc-key {} rsc-key {}", key_of(0).unwrap(), key_of(1).unwrap()));
    fixture.expect("dlq redrive orders billing --all --reason r", 0, &["1 dead letter redriven"]).await;
    assert_eq!([fixture.length("orders:0"), fixture.length("orders:1")], [0, 1]);
}

#[tokio::test]
async fn counts_lists_and_changes_a_selection() {
    let fixture = Fixture::new().await;
    // The last ones are in another page of the scan.
    let script = "for i = 1, 603 do
        local text = i <= 600 and 'timeout:' .. i .. 'ms' .. string.rep('!', 400) or 'refused'
        redis.call('XADD', KEYS[1], '1-' .. i, 'rsc-error', text, 'rsc-key', 'k' .. i % 300, 'n', 'payload')
        end";
    fixture.redis.exec(&["EVAL", script, "1", DLQ]);
    let list = fixture.rsc("dlq list orders billing --limit 2").await.stdout;
    let lines: Vec<&str> = list.lines().collect();
    assert_eq!(lines[0], "603 dead letters in orders:billing:dlq");
    assert!(lines[2].starts_with("600    timeout:<n>!") && lines[3] == "3      refused", "{list}");
    assert!(lines[6].starts_with("1-1  k1 ") && !list.contains("payload"), "{list}");
    fixture.expect("dlq list orders billing 1-602", 0, &["rsc-key=k2 n=payload"]).await;
    fixture.expect("dlq list orders billing 1-999", 3, &["no dead letter 1-999"]).await;
    fixture
        .expect("dlq list orders billing --key k1 --limit 2", 0, &["3 dead letters", "--after 1-301"])
        .await;
    fixture.expect("dlq list orders billing --key k1 --after 1-301", 0, &["1-601"]).await;

    fixture.expect("dlq purge orders billing --all --key k1 --reason r", 2, &["--key"]).await;
    fixture.expect("dlq purge orders billing --error= --reason r", 2, &["--error"]).await;
    fixture
        .expect("dlq redrive orders billing --key k1 --error refused --reason r", 0, &["1 dead letter "])
        .await;
    fixture.exec(&format!("XADD {DLQ} 2-1 rsc-error refused-twice"));
    let exact = "dlq purge orders billing --exact-error refused --reason r --dry-run";
    fixture.expect(exact, 0, &[": 2 dead letters would be purged"]).await;
    fixture.expect("dlq list orders billing --exact-error refused", 0, &["2 dead letters in"]).await;
    fixture
        .expect("dlq purge orders billing --exact-error refused-twice --reason r", 0, &["1 dead letter "])
        .await;
    let purge = "dlq purge orders billing --error timeout:<n> --reason r";
    fixture.expect(&format!("{purge} --dry-run"), 0, &["600 with error: timeout:<n>"]).await;
    fixture.expect(purge, 0, &["600 dead letters purged"]).await;
    assert_eq!(
        fixture.messages(DLQ),
        [2, 3].map(|key| format!("rsc-error refused rsc-key k{key} n payload"))
    );
}

#[tokio::test]
async fn confirmed_purge_keeps_what_has_arrived_since_its_dry_run() {
    let fixture = Fixture::new().await;
    let add = |number| fixture.redis.exec(&["XADD", DLQ, "*", "rsc-error", "refused", "n", number]);
    let api = fixture.daemon.api();
    let path = "/coord/v1/streams/orders/groups/billing/dead-letters/purge";
    let mut request = json!({"all": true, "requestedBy": "test", "reason": "r", "dryRun": true});
    add("1");
    let plan = api.post(path, &request).await.success();
    add("2");

    request["dryRun"] = json!(false);
    request["lastId"] = plan["confirmWith"]["lastId"].clone();
    assert_eq!(api.post(path, &request).await.success()["count"], 1);
    assert_eq!(fixture.messages(DLQ), ["rsc-error refused n 2"]);
}

#[tokio::test]
async fn warns_that_redriven_messages_follow_newer_ones() {
    let fixture = Fixture::new().await;
    fixture.exec(&format!("XADD {DLQ} * rsc-stream orders:0 rsc-id 1-1 rsc-key k"));
    let purge = fixture.rsc("dlq purge orders billing --all --reason r --dry-run").await;
    assert_eq!(purge.stderr, "");

    let redrive = "dlq redrive orders billing --all --reason r";
    let warning = "redriven messages follow any newer messages of their keys";
    fixture.expect(&format!("{redrive} --dry-run"), 0, &[warning]).await;
    fixture.expect(redrive, 0, &["1 dead letter redriven", warning]).await;
    assert_eq!(fixture.rsc(redrive).await.stderr, "", "nothing is left to redrive");
}

#[tokio::test]
async fn redrives_a_message_once_however_often_it_was_stored() {
    let fixture = Fixture::new().await;
    // The copies of the first messages are in another page.
    let script = "for copy = 1, 2 do for id = 1, 300 do
        redis.call('XADD', KEYS[1], '*', 'rsc-stream', 'orders:0', 'rsc-id', id .. '-0', 'rsc-error', copy, 'n', 1)
        end end";
    fixture.redis.exec(&["EVAL", script, "1", DLQ]);
    fixture.exec("XADD orders:billing:dlq * rsc-stream orders:0 rsc-id 1-0 n other");
    fixture.exec("XADD orders:billing:dlq * rsc-stream orders:1 rsc-id 1-0 n 1");
    fixture.expect("dlq redrive orders billing --all --reason r", 0, &["602 dead letters redriven"]).await;
    assert_eq!([fixture.length("orders:0"), fixture.length("orders:1"), fixture.length(DLQ)], [301, 1, 0]);
}

#[tokio::test]
async fn redrives_once_if_a_message_and_its_copy_are_both_dead_letters() {
    let fixture = Fixture::new().await;
    let add = |id, extra: &[&str]| {
        let header = ["XADD", DLQ, "*", "rsc-stream", "orders:0", "rsc-id", id, "rsc-key", "k"];
        fixture.redis.exec(&[&header, extra, &["n", "1"]].concat());
    };
    add("2-0", &["rsc-original", "orders:0 1-0"]);
    add("1-0", &[]);
    fixture.expect("dlq redrive orders billing --all --reason r", 0, &["2 dead letters"]).await;
    assert_eq!(fixture.messages("orders:0").len() + fixture.messages("orders:1").len(), 1);
}

#[tokio::test]
async fn keeps_dead_letters_that_were_not_appended() {
    let fixture = Fixture::new().await;
    fixture.exec("XADD orders:billing:dlq * rsc-stream orders:1 n 1");
    fixture.exec("XADD orders:billing:dlq * rsc-stream orders:0 n 2");
    fixture.exec("DEL orders:1");
    fixture.expect("dlq redrive orders billing --all --reason r", 3, &["orders:1 does not exist"]).await;
    fixture.exec("CONFIG SET maxmemory 1");
    fixture.expect("dlq redrive orders billing --all --reason r", 3, &["orders:1 does not exist"]).await;
    assert_eq!(fixture.messages(DLQ), ["rsc-stream orders:1 n 1"]);
    assert!(!fixture.redis.exists("redis-stream:coord:streams"), "a failed redrive is not resumed");
    fixture.expect("dlq purge orders billing --all --reason r", 0, &["1 dead letter purged"]).await;
}

#[tokio::test]
async fn redrives_the_dead_letters_that_have_filled_redis() {
    let fixture = Fixture::new().await;
    fixture.redis.exec(&["EVAL", ADD_LETTERS, "1", DLQ, "20000", "orders:1"]);
    fixture.exec("CONFIG SET maxmemory 1");
    fixture.expect("dlq redrive orders billing --all --reason r", 0, &["20000 dead letters redriven"]).await;
    assert_eq!([fixture.length("orders:1"), fixture.length(DLQ)], [20_000, 0]);
}

#[tokio::test]
async fn selects_by_a_key_from_a_field_and_searches_without_the_mutex() {
    let fixture = Fixture::new().await;
    fixture.exec(&format!("XADD {DLQ} 0-1 rsc-stream orders:1 rsc-error e rsc-field-key acme customer acme"));
    fixture.fill(DLQ, 1_200);
    fixture.exec(&format!("XADD {DLQ} * rsc-stream orders:0 rsc-error e rsc-field-key acme n 2"));
    fixture.exec(&format!("XADD {DLQ} * rsc-stream orders:0 rsc-error e n 3 rsc-field-key acme"));
    fixture.expect("dlq list orders billing --key acme", 0, &["2 dead letters", "acme"]).await;
    fixture.expect("dlq redrive orders billing --key acme", 0, &["2 dead letters redriven"]).await;
    assert!(fixture.messages("orders:1")[0].starts_with("customer acme rsc-only-group"));
    assert!(fixture.messages("orders:0")[0].starts_with("n 2 rsc-only-group"));

    fixture.exec("SET redis-stream:coord:{orders}:stream-mutex other");
    fixture.expect("dlq redrive orders billing --key acme", 0, &["0 dead letters"]).await;
}

#[tokio::test]
async fn keeps_dead_letters_that_the_publish_script_cannot_append() {
    let fixture = Fixture::new().await;
    fixture.exec(&format!("XADD orders:billing:dlq 1-1 rsc-stream orders:0{}", " n 1".repeat(4_000)));
    fixture.exec("XADD orders:billing:dlq 1-2 rsc-stream orders:0 n 2");
    fixture.expect("dlq redrive orders billing --all --reason r", 2, &["1-1 has too many fields"]).await;
    assert_eq!((fixture.length("orders:0"), fixture.length(DLQ)), (1, 1));

    // No repair can follow a fence that is this far ahead.
    fixture.exec("HSET orders:fence:{orders:1} epoch 99000000000000");
    fixture.exec("XADD orders:billing:dlq 1-3 rsc-stream orders:1 n 3");
    fixture.expect("dlq redrive orders billing 1-3 --reason r", 4, &["has a newer layout"]).await;
    assert_eq!((fixture.length("orders:1"), fixture.length(DLQ)), (0, 2));
}

#[tokio::test]
async fn ignores_dead_letters_that_arrive_during_a_redrive() {
    let fixture = Fixture::new().await;
    fixture.fill(DLQ, 1_200);
    // The mutex holds the redrive back after it has started.
    let mutex = "redis-stream:coord:{orders}:stream-mutex";
    fixture.redis.exec(&["SET", mutex, "other"]);
    fixture.exec("CONFIG SET slowlog-log-slower-than 0");
    fixture.exec("SLOWLOG RESET");
    let (redrive, ()) = tokio::join!(fixture.rsc("dlq redrive orders billing --all --reason r"), async {
        let commands = || format!("{:?}", fixture.redis.query::<redis::Value>(&["SLOWLOG", "GET", "128"]));
        wait_until("the redrive has read the last ID", async || commands().contains(DLQ)).await;
        fixture.exec("XADD orders:billing:dlq * n again");
        fixture.redis.exec(&["DEL", mutex]);
    });
    assert!(redrive.stdout.contains("1200 dead letters"), "{redrive:?}");
    assert_eq!((fixture.length("orders:0"), fixture.length(DLQ)), (1_200, 1));
}

#[tokio::test]
async fn touches_only_its_own_entries() {
    let fixture = Fixture::new().await;
    for fields in [
        "rsc-stream orders:x:0",
        "rsc-stream orders:0 rsc-group mail",
        "rsc-stream orders:0 rsc-group billing n own",
    ] {
        fixture.exec(&format!("XADD {DLQ} * {fields}"));
    }
    fixture.expect("dlq list orders billing --limit 1 --details", 0, &["1 dead letter in", "n=own"]).await;
    fixture.expect("dlq purge orders billing --all --reason r", 0, &["1 dead letter purged"]).await;
    assert_eq!(fixture.length(DLQ), 2);
}

mod long {
    use super::*;

    #[tokio::test]
    async fn redrive_to_another_full_node_waits_for_retention_and_stops_without_it() {
        let cluster = RedisCluster::start();
        let daemon = Daemon::builder(&["--redis-mode", "cluster", "--redis-url", &cluster.urls()[0]]);
        let daemon = daemon.long_lease().start();
        Stream::create(&daemon.api(), "orders", 9, &["billing"]).await;
        let mut shards = (0..9).map(|shard| format!("orders:{shard}"));
        let shard = shards.find(|key| cluster.master_of(key) != cluster.master_of(DLQ)).unwrap();
        cluster.node(cluster.master_of(DLQ)).exec(&["EVAL", ADD_LETTERS, "1", DLQ, "10000", &shard]);
        let node = cluster.node(cluster.master_of(&shard));
        node.exec(&["CONFIG", "SET", "maxmemory", "1"]);
        let length = |key: &str| cluster.command_for::<u64>(key, &["XLEN", key]);
        let cli = Cli::for_daemon(&daemon);
        let redrive = || cli.run(&["dlq", "redrive", "orders", "billing", "--all"]);

        // Further redrives get no headroom of their own.
        let (first, second) = tokio::join!(redrive(), redrive());
        for stopped in [first, second] {
            assert!(stopped.stderr.contains("Redis is full: the redrive stopped"), "{stopped:?}");
        }
        assert!((1..5_000).contains(&length(&shard)), "{}", length(&shard));
        assert_eq!(length(&shard) + length(DLQ), 10_000);

        let process = wait_until("the rest is redriven", async || {
            assert!(length(&shard) < 5_000);
            node.exec(&["XGROUP", "SETID", &shard, "billing", "$"]);
            length(DLQ) == 0
        });
        let (finished, ()) = tokio::join!(redrive(), process);
        assert_eq!(finished.code, 0, "{finished:?}");
    }
}
