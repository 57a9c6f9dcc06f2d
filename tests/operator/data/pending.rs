//! Redrives, purges and repairs after a coordinator crash.

use rsc_testkit::{Cli, Daemon, Interception, Proxy, Tool, group_path, wait_until};
use serde_json::json;

use super::Fixture;

const DLQ: &str = "orders:billing:dlq";
const SETTINGS: &str = "redis-stream:coord:streams";
const MUTEX: &str = "redis-stream:coord:{orders}:stream-mutex";
/// The start of the command that deletes dead letters. The permission check sends `XDEL` too.
const DELETION: &str = "XDEL\r\n$18\r\norders:billing:dlq";

impl Fixture {
    /// Runs `command` on a second coordinator, and kills it when it sends Redis a command with `word`.
    ///
    /// That request stays undelivered while the result is alive. The stream mutex stays locked.
    async fn crash_during(&self, command: &str, word: &str) -> (Proxy, Interception) {
        let proxy = Proxy::start(self.redis.port());
        let mut victim = Daemon::builder(&["--redis-url", &proxy.redis_url()]).long_lease().start();
        let (cli, mut held) = (Cli::for_daemon(&victim), proxy.delay_next(&format!("\r\n{word}\r\n")));
        let arguments = Vec::from_iter(command.split(' '));
        let (run, ()) = tokio::join!(cli.run(&arguments), async {
            held.reached().await;
            victim.kill();
        });
        assert!(run.code != 0 && self.redis.exists(SETTINGS), "{run:?}");
        for key in self.redis.query::<Vec<String>>(&["KEYS", "*:mutex"]) {
            self.redis.exec(&["DEL", &key]);
        }
        (proxy, held)
    }

    /// Expires the dead coordinator's stream mutex, and waits until no operation is pending.
    async fn recover(&self) {
        self.redis.exec(&["DEL", MUTEX]);
        let settings = || self.redis.query::<Option<String>>(&["HGET", SETTINGS, "orders"]);
        wait_until("the operation ends", async || settings().is_none_or(|it| !it.contains("pending"))).await;
    }

    async fn consume(&self, group: &str, count: u32, expected: &str) {
        let command =
            format!("consume orders {group} --redis-url {} --discard --count {count}", self.redis.url());
        self.expect(&command, 0, &[expected]).await;
    }
}

#[tokio::test]
async fn another_coordinator_finishes_a_redrive_for_the_failed_group_only() {
    let fixture = Fixture::new().await;
    fixture.fill(DLQ, 600);
    let _crash = fixture.crash_during("dlq redrive orders billing --all --reason r", DELETION).await;
    assert_eq!((fixture.length("orders:0"), fixture.length(DLQ)), (500, 600));
    fixture.exec("XADD orders:billing:dlq * n newer");
    fixture.recover().await;
    // The batch that was appended but not deleted is appended again.
    assert_eq!((fixture.length("orders:0"), fixture.length(DLQ)), (1_100, 1));
    assert!(!fixture.redis.exists(SETTINGS));
    fixture.daemon.wait_for_log("finished interrupted operation").await;

    fixture.consume("billing", 1_100, "handled 1100 messages").await;
    fixture.exec("XADD orders:0 9999999999999-0 n last");
    fixture.consume("mail", 1, "handled 1 message;").await;
    let unread: redis::Value =
        fixture.redis.query(&["XREADGROUP", "GROUP", "mail", "c", "STREAMS", "orders:0", ">"]);
    let pending: Vec<redis::Value> = fixture.redis.query(&["XPENDING", "orders:0", "mail", "-", "+", "1"]);
    assert_eq!((unread, pending), (redis::Value::Nil, vec![]));
}

#[tokio::test]
async fn resumes_a_purge_on_a_full_redis_but_not_from_a_backup() {
    let fixture = Fixture::new().await;
    let (directory, tool) = (tempfile::tempdir().unwrap(), Tool::on(&fixture.redis));
    let file = directory.path().join("backup").to_str().unwrap().to_owned();
    fixture.expect("retention orders --window 2h --reason r", 0, &[]).await;
    let before: String = fixture.redis.query(&["HGET", SETTINGS, "orders"]);
    fixture.fill(DLQ, 3);
    let _crash = fixture.crash_during("dlq purge orders billing 1-1 1-3 --reason r", DELETION).await;
    tool.run(&["backup", &file]).await.expect_success();
    fixture.exec("XDEL orders:billing:dlq 1-1");
    fixture.exec("CONFIG SET maxmemory 1");
    fixture.recover().await;
    assert_eq!(fixture.length(DLQ), 1);
    assert_eq!(fixture.redis.query::<String>(&["HGET", SETTINGS, "orders"]), before);

    fixture.exec("CONFIG SET maxmemory 0");
    fixture.redis.exec(&["DEL", SETTINGS]);
    fixture.redis.exec(&["SET", MUTEX, "other"]);
    tool.run(&["restore", &file]).await.expect_success();
    let restored: String = fixture.redis.query(&["HGET", SETTINGS, "orders"]);
    assert!(restored.contains("7200000") && !restored.contains("pending"), "{restored}");
}

#[tokio::test]
async fn drops_the_operation_of_a_deleted_group() {
    let fixture = Fixture::new().await;
    fixture.fill(DLQ, 1);
    let _crash = fixture.crash_during("dlq purge orders billing --all --reason r", DELETION).await;
    let stored: String = fixture.redis.query(&["HGET", SETTINGS, "orders"]);
    let body = json!({"requestedBy": "test", "reason": "test"});
    fixture.daemon.api().delete(&group_path(fixture.stream.group()), &body).await.success();
    fixture.recover().await;
    fixture.daemon.wait_for_log("dropped interrupted operation").await;

    fixture.expect("create orders billing", 0, &[]).await;
    fixture.redis.exec(&["HSET", SETTINGS, "orders", &stored]);
    fixture.daemon.wait_for_log("was deleted and created again").await;
    assert_eq!(fixture.length(DLQ), 1);
}

#[tokio::test]
async fn another_coordinator_finishes_a_repair() {
    let fixture = Fixture::new().await;
    fixture.exec("DEL orders:1");
    let _crash = fixture.crash_during("repair shards orders --reason r", "MKSTREAM").await;
    let groups = || fixture.redis.query::<Vec<redis::Value>>(&["XINFO", "GROUPS", "orders:1"]).len();
    assert_eq!(groups(), 1);
    fixture.recover().await;
    assert_eq!(groups(), 2);
}
