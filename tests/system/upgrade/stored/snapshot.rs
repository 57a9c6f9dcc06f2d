//! A release's snapshot opens with all its values, and the current code finishes the work in it.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::Path;

use rsc_protocol::streams::DeadLetterList;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_testkit::{Api, ChildGuard, Cli, RedisServer, Stream, rsc_path, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::metadata::{check_correction, check_groups, load_whole};
use super::{check_retention_and_history, load_snapshot, releases, run, start_coordinator};
use crate::upgrade::{SequencesByKey, parse_log, sequences_by_key};

const JOBS_FENCE: &str = "jobs:fence:{jobs:0}";

const KEYS: u32 = 20;
const FAILING_KEY: &str = "key-0";
const FIRST_BATCH: Range<u32> = 0..100;
const LATER_BATCHES: Range<u32> = 100..300;

/// Returns the messages that the groups of `orders` have yet to handle, after `key-0`'s messages of the first batch.
fn unfinished_messages() -> SequencesByKey {
    by_key(FIRST_BATCH.filter(|sequence| sequence.is_multiple_of(KEYS)).chain(LATER_BATCHES), KEYS)
}

/// Gives each message the key that `rsc produce --keys` gives it.
fn by_key(sequences: impl Iterator<Item = u32>, keys: u32) -> SequencesByKey {
    let mut messages = SequencesByKey::new();
    for sequence in sequences {
        messages.entry(format!("key-{}", sequence % keys)).or_default().push(sequence);
    }
    messages
}

/// Runs a consumer until it has handled `count` messages, and returns its log.
async fn consume(cli: &Cli, stream: &str, group: &str, count: usize) -> Vec<u8> {
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut command = cli.command(&[&rsc_path()], &["consume", stream, group, "--log"]);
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

/// Returns the sequence numbers of one key.
fn sequences(key: &str, sequences: &[u32]) -> (String, Vec<u32>) {
    (key.to_owned(), sequences.to_vec())
}

async fn dead_letters(api: &Api, stream: &str, group: &str) -> DeadLetterList {
    api.get(&format!("/coord/v1/monitoring/streams/{stream}/groups/{group}/dead-letters")).await.parse()
}

/// Checks the state that a backup does not restore, and that a running coordinator soon changes.
async fn check_transient_state(redis: &RedisServer) {
    let fleet = load_whole(redis, "fleet", "fleet").await;
    assert_eq!(redis.metadata_field(&fleet.key, "layoutVersion").await.as_deref(), Some("3"));
    let seek = fleet.controls.seek.as_ref().unwrap();
    assert_eq!(json!([seek.to, seek.cursors, seek.cancelled]), json!(["earliest", {"0": "0-0"}, false]));
    // The seek and the pause keep the other two shards out of the targets.
    let mut assigned: Vec<u32> = fleet.targets.values().flat_map(|shards| shards.iter()).collect();
    assigned.sort_unstable();
    assert_eq!(assigned, [1, 2]);
    check_correction(redis).await;

    assert_eq!(redis.query::<String>(&["GET", "redis-stream:coord:deployment"]), "snapshot");
    assert!(redis.query::<bool>(&["HEXISTS", "orders:fence:{orders:0}", "fullAt"]));
    assert!(redis.query::<bool>(&["HEXISTS", JOBS_FENCE, "retained:jobs"]));
}

fn check_stream_index(redis: &RedisServer, release: &Path) {
    let has_index = !["0.9.0", "0.10.0"].iter().any(|version| release.ends_with(version));
    let expected: &[&str] = if has_index { &["billing", "mail"] } else { &[] };
    let names: BTreeSet<String> = redis.query(&["SMEMBERS", "redis-stream:coord:{orders}:index"]);
    assert_eq!(Vec::from_iter(names), expected);
}

async fn check_audit_log(cli: &Cli) {
    let audit = run(cli, "audit --limit 1000").await;
    let summaries = |list: &Value| -> Vec<Value> {
        let entries = list["entries"].as_array().unwrap().iter().map(|row| &row["entry"]);
        entries
            .map(|entry| json!([entry["path"], entry["user"], entry["reason"], entry["outcome"]]))
            .collect()
    };
    let creation = json!(["/coord/v1/streams/clicks", "snapshot", "upgrade test", "DONE"]);
    assert_eq!(summaries(&audit).last(), Some(&creation));
    assert_eq!(
        summaries(&audit["applications"]),
        [json!(["/coord/v1/streams/clicks", null, null, "REFUSED"])]
    );
}

/// Checks that a group that is created again continues above its tombstone's epoch 3 and version 9.
async fn check_deleted_group(cli: &Cli, redis: &RedisServer) {
    run(cli, "create archive export --yes").await;
    let group = load_whole(redis, "archive", "export").await;
    assert!(group.group_epoch.0 > 3 && group.metadata_version.0 > 9, "{group:?}");
}

/// Only the manifest says that the keys of the deleted stream are its shards.
async fn check_manifest(cli: &Cli) {
    let plan = run(cli, "delete-stream closed --delete-data --dry-run").await;
    assert_eq!((&plan["shardKeys"], &plan["messages"]), (&json!(2), &json!(10)));
}

/// Three batches of 100 messages were published to `orders`, and `key-0` failed:
///
/// 1. `mail` handled the first batch, moved `key-0`'s messages to its dead letters, and was paused.
/// 2. `billing` handled the first batch, and left `key-0`'s messages pending.
/// 3. The second batch is unread, so a resize from 4 to 2 shards cannot finish. The third followed it.
async fn finish_orders(api: &Api, cli: &Cli) {
    let letters = dead_letters(api, "orders", "mail").await.messages;
    let letters: Vec<_> =
        letters.iter().map(|letter| json!([letter.key, letter.attempts, letter.error])).collect();
    assert_eq!(letters, vec![json!([FAILING_KEY, 1, "--fail-key"]); 5]);

    let mut expected = unfinished_messages();
    let count = expected.values().map(Vec::len).sum();
    let log = consume(cli, "orders", "billing", count).await;
    assert_eq!(sequences_by_key(&log, "handled"), expected);
    let first_retry = parse_log(&log).into_iter().find(|line| line.sequence == Some(0)).unwrap();
    assert!(first_retry.deliveries > Some(3), "the earlier attempts count");

    // Redriven messages follow the others of their key.
    run(cli, "resume orders mail --yes").await;
    run(cli, "dlq redrive orders mail --all --yes").await;
    expected.get_mut(FAILING_KEY).unwrap().rotate_left(5);
    assert_eq!(sequences_by_key(&consume(cli, "orders", "mail", count).await, "handled"), expected);

    let groups = ["billing", "mail"].map(|name| GroupKey::new("orders", name).unwrap());
    Stream { api: api.clone(), prefix: "orders".to_owned(), groups: groups.to_vec() }.settle_at(2).await;
    // The shards were marked as full.
    cli.run(&["produce", "orders", "--count", "20"]).await.expect_success();
}

/// The held key's messages from before the resize come first.
async fn finish_tickets(cli: &Cli) {
    let handled = sequences_by_key(&consume(cli, "tickets", "tickets", 15).await, "handled");
    let held = sequences("key-0", &[0, 2, 4, 6, 8, 10, 12, 14, 16, 18]);
    assert_eq!(handled, [held, sequences("key-1", &[11, 13, 15, 17, 19])].into());
}

/// Handles all messages of a stream in the order of their keys, which lets its migration end with one shard.
async fn finish_migration(api: &Api, cli: &Cli, stream: &str, keys: u32, messages: u32) {
    let expected = by_key(0..messages, keys);
    assert_eq!(sequences_by_key(&consume(cli, stream, stream, messages as usize).await, "handled"), expected);
    let groups = vec![GroupKey::new(stream, stream).unwrap()];
    Stream { api: api.clone(), prefix: stream.to_owned(), groups }.settle_at(1).await;
}

/// The next consumer follows the request to skip the backlog of `key-0`, but handles its later messages.
async fn finish_refunds(api: &Api, cli: &Cli, redis: &RedisServer) {
    redis.exec(&["XADD", "refunds:0", "*", "rsc-key", FAILING_KEY, "sequence", "10"]);
    let handled = sequences_by_key(&consume(cli, "refunds", "refunds", 1).await, "handled");
    assert_eq!(handled, [sequences(FAILING_KEY, &[10])].into());
    assert_eq!(dead_letters(api, "refunds", "refunds").await.messages.len(), 5);
}

/// The retained key continues once its record has expired.
async fn finish_jobs(cli: &Cli, redis: &RedisServer) {
    // On a busy machine, a consumer could lose the snapshot's lease of 2 s, and repeat a message.
    run(cli, "settings jobs jobs --lease 6s --yes").await;
    run(cli, "resume jobs jobs --yes").await;
    let handled = sequences_by_key(&consume(cli, "jobs", "jobs", 5).await, "handled");
    assert_eq!(handled, [sequences("key-0", &[0, 1, 2, 3, 4])].into());
    assert!(!redis.query::<bool>(&["HEXISTS", JOBS_FENCE, "retained:jobs"]));
}

async fn wait_for_end_of_operation(redis: &RedisServer, stream: &str) {
    let has_settings = || redis.query::<bool>(&["HEXISTS", "redis-stream:coord:streams", stream]);
    wait_until(&format!("the operation on {stream} has ended"), async || !has_settings()).await;
}

/// The coordinator finishes the operations in the streams' settings by itself.
async fn finish_operations(cli: &Cli, redis: &RedisServer) {
    for stream in ["redriven", "purged", "damaged", "obsolete"] {
        wait_for_end_of_operation(redis, stream).await;
    }
    let length = |key| redis.query::<u64>(&["XLEN", key]);
    assert_eq!((length("purged:purged:dlq"), length("purged:0")), (0, 5));
    assert_eq!((length("redriven:redriven:dlq"), length("redriven:0")), (0, 10));
    assert!(redis.exists("damaged:0"));
    assert!(!redis.exists("obsolete:0") && !redis.exists("obsolete:obsolete:dlq"));

    let handled = sequences_by_key(&consume(cli, "redriven", "redriven", 5).await, "handled");
    assert_eq!(handled, [sequences("key-0", &[0, 1, 2, 3, 4])].into());
}

/// The purge selects the exact error, and not the dead letter whose error only contains that text.
async fn finish_exact_purge(api: &Api, redis: &RedisServer) {
    wait_for_end_of_operation(redis, "selected").await;
    let letters = dead_letters(api, "selected", "selected").await.messages;
    assert_eq!(
        json!(Vec::from_iter(letters.iter().map(|letter| &letter.error))),
        json!(["--fail-key and more"])
    );
}

/// The erasure has left the first message of `key-0`, and says so in the audit log.
async fn check_erasure(cli: &Cli) {
    let audit = run(cli, "audit --limit 1000").await;
    let mut entries = audit["entries"].as_array().unwrap().iter().map(|row| &row["entry"]);
    let last_step = entries.find(|entry| entry["path"] == "/coord/v1/streams/erased/erase").unwrap();
    assert_eq!(last_step["outcome"], "INCOMPLETE");

    let handled = sequences_by_key(&consume(cli, "erased", "erased", 6).await, "handled");
    assert_eq!(handled, [sequences("key-0", &[0]), sequences("key-1", &[1, 3, 5, 7, 9])].into());
}

#[tokio::test]
async fn snapshot_of_every_release_opens_whole_and_its_work_goes_on() {
    for release in releases() {
        let (redis, _directory) = load_snapshot(&release);
        check_groups(&redis).await;
        check_transient_state(&redis).await;
        check_stream_index(&redis, &release);

        let (daemon, cli) = start_coordinator(&redis);
        let api = daemon.api();
        check_retention_and_history(&cli).await;
        check_deleted_group(&cli, &redis).await;
        check_audit_log(&cli).await;
        check_manifest(&cli).await;

        tokio::join!(
            finish_orders(&api, &cli),
            finish_tickets(&cli),
            finish_migration(&api, &cli, "returns", 4, 60),
            finish_migration(&api, &cli, "reviews", 20, 100),
            finish_refunds(&api, &cli, &redis),
            finish_jobs(&cli, &redis),
            finish_operations(&cli, &redis),
        );
        if !["0.9.0", "0.10.0", "0.11.0"].iter().any(|version| release.ends_with(version)) {
            finish_exact_purge(&api, &redis).await;
            check_erasure(&cli).await;
        }
    }
}

/// Releases before 0.11 have stored no index of the stream.
#[tokio::test]
async fn creation_as_the_first_request_finds_the_stored_groups() {
    for release in releases() {
        let (redis, _directory) = load_snapshot(&release);
        let (daemon, _cli) = start_coordinator(&redis);
        let request = json!({"consumerGroups": ["late"], "requestedBy": "test"});
        let created = daemon.api().post("/coord/v1/streams/clicks", &request).await;
        created.expect_error(ErrorCode::StreamPrefixAlreadyExists);
    }
}
