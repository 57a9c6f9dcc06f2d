//! The current code finishes the work in a Redis snapshot that the previous release has written.
//!
//! `scripts/upgrade-snapshot` has published three batches of 100 messages to `orders`, and `key-0` failed:
//!
//! 1. `mail` handled the first batch, moved `key-0`'s messages to its dead letters, and was paused.
//! 2. `billing` handled the first batch, and left `key-0`'s messages pending.
//! 3. The second batch is unread, so a resize from 4 to 2 shards cannot finish. The third followed it.

use std::fs;
use std::ops::Range;

use rsc_protocol::resize::{MigrationState, Retire};
use rsc_protocol::streams::{DeadLetterList, RetentionResponse};
use rsc_protocol::{GroupKey, ShardSet};
use rsc_testkit::{ChildGuard, Cli, Daemon, RedisServer, Stream, rsc_path, wait_until};
use rustix::process::Signal;

use super::{SequencesByKey, parse_log, sequences_by_key};

const KEYS: u32 = 20;
const FAILING_KEY: &str = "key-0";
const FIRST_BATCH: Range<u32> = 0..100;
const LATER_BATCHES: Range<u32> = 100..300;

/// Returns the messages that both groups have yet to handle, after `key-0`'s messages of the first batch.
fn unfinished_messages() -> SequencesByKey {
    let mut messages = SequencesByKey::new();
    for sequence in FIRST_BATCH.filter(|sequence| sequence.is_multiple_of(KEYS)).chain(LATER_BATCHES) {
        messages.entry(format!("key-{}", sequence % KEYS)).or_default().push(sequence);
    }
    messages
}

/// Runs a consumer until it has handled `count` messages, and returns its log.
async fn consume(cli: &Cli, group: &str, count: usize) -> Vec<u8> {
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut command = cli.command(&[&rsc_path()], &["consume", "orders", group, "--log"]);
    let mut consumer = ChildGuard::new(command.arg(log.path()).spawn().unwrap());
    let read_log = || fs::read(log.path()).unwrap();
    wait_until(&format!("{group} has handled {count} messages"), async || {
        parse_log(&read_log()).iter().filter(|line| line.event == "handled").count() >= count
    })
    .await;
    consumer.signal(Signal::TERM);
    assert!(consumer.wait().await.status.success());
    read_log()
}

/// Checks that the coordinator shows what the previous release has stored.
async fn check_stored_state(stream: &Stream) {
    let api = &stream.api;
    for group in &stream.groups {
        let migrations = stream.migrations_of(group).await.migrations;
        let [resize] = &migrations[..] else { panic!("{migrations:?}") };
        assert_eq!((resize.from_shard_count, resize.to_shard_count), (4, 2));
        assert_eq!((resize.state, resize.retire), (MigrationState::Draining, Retire::Delete));
        assert_eq!(api.group(group).await.controls.member_lease_ttl_ms, Some(45_000));
    }

    let pauses = api.group(&stream.groups[1]).await.controls.pauses;
    let [pause] = &pauses[..] else { panic!("mail is not paused: {pauses:?}") };
    assert_eq!((&pause.shards, &pause.resumed), (&None, &ShardSet::new()));
    assert_eq!(pause.reason.as_deref(), Some("upgrade test"));

    let retention: RetentionResponse = api.get("/coord/v1/streams/orders/retention").await.parse();
    assert_eq!((retention.window_ms, retention.is_default), (Some(24 * 60 * 60 * 1_000), false));
    let retention: RetentionResponse = api.get("/coord/v1/streams/clicks/retention").await.parse();
    assert!(retention.is_default, "the unused stream has default retention: {retention:?}");

    let path = "/coord/v1/monitoring/streams/orders/groups/mail/dead-letters";
    let dead_letters: DeadLetterList = api.get(path).await.parse();
    let attempts: Vec<_> = dead_letters.messages.iter().map(|letter| letter.attempts).collect();
    assert_eq!(attempts, [Some(1); 5]);
}

#[tokio::test]
async fn finishes_the_work_of_the_previous_release_in_order() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("dump.rdb"), include_bytes!("snapshot.rdb")).unwrap();
    let redis = RedisServer::start_with(&["--dir", directory.path().to_str().unwrap()]);
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    let cli = Cli::for_daemon(&daemon).env("RSC_REDIS_URL", &redis.url());
    let groups = ["billing", "mail"].map(|name| GroupKey::new("orders", name).unwrap());
    let stream = Stream { api: daemon.api(), prefix: "orders".to_owned(), groups: groups.to_vec() };
    check_stored_state(&stream).await;

    let mut expected = unfinished_messages();
    let count = expected.values().map(Vec::len).sum();
    let log = consume(&cli, "billing", count).await;
    assert_eq!(sequences_by_key(&log, "handled"), expected);
    let first_retry = parse_log(&log).into_iter().find(|line| line.sequence == Some(0)).unwrap();
    assert!(first_retry.deliveries > Some(3), "the earlier attempts count");

    // Redriven messages follow the others of their key.
    cli.run(&["resume", "orders", "mail", "--yes"]).await.expect_success();
    cli.run(&["dlq", "redrive", "orders", "mail", "--all", "--yes"]).await.expect_success();
    expected.get_mut(FAILING_KEY).unwrap().rotate_left(5);
    assert_eq!(sequences_by_key(&consume(&cli, "mail", count).await, "handled"), expected);

    stream.settle_at(2).await;
}
