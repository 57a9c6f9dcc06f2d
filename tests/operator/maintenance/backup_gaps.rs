//! `rsc backup` and `rsc restore` when something is in the way: a backup that was killed, a history that is none, an index that
//! cannot be written; and numbers that no float holds.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::{Daemon, Member, RedisServer, Tool, wait_until};
use rsc_protocol::keys::Keys;
use rsc_protocol::{GroupKey, Status};
use serde_json::Value;

/// A Redis with one group that nobody changes.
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
async fn what_a_killed_backup_leaves_is_removed_by_the_next_one() {
    let (redis, _) = fixture().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("groups.jsonl");
    // So many keys take the gentle scan a while.
    let many = |command: &str| format!("for number = 1, 200000 do redis.call({command}) end");
    redis.command::<redis::Value>(&["EVAL", &many("'SET', 'key:' .. number, ''"), "0"]).await;
    let mut killed = Command::new(env!("CARGO_BIN_EXE_rsc"))
        .args(["backup", file.to_str().unwrap(), "--redis-url", &redis.url()])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    wait_until("it has begun", async || !names(directory.path()).is_empty()).await;
    killed.kill().unwrap();
    killed.wait().unwrap();
    redis.command::<redis::Value>(&["EVAL", &many("'DEL', 'key:' .. number"), "0"]).await;
    let left = names(directory.path());
    assert!(left.len() == 1 && left[0].starts_with(".groups.jsonl."), "{left:?}");
    Tool::on(&redis).run(&["backup", file.to_str().unwrap()]).await.expect_success();
    assert_eq!(names(directory.path()), ["groups.jsonl"]);
}

#[tokio::test]
async fn a_history_of_another_type_is_told_and_the_rest_is_saved() {
    let (redis, group) = fixture().await;
    let key = Keys::default().history(&group);
    redis.command::<redis::Value>(&["DEL", &key]).await;
    redis.command::<redis::Value>(&["SET", &key, "x"]).await;
    let run = Tool::on(&redis).run(&["backup", "-", "--history"]).await;
    assert_eq!(run.code, 1, "{run:?}");
    assert!(run.stderr.contains(&key) && run.stderr.contains("saved without one"), "{run:?}");
    let lines: Vec<Value> = run.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((lines.len(), &lines[1]["streamPrefix"]), (3, &"orders".into()), "{run:?}");
    Tool::on(&redis).run(&["backup", "-"]).await.expect_success();
}

#[tokio::test]
async fn a_restored_record_that_the_index_does_not_name_is_told_as_that() {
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

/// Counters end at 2^53, where floats lose digits: what is beyond was written by nobody, and is not put back; what is at the end
/// could not be written once more.
#[tokio::test]
async fn a_live_revision_beyond_what_counters_reach_is_never_restored_and_can_be_replaced() {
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

    // Over a record that nobody can read only by force; then each digit is as it was, and one more.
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
    // A coordinator reads it, and goes on.
    let daemon = Daemon::redis(&redis).fast().start();
    let mut member = Member::new(&daemon.api(), &group, "m");
    assert_eq!(member.heartbeat().await.status, Status::Ok);
    // Time may have made it write once more by now.
    assert!(stored().await >= END);
}
