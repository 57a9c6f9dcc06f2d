//! Large messages, large metadata, a full Redis and hostile text.

use rsc_protocol::ErrorCode;
use rsc_protocol::keys::Keys;
use rsc_testkit::{Member, Tool, monitoring_path};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Fixture;

const DLQ: &str = "orders:billing:dlq";
const LAST_ID: &str = "18446744073709551615-18446744073709551615";
const MIB: usize = 1 << 20;

impl Fixture {
    /// Appends `count` messages that have a field of `bytes` bytes, followed by a partition key.
    fn fill_large(&self, key: &str, count: usize, bytes: usize) {
        let script = "for i = 1, ARGV[1] do \
            redis.call('XADD', KEYS[1], '*', 'data', string.rep('x', ARGV[2]), 'rsc-key', 'k') end";
        self.redis.exec(&["EVAL", script, "1", key, &count.to_string(), &bytes.to_string()]);
    }

    fn monitoring(&self, rest: &str) -> String {
        format!("{}/{rest}", monitoring_path(&self.stream.groups[0]))
    }

    fn peak_memory(&self) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.daemon.pid())).unwrap();
        let line = status.lines().find(|line| line.starts_with("VmHWM:")).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap() << 10
    }
}

#[tokio::test]
async fn pages_stay_small_when_large_messages_follow_small_ones() {
    let fixture = Fixture::new().await;
    for (key, route) in [("orders:0", "shards/0/messages"), (DLQ, "dead-letters")] {
        fixture.fill(key, 50);
        fixture.fill_large(key, 20, MIB / 2);
        let page = fixture.daemon.api().get(&fixture.monitoring(&format!("{route}?limit=1000"))).await;
        assert!(page.body.len() <= 4 * MIB, "{route}: {}", page.body.len());
        assert!(page.success()["next"].is_string());
    }
    fixture.expect("dlq redrive orders billing --all --reason r", 0, &["70 dead letters redriven"]).await;
}

#[tokio::test]
async fn shortens_a_message_that_exceeds_a_page_but_redrives_all_of_it() {
    let fixture = Fixture::new().await;
    fixture.fill_large(DLQ, 1, 5 * MIB);
    let omitted = 5 * MIB - 65_536;
    let note = format!("rsc-key=k ({omitted} bytes omitted; XRANGE");
    assert!(fixture.rsc("dlq list orders billing --details").await.stdout.contains(&note));
    fixture.expect("dlq redrive orders billing --all --reason r", 0, &["1 dead letter redriven"]).await;
    assert_eq!(fixture.rsc("tail orders --key k --output json").await.json()["omittedBytes"], omitted);
}

#[tokio::test]
async fn does_not_copy_a_message_above_the_limit() {
    let fixture = Fixture::new().await;
    // Many small fields count as a large message, and are cheaper to read than 64 MiB.
    let fields = vec![""; 1_100_000];
    fixture.redis.exec(&[&["XADD", DLQ, "1-1"], &fields[..]].concat());
    fixture.expect("dlq redrive orders billing --all --reason r", 2, &["1-1 is too large"]).await;
}

#[tokio::test]
async fn tail_shows_the_epoch_only_in_json() {
    let fixture = Fixture::new().await;
    fixture.redis.exec(&["XADD", "orders:0", "*", "data", "1", "rsc-epoch", "1"]);
    let text = fixture.rsc("tail orders billing").await.expect_success().stdout;
    assert!(text.ends_with("  data=1\n"), "{text}");
    fixture.expect("tail orders/billing --output json", 0, &["rsc-epoch"]).await;
}

#[tokio::test]
async fn deletes_oversized_metadata_without_loading_it() {
    let mut fixture = Fixture::new().await;
    let [billing, mail] = [0, 1].map(|index| fixture.stream.groups[index].clone());
    let metadata = Keys::default().metadata(&billing);
    let script = "for i = 1, 70 do redis.call('HSET', KEYS[1], 'live:' .. i, string.rep('x', 1048576)) end";
    fixture.redis.exec(&["EVAL", script, "1", &metadata]);
    fixture.restart();
    let api = fixture.daemon.api();
    let join = Member::new(&api, &billing, "m").request();
    let message = api.try_heartbeat(&billing, &join).await.expect_error(ErrorCode::GroupMetadataCorrupt);
    assert!(message.contains("too large") && message.contains("force the deletion"), "{message}");
    assert_eq!(Member::new(&api, &mail, "m").heartbeat().await.assignment.assigned_shards.len(), 2);
    Tool::on(&fixture.redis).doctor().await.expect("metadata.unreadable", "error", "too large");

    fixture.expect("delete orders billing --force --reason r", 0, &[]).await;
    assert!(!fixture.redis.exists(&metadata));
    api.create_group(&billing, 2).await;
}

#[tokio::test]
async fn coordinates_while_a_full_redis_evicts_keys_with_a_ttl() {
    let fixture = Fixture::new().await;
    fixture.exec("CONFIG SET maxmemory-policy volatile-lru");
    fixture.exec("CONFIG SET maxmemory 1");
    let mut member = Member::new(&fixture.daemon.api(), &fixture.stream.groups[0], "m");
    assert_eq!(member.heartbeat().await.assignment.assigned_shards.len(), 2);
    fixture.expect("retention orders --window 1s --reason r", 0, &[]).await;
    fixture.expect("delete orders mail --reason r", 0, &[]).await;
    assert!(fixture.redis.exists(&Keys::default().tombstone(&fixture.stream.groups[1])));
}

#[tokio::test]
async fn outputs_survive_control_characters_and_the_highest_id() {
    const HOSTILE: &str = "a\u{1b}[2J\u{9b}b\u{202e}c\u{7}";
    let fixture = Fixture::new().await;
    for key in ["orders:0", DLQ] {
        fixture.redis.exec(&["XADD", key, LAST_ID, HOSTILE, HOSTILE]);
    }
    fixture.redis.exec(&["XGROUP", "CREATE", "orders:0", HOSTILE, "0"]);
    fixture.redis.exec(&["SADD", &Keys::default().groups(), HOSTILE]);
    let api = fixture.daemon.api();
    let mut member = Member::new(&api, &fixture.stream.groups[0], "m\u{202e}");
    let mut join = member.request();
    join.member_name = Some(HOSTILE.to_owned());
    member.send(&join).await;
    fixture.redis.exec(&["XREADGROUP", "GROUP", "billing", HOSTILE, "STREAMS", "orders:0", ">"]);

    let mut outputs = Vec::new();
    for command in [
        "tail orders",
        "dlq list orders billing",
        "describe orders billing",
        "lag orders billing",
        "events orders billing",
        "seek orders mail --to latest --reason r --dry-run",
        "retention orders",
    ] {
        for format in ["text", "json"] {
            outputs.push(fixture.rsc(&format!("{command} --output {format}")).await.expect_success().stdout);
        }
    }
    assert!(outputs[0].contains(LAST_ID), "{}", outputs[0]);
    for format in ["text", "json"] {
        outputs.push(Tool::on(&fixture.redis).run(&["doctor", "--output", format]).await.stdout);
    }
    outputs.push(fixture.daemon.log());
    for output in outputs {
        assert!(!output.contains(['\u{1b}', '\u{9b}', '\u{202e}', '\u{7}']), "{output:?}");
    }
    fixture.expect(&format!("dlq list orders billing --after {LAST_ID}"), 0, &["no dead letters"]).await;
    fixture.expect("dlq purge orders billing --all --reason r", 0, &["1 dead letter purged"]).await;
}

mod long {
    use super::*;

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
    async fn unread_pages_share_a_memory_limit() {
        let fixture = Fixture::new().await;
        // Binary data is cheap to encode, even in a debug build.
        let script =
            "for i = 1, 7 do redis.call('XADD', KEYS[1], '*', 'data', string.rep('\\255', 524288)) end";
        fixture.redis.exec(&["EVAL", script, "1", DLQ]);
        let before = fixture.peak_memory();
        let request =
            format!("GET {} HTTP/1.1\r\nhost: localhost\r\n\r\n", fixture.monitoring("dead-letters"));
        let mut connections = Vec::new();
        for _ in 0..80 {
            let mut connection = TcpStream::connect(fixture.daemon.address()).await.unwrap();
            connection.write_all(request.as_bytes()).await.unwrap();
            connections.push(connection);
        }
        // Wait until each connection has the start of its response, or was closed to free memory.
        futures_util::future::join_all(connections.iter_mut().map(|connection| connection.read_u8())).await;
        let growth = fixture.peak_memory() - before;
        assert!(growth < 280 * MIB, "{} MiB", growth / MIB);
    }

    #[tokio::test]
    async fn tail_keeps_order_when_shards_exceed_their_share_of_memory() {
        let fixture = Fixture::new().await;
        fixture.stream.scale(32).await;
        let script = "for round = 1, 2 do for shard = 0, 31 do \
            redis.call('XADD', 'orders:' .. shard, round .. '-' .. shard, 'data', \
                string.rep('x', shard % 20 == 0 and 600000 * round or 1)) end end";
        fixture.redis.exec(&["EVAL", script, "0"]);
        let expected: Vec<String> =
            (0..64).map(|index| format!("{}-{}", index / 32 + 1, index % 32)).collect();
        for (flags, skipped) in [("--since earliest", 0), ("-n 50", 14)] {
            let run = fixture.rsc(&format!("tail orders --output json {flags}")).await;
            let id = |line| serde_json::from_str::<Value>(line).unwrap()["id"].as_str().unwrap().to_owned();
            assert_eq!(Vec::from_iter(run.stdout.lines().map(id)), expected[skipped..], "{}", run.stderr);
        }
    }
}
