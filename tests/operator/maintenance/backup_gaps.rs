//! Partial failures and counter limits in `rsc backup` and `rsc restore`.

use std::path::Path;
use std::process::{Command, Stdio};

use rsc_protocol::keys::Keys;
use rsc_protocol::{GroupKey, Status};
use rsc_testkit::{Daemon, Member, RedisServer, Tool, wait_until};
use serde_json::Value;

/// Starts Redis with one group and no running coordinator.
async fn fixture() -> (RedisServer, GroupKey) {
    let redis = RedisServer::start();
    let mut daemon = Daemon::redis(&redis).long_lease().start();
    let group = daemon.api().create_stream("orders", 2).await;
    daemon.terminate();
    daemon.wait_for_exit();
    (redis, group)
}

fn names(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[tokio::test]
async fn removes_temporary_file_of_killed_backup() {
    let (redis, _) = fixture().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("groups.jsonl");
    // Enough keys to keep the throttled scan running.
    let many = |command: &str| format!("for number = 1, 200000 do redis.call({command}) end");
    redis.command::<redis::Value>(&["EVAL", &many("'SET', 'key:' .. number, ''"), "0"]).await;
    let mut killed = Command::new(env!("CARGO_BIN_EXE_rsc"))
        .args(["backup", file.to_str().unwrap(), "--redis-url", &redis.url()])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    wait_until("the backup has started", async || !names(directory.path()).is_empty()).await;
    killed.kill().unwrap();
    killed.wait().unwrap();
    redis.command::<redis::Value>(&["EVAL", &many("'DEL', 'key:' .. number"), "0"]).await;
    let left = names(directory.path());
    assert!(left.len() == 1 && left[0].starts_with(".groups.jsonl."), "{left:?}");
    Tool::on(&redis).run(&["backup", file.to_str().unwrap()]).await.expect_success();
    assert_eq!(names(directory.path()), ["groups.jsonl"]);
}

#[tokio::test]
async fn backs_up_group_whose_history_has_wrong_type() {
    let (redis, group) = fixture().await;
    let key = Keys::default().history(&group);
    redis.command::<redis::Value>(&["DEL", &key]).await;
    redis.command::<redis::Value>(&["SET", &key, "x"]).await;
    let run = Tool::on(&redis).run(&["backup", "-", "--history"]).await;
    assert_eq!(run.code, 1, "{run:?}");
    assert!(run.stderr.contains(&key) && run.stderr.contains("saved without its history"), "{run:?}");
    let lines: Vec<Value> = run.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((lines.len(), &lines[1]["streamPrefix"]), (3, &"orders".into()), "{run:?}");
    Tool::on(&redis).run(&["backup", "-"]).await.expect_success();
}

#[tokio::test]
async fn restore_reports_index_failure() {
    let (redis, group) = fixture().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("b");
    let file = file.to_str().unwrap();
    Tool::on(&redis).run(&["backup", file]).await.expect_success();
    redis.command::<()>(&["FLUSHALL"]).await;
    redis.command::<()>(&["ACL", "SETUSER", "u", "on", ">pw", "~*", "+@all", "-sadd"]).await;
    let tool = Tool::at(&format!("redis://u:pw@127.0.0.1:{}", redis.port()));
    let run = tool.run(&["restore", file]).await;
    assert_eq!(run.code, 1, "{run:?}");
    assert!(run.stdout.starts_with("restored, index not written: rsc repair index"), "{run:?}");
    assert!(redis.command::<bool>(&["EXISTS", &Keys::default().metadata(&group)]).await);
    redis.command::<()>(&["FLUSHALL"]).await;
    let run = tool.run(&["restore", file, "--output", "json"]).await;
    assert_eq!(run.json()["groups"][0]["outcome"], "restored-not-indexed", "{run:?}");
    Tool::on(&redis).run(&["repair", "index"]).await.expect_success();
    assert!(
        redis
            .command::<bool>(&["SISMEMBER", &Keys::default().groups(), &Keys::default().metadata(&group)])
            .await
    );
}

/// Counters are limited to 2^53. A restore increments the live revision, so it must be below that.
#[tokio::test]
async fn restore_enforces_live_revision_limit() {
    const END: u64 = 1 << 53;
    let (redis, group) = fixture().await;
    let key = Keys::default().metadata(&group);
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let set = async |number: u64| {
        redis.command::<i64>(&["HSET", &key, "liveRevision", &number.to_string()]).await;
    };
    let stored =
        async || redis.command::<String>(&["HGET", &key, "liveRevision"]).await.parse::<u64>().unwrap();
    let tool = Tool::on(&redis);
    set(END - 2).await;
    tool.run(&["backup", &file("good")]).await.expect_success();
    set(END).await;
    tool.run(&["backup", &file("end")]).await.expect_success();
    set(END + 1).await;
    let run = tool.run(&["backup", &file("beyond")]).await;
    assert!(run.code == 1 && run.stderr.contains("liveRevision"), "{run:?}");

    // Overwriting corrupt metadata requires --force. The counter keeps its full precision.
    let run = tool.run(&["restore", &file("good")]).await;
    assert!(run.code == 1 && run.stdout.starts_with("refused"), "{run:?}");
    assert_eq!(stored().await, END + 1);
    tool.run(&["restore", "--force", &file("good")]).await.expect_success();
    assert_eq!(stored().await, END - 1);
    redis.command::<()>(&["FLUSHALL"]).await;
    for name in ["end", "beyond"] {
        let run = tool.run(&["restore", "--force", &file(name)]).await;
        assert!(run.code == 1 && run.stdout.contains("liveRevision"), "{name}: {run:?}");
        assert!(!redis.command::<bool>(&["EXISTS", &key]).await, "{name}");
    }
    tool.run(&["restore", &file("good")]).await.expect_success();
    assert_eq!(stored().await, END - 1);
    // A coordinator can serve the restored group.
    let daemon = Daemon::redis(&redis).long_lease().start();
    let mut member = Member::new(&daemon.api(), &group, "m");
    assert_eq!(member.heartbeat().await.status, Status::Ok);
    // Background maintenance may have written again.
    assert!(stored().await >= END);
}
