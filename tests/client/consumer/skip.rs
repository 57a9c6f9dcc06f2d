//! An operator sees a blocked key with `rsc pending`, and removes its message with `rsc skip`.

use std::sync::Arc;
use std::time::Duration;

use rsc_client::consumer::{BoxError, Message};
use rsc_protocol::ErrorCode;
use rsc_protocol::keys::mailbox_key;
use rsc_protocol::monitoring::FieldText;
use rsc_protocol::pending::{KeyState, PendingKey, PendingResponse, SkipResponse, SkippedMessage};
use rsc_testkit::{Cli, Daemon, Member, RedisServer, Response, wait_until};
use serde_json::json;
use tokio::sync::Semaphore;

use crate::support::{
    add_keyed, consumer_builder, failing_handler, gated_handler, ms, number, pending_entries,
    recording_handler, setup, wait_until_acked,
};

const HOUR: Duration = Duration::from_hours(1);
const MAILBOX: &str = "orders:{orders:0}:g:mailbox";

async fn pending(daemon: &Daemon) -> PendingResponse {
    daemon.api().get("/coord/v1/monitoring/streams/orders/groups/g/pending").await.parse()
}

async fn wait_for_row(daemon: &Daemon, matches: impl Fn(&PendingKey) -> bool) -> PendingKey {
    let mut row = None;
    wait_until("the key is listed", async || {
        row = pending(daemon).await.keys.into_iter().find(&matches);
        row.is_some()
    })
    .await;
    row.unwrap()
}

async fn skip(daemon: &Daemon, id: &str) -> Response {
    let body = json!({"shardIndex": 0, "id": id, "requestedBy": "ada", "reason": "test"});
    daemon.api().post("/coord/v1/streams/orders/groups/g/skip", &body).await
}

fn skipped(response: &Response) -> SkippedMessage {
    response.parse::<SkipResponse>().messages.remove(0)
}

/// Waits until a dry run with `flags` finds `count` messages, and returns its output.
async fn wait_for_plan(daemon: &Daemon, flags: &str, count: usize) -> String {
    let mut plan = String::new();
    wait_until("the failures are listed", async || {
        // Dry runs count towards the rate limit for mutations.
        tokio::time::sleep(ms(200)).await;
        plan = rsc(daemon, &format!("skip orders g {flags} --reason r --dry-run")).await;
        plan.contains(&format!(": {count} message"))
    })
    .await;
    plan
}

/// Runs `rsc`, which must succeed, and returns its output.
async fn rsc(daemon: &Daemon, command: &str) -> String {
    let run = Cli::for_daemon(daemon).run(&Vec::from_iter(command.split(' '))).await;
    assert_eq!(run.code, 0, "{command}: {run:?}");
    run.stdout
}

fn dead_letters(redis: &RedisServer) -> Vec<String> {
    let letters: Vec<(String, Vec<String>)> = redis.query(&["XRANGE", "orders:g:dlq", "-", "+"]);
    letters.into_iter().map(|(_, fields)| fields.join(" ")).collect()
}

/// Delivers every message of shard 0 to a consumer that no longer exists.
fn abandon_messages(redis: &RedisServer) {
    let read = "redis.call('XREADGROUP', 'GROUP', 'g', 'gone', 'STREAMS', KEYS[1], '>')";
    redis.exec(&["EVAL", read, "1", "orders:0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_finds_and_skips_a_failing_message() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let ids = add_keyed(&redis, ["secret", "secret", "secret", "secret", "other"]).await;
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(HOUR).max_retry_delay(HOUR);
    let _consumer = builder.start(failing_handler(&log, 0)).await.unwrap();
    let row =
        wait_for_row(&daemon, |row| row.state == KeyState::Failing && row.queue_length == Some(4)).await;
    assert_eq!((row.id.to_string(), row.attempts), (ids[0].clone(), 1));
    let table = rsc(&daemon, "pending orders g").await;
    assert!(["secret", "FAILING", "out of stock"].iter().all(|text| table.contains(text)), "{table}");
    let message = format!("orders g --shard 0 --id {}", ids[0]);
    assert!(rsc(&daemon, &format!("pending {message}")).await.contains("number=0"));

    rsc(&daemon, &format!("skip {message} --reason r --dry-run")).await;
    assert!(dead_letters(&redis).is_empty());
    // Skipping a queued message does not end the delay of the first one.
    assert!(skipped(&skip(&daemon, &ids[2]).await).is_acknowledged);
    assert_eq!(log.numbers(), [0, 4]);
    rsc(&daemon, &format!("skip {message} --reason r --requested-by ada")).await;
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.numbers(), [0, 4, 1, 3]);
    skip(&daemon, &ids[0]).await.expect_error(ErrorCode::NotFound);
    let header = format!("rsc-stream orders:0 rsc-id {} rsc-deliveries 1 rsc-group g", ids[0]);
    let expected = format!("{header} rsc-error skipped by ada: out of stock rsc-key secret number 0");
    assert_eq!(dead_letters(&redis)[1..], [expected]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_that_starts_on_a_full_redis_reports_and_follows_a_skip() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let ids = add_keyed(&redis, ["a"]).await;
    abandon_messages(&redis);
    redis.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(HOUR).max_retry_delay(HOUR);
    let _consumer = builder.start(failing_handler(&log, 0)).await.unwrap();
    wait_for_row(&daemon, |row| row.state == KeyState::Failing).await;
    assert!(skipped(&skip(&daemon, &ids[0]).await).is_acknowledged);
}

/// The 30 oldest failures fill the shard's report, so only its key list has the 200 others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skips_all_messages_with_one_error_and_no_others() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let keys: Vec<String> = (0..230).map(|number| format!("customer-{number}")).collect();
    let ids = add_keyed(&redis, keys.iter().map(String::as_str)).await;
    let handler = |message: Message| {
        std::future::ready(Err::<(), BoxError>(match number(&message) {
            ..30 => "out of stock".into(),
            number => format!("invalid amount {number}").into(),
        }))
    };
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(HOUR).max_retry_delay(HOUR);
    let _consumer = builder.start(handler).await.unwrap();

    let plan = wait_for_plan(&daemon, "--error amount", 200).await;
    assert!(plan.contains("200 with error: invalid amount <n>"), "{plan}");
    assert!(plan.contains("200 keys: ") && plan.contains("customer-229"), "{plan}");
    let other = rsc(&daemon, "skip orders g --error amount --key customer-3 --reason r").await;
    assert!(other.contains("no blocked message matches") && dead_letters(&redis).is_empty(), "{other}");

    // A confirmed plan limits the selection, and cannot extend it.
    let only = json!([{"id": ids[0], "shardIndex": 0}, {"id": ids[30], "shardIndex": 0}]);
    let request = json!({"error": "amount", "only": only, "requestedBy": "t", "reason": "r", "dryRun": true});
    let limited = daemon.api().post("/coord/v1/streams/orders/groups/g/skip", &request).await.success();
    assert_eq!(limited["confirmWith"]["only"], json!([only[1]]));

    let done = rsc(&daemon, "skip orders g --error amount --reason r").await;
    assert!(done.starts_with("200 messages dead-lettered"), "{done}");
    wait_until("the skips are acknowledged", async || pending(&daemon).await.pending == 30).await;
    let letters = dead_letters(&redis);
    assert!(letters.len() == 200 && letters.iter().all(|letter| letter.contains(": invalid amount")));

    let audit = daemon.api().get("/coord/v1/monitoring/audit").await.success();
    assert_eq!(audit["entries"][0]["entry"]["after"]["skipped"]["0"], json!(ids[30..]));
    assert!(rsc(&daemon, "audit").await.contains("200 messages by error"));
    for text in [audit.to_string(), daemon.log()] {
        assert!(!text.contains("customer-") && !text.contains("amount"), "{text}");
    }

    // Without an owner, the last report and key list still apply.
    wait_for_plan(&daemon, "--error stock", 30).await;
    rsc(&daemon, "pause orders g --reason r").await;
    wait_for_row(&daemon, |row| row.owner.is_none()).await;
    let waiting = rsc(&daemon, "skip orders g --key customer-2 --reason r").await;
    assert!(waiting.starts_with("1 message will be dead-lettered"), "{waiting}");
    rsc(&daemon, "resume orders g --reason r").await;
    wait_until("the next owner skips", async || dead_letters(&redis).len() == 201).await;
    assert!(dead_letters(&redis)[200].ends_with("rsc-key customer-2 number 2"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skip_of_a_call_that_succeeds_leaves_no_dead_letter() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let ids = add_keyed(&redis, ["a"]).await;
    let gate = Arc::new(Semaphore::new(0));
    let _consumer =
        consumer_builder(&daemon, &redis, &log, "a").start(gated_handler(&log, &gate)).await.unwrap();
    wait_for_row(&daemon, |row| row.state == KeyState::Running).await;
    let succeed = async {
        wait_for_row(&daemon, |row| row.is_skipped).await;
        gate.add_permits(1);
    };
    let command = format!("skip orders g --id {}@0", ids[0]);
    let (output, ()) = tokio::join!(rsc(&daemon, &command), succeed);
    assert!(output.contains("was not skipped, because it was handled first"), "{output}");
    assert_eq!((log.numbers(), dead_letters(&redis).len()), (vec![0], 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skipped_message_stays_pending_while_its_handler_runs() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let ids = add_keyed(&redis, ["a", "a"]).await;
    let gate = Arc::new(Semaphore::new(0));
    let builder = consumer_builder(&daemon, &redis, &log, "a").concurrency(2);
    let _consumer = builder.start(gated_handler(&log, &gate)).await.unwrap();
    assert_eq!(wait_for_row(&daemon, |row| row.state == KeyState::Running).await.attempts, 1);
    let states = rsc(&daemon, "tail orders g --key a").await;
    let waiting = format!("PENDING (waits for {})", ids[0]);
    assert!(states.contains("PENDING (attempt 1 is running)") && states.contains(&waiting), "{states}");
    let listed = rsc(&daemon, "pending orders g").await;
    assert!(!listed.contains("dead-letter"), "{listed}");
    let by_key = Cli::for_daemon(&daemon).run(&["skip", "orders", "g", "--key", "a", "--reason", "r"]).await;
    assert!(by_key.stderr.contains(&format!("--shard 0 --id {}", ids[0])), "{}", by_key.stderr);

    let (first, second) = tokio::join!(skip(&daemon, &ids[0]), skip(&daemon, &ids[0]));
    assert!(!skipped(&first).is_acknowledged && !skipped(&second).is_acknowledged);
    assert!(dead_letters(&redis).is_empty());
    wait_for_row(&daemon, |row| row.is_skipped).await;
    assert_eq!((pending_entries(&redis, 0).await.len(), log.numbers()), (2, vec![0]));

    // Every attempt now fails at once.
    gate.close();
    log.wait_for_messages(2).await;
    assert_eq!(log.numbers()[..2], [0, 1]);
    wait_until("the skip is acknowledged", async || pending_entries(&redis, 0).await.len() == 1).await;
    assert_eq!(dead_letters(&redis).len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_owner_follows_a_skip_but_not_one_from_before_a_replay() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let ids = add_keyed(&redis, ["a", "a"]).await;
    redis.exec(&["XREADGROUP", "GROUP", "g", "gone", "COUNT", "1", "STREAMS", "orders:0", ">"]);
    let requests = format!("message:{}:YWRh message:{}:YWRh", ids[0], ids[1]);
    redis.exec(&["HSET", &mailbox_key("orders", 0, "g"), "requests", &requests]);
    let _consumer =
        consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    log.wait_for_messages(1).await;
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.numbers(), [1]);
}

#[tokio::test]
async fn refuses_while_another_kind_of_client_owns_the_shard() {
    let (redis, daemon, stream, _) = setup(1).await;
    let ids = add_keyed(&redis, ["a"]).await;
    abandon_messages(&redis);
    let mut member = Member::new(&daemon.api(), stream.group(), "other");
    member.heartbeat().await;
    // Neither an oversized report nor an invalid list of requests has any effect.
    let report = json!({"memberId": "other", "padding": "x".repeat(1 << 20)}).to_string();
    redis.exec(&["HSET", MAILBOX, "report", &report]);
    redis.exec(&["HSET", &mailbox_key("orders", 0, "g"), "requests", &"message:1-1:! ".repeat(9_999)]);
    let row = wait_for_row(&daemon, |row| row.owner.is_some()).await;
    assert_eq!((row.state, row.key), (KeyState::Unknown, Some(FieldText("a".into()))));
    let message = skip(&daemon, &ids[0]).await.expect_error(ErrorCode::SkipNotSupported);
    assert!(message.contains("XACK") && dead_letters(&redis).is_empty(), "{message}");
    let selected =
        Cli::for_daemon(&daemon).run(&["skip", "orders", "g", "--key", "a", "--reason", "r"]).await;
    assert!(selected.stderr.contains("XACK"), "{selected:?}");

    // Nor has the report of an earlier process with the same member ID.
    redis.exec(&[
        "HSET",
        MAILBOX,
        "report",
        r#"{"memberId": "other", "instanceId": "earlier", "keyList": "COMPLETE"}"#,
    ]);
    skip(&daemon, &ids[0]).await.expect_error(ErrorCode::SkipNotSupported);

    member.leave().await;
    assert!(!skipped(&skip(&daemon, &ids[0]).await).is_acknowledged);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_all_of_a_large_message_and_needs_nothing_of_a_deleted_one() {
    let (redis, daemon, _stream, log) = setup(1).await;
    redis.exec(&["XADD", "orders:0", "1-1", "payload", &"x".repeat(5 << 20)]);
    redis.exec(&["XADD", "orders:0", "1-2", "payload", "x"]);
    abandon_messages(&redis);
    redis.exec(&["XDEL", "orders:0", "1-2"]);
    redis.exec(&["CONFIG", "SET", "maxmemory", "1"]);
    assert!(skipped(&skip(&daemon, "1-2").await).is_deleted);
    skip(&daemon, "1-1").await.success();
    let _consumer =
        consumer_builder(&daemon, &redis, &log, "a").start(recording_handler(&log)).await.unwrap();
    wait_until_acked(&redis, 1).await;
    assert_eq!((log.numbers().len(), dead_letters(&redis).len()), (0, 1));
    assert!(dead_letters(&redis)[0].len() > 5 << 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seek_replays_a_skipped_message_which_can_be_skipped_again() {
    let (redis, daemon, _stream, log) = setup(1).await;
    let ids = add_keyed(&redis, ["a", "a"]).await;
    abandon_messages(&redis);
    skip(&daemon, &ids[0]).await.success();
    rsc(&daemon, "seek orders g --to earliest --reason r").await;
    // A client that does not follow skips makes the message pending again.
    abandon_messages(&redis);
    let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(ms(20)).max_retry_delay(ms(20));
    let _consumer = builder.start(failing_handler(&log, 0)).await.unwrap();
    wait_for_row(&daemon, |row| row.state == KeyState::Failing).await;
    skip(&daemon, &ids[0]).await.success();
    wait_until_acked(&redis, 1).await;
    assert_eq!(log.numbers().last(), Some(&1));
}

mod long {
    use super::*;

    /// The long name makes the requests exceed the shard's list.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn waits_for_the_result_of_a_thousand_skips() {
        let (redis, daemon, _stream, log) = setup(1).await;
        let keys: Vec<String> = (0..1_000).map(|number| format!("customer-{number}")).collect();
        add_keyed(&redis, keys.iter().map(String::as_str)).await;
        let builder = consumer_builder(&daemon, &redis, &log, "a").retry_delay(HOUR).max_retry_delay(HOUR);
        let _consumer = builder.start(|_: Message| std::future::ready(Err::<(), _>("down"))).await.unwrap();
        wait_for_plan(&daemon, "--error down", 1_000).await;

        let body = json!({"error": "down", "requestedBy": "x".repeat(80)});
        let response: SkipResponse =
            daemon.api().post("/coord/v1/streams/orders/groups/g/skip", &body).await.parse();
        let done = response
            .messages
            .iter()
            .filter(|message| message.is_acknowledged && message.dead_letter_id.is_some());
        assert_eq!((done.count(), dead_letters(&redis).len()), (1_000, 1_000));
    }
}
