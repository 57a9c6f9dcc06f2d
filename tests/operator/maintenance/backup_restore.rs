//! `rsc backup` and `rsc restore` with no coordinator running. The scenario tests cover live
//! restores.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;
use rsc_testkit::{
    CommandOutput, Daemon, Member, Proxy, RedisServer, Tool, group_path, heartbeat_until_stable, wait_until,
};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Redis with the groups `orders:a` (two members), `orders:b` and the deleted `gone:gone`.
struct Fixture {
    redis: RedisServer,
    directory: TempDir,
    a: GroupKey,
    b: GroupKey,
    deleted_group: GroupKey,
}

type Hash = BTreeMap<String, Vec<u8>>;

impl Fixture {
    async fn new() -> Self {
        let redis = RedisServer::start();
        let mut daemon = Daemon::redis(&redis).long_lease().start();
        let api = daemon.api();
        let body = json!({"initialShardCount": 4, "requestedBy": "test", "consumerGroups": ["a", "b"]});
        api.post("/coord/v1/streams/orders", &body).await.success();
        let [a, b] = ["a", "b"].map(|name| GroupKey::new("orders", name).unwrap());
        let mut members = vec![Member::new(&api, &a, "m0"), Member::new(&api, &a, "m1")];
        heartbeat_until_stable(&api, &a, &mut members).await;
        let deleted_group = api.create_stream("gone", 1).await;
        let body = json!({"requestedBy": "test", "reason": "test"});
        api.delete(&group_path(&deleted_group), &body).await.success();
        // Shut down gracefully: a killed coordinator could leave a mutex behind.
        daemon.terminate();
        daemon.wait_for_exit();
        Fixture { redis, directory: tempfile::tempdir().unwrap(), a, b, deleted_group }
    }

    fn tool(&self) -> Tool {
        Tool::on(&self.redis).set("coordination", "mutex-ttl", "1s")
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    async fn run(&self, command: &[&str]) {
        self.redis.command::<redis::Value>(command).await;
    }

    async fn hash(&self, key: &str) -> Hash {
        self.redis.command(&["HGETALL", key]).await
    }

    async fn metadata(&self, group: &GroupKey) -> Hash {
        self.hash(&Keys::default().metadata(group)).await
    }

    async fn backup(&self, name: &str, more: &[&str]) -> CommandOutput {
        let file = self.file(name);
        self.tool().run(&[&["backup", file.to_str().unwrap()], more].concat()).await
    }

    /// Runs `rsc restore` and returns the outcome for each group.
    async fn restore(&self, name: &str, more: &[&str]) -> (CommandOutput, BTreeMap<String, String>) {
        let file = self.file(name);
        let arguments = [&["restore", file.to_str().unwrap(), "--output", "json"], more].concat();
        let run = self.tool().run(&arguments).await;
        let outcomes = if run.stdout.is_empty() { BTreeMap::new() } else { outcomes(&run.json()) };
        let has_failure = outcomes.values().any(|outcome| ["refused", "failed"].contains(&outcome.as_str()));
        if !outcomes.is_empty() {
            assert_eq!(run.code, i32::from(has_failure), "{run:?}");
        }
        (run, outcomes)
    }

    fn lines(&self, name: &str) -> Vec<Value> {
        let text = std::fs::read_to_string(self.file(name)).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn write_lines(&self, name: &str, lines: &[Value]) {
        let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
        std::fs::write(self.file(name), text).unwrap();
    }
}

fn outcomes(document: &Value) -> BTreeMap<String, String> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let row = |row: &Value| {
        assert!(!text(&row["message"]).is_empty());
        (format!("{}:{}", text(&row["streamPrefix"]), text(&row["consumerGroup"])), text(&row["outcome"]))
    };
    document["groups"].as_array().unwrap().iter().map(row).collect()
}

fn expected(rows: &[(&str, &str)]) -> BTreeMap<String, String> {
    rows.iter().map(|(group, outcome)| ((*group).to_owned(), (*outcome).to_owned())).collect()
}

fn json_of(hash: &Hash, field: &str) -> Value {
    serde_json::from_slice(&hash[field]).unwrap()
}

#[tokio::test]
async fn restores_all_fields_and_starts_correction() {
    let fixture = Fixture::new().await;
    let keys = Keys::default();
    // An unknown binary field, as another implementation might write.
    let mut odd = redis::cmd("HSET");
    odd.arg(keys.metadata(&fixture.a)).arg("odd").arg(&[0_u8, 255, 10, 13][..]);
    odd.exec_async(&mut fixture.redis.connection().await).await.unwrap();
    let before = fixture.metadata(&fixture.a).await;
    let history: redis::Value = fixture.redis.command(&["XRANGE", &keys.history(&fixture.a), "-", "+"]).await;
    let tombstone = fixture.hash(&keys.tombstone(&fixture.deleted_group)).await;
    let run = fixture.backup("b", &["--history", "--tombstones"]).await.expect_success();
    assert_eq!(run.stdout, format!("2 groups written to {}\n", fixture.file("b").display()));
    assert_eq!(run.stderr, "");

    fixture.run(&["FLUSHALL"]).await;
    let (_, done) = fixture.restore("b", &["--dry-run"]).await;
    let would = [
        ("gone:gone", "would-be-restored"),
        ("orders:a", "would-be-restored"),
        ("orders:b", "would-be-restored"),
    ];
    assert_eq!(done, expected(&would));
    assert_eq!(fixture.redis.contents().await, BTreeMap::new(), "a dry run writes nothing");
    let (_, done) = fixture.restore("b", &[]).await;
    assert_eq!(done, expected(&would.map(|(group, _)| (group, "restored"))));

    let mut now = fixture.metadata(&fixture.a).await;
    let index: BTreeSet<String> = fixture.redis.command(&["SMEMBERS", &keys.groups()]).await;
    assert_eq!(index, [keys.metadata(&fixture.a), keys.metadata(&fixture.b)].into());
    assert_eq!(fixture.hash(&keys.tombstone(&fixture.deleted_group)).await, tombstone);
    let expiring: Vec<String> = fixture.redis.command(&["SMEMBERS", &keys.tombstones()]).await;
    assert_eq!(expiring, [keys.tombstone(&fixture.deleted_group)]);
    let restored: redis::Value =
        fixture.redis.command(&["XRANGE", &keys.history(&fixture.a), "-", "+"]).await;
    let (redis::Value::Array(history), redis::Value::Array(mut restored)) = (history, restored) else {
        panic!()
    };
    assert!(format!("{:?}", restored.pop().unwrap()).contains("RESTORED"));
    assert_eq!(restored, history);

    // The restore is a new metadata write that starts a correction.
    let number = |hash: &Hash, field: &str| -> u64 { String::from_utf8_lossy(&hash[field]).parse().unwrap() };
    for field in ["revision", "liveRevision"] {
        assert_eq!(number(&now, field), number(&before, field) + 1, "{field}");
    }
    assert_ne!(now["writeId"], before["writeId"]);
    let (mut aggregate, mut aggregate_before) = (json_of(&now, "aggregate"), json_of(&before, "aggregate"));
    assert!(aggregate["metadataCorrection"].is_object());
    assert_eq!(aggregate["storeRevision"].as_u64(), Some(number(&now, "revision")));
    // Lease fields are merged into `members`, as in any full write.
    for name in ["metadataCorrection", "storeRevision", "updatedAt", "members"] {
        aggregate.as_object_mut().unwrap().remove(name);
        aggregate_before.as_object_mut().unwrap().remove(name);
    }
    assert_eq!(aggregate, aggregate_before);
    let mut rest = before;
    assert!(now.remove("restoreId").is_some_and(|id| id.len() == 32));
    for field in
        ["aggregate", "aggregateBytes", "routing", "revision", "liveRevision", "writeId", "updatedAt"]
    {
        now.remove(field);
        rest.remove(field);
    }
    assert_eq!(now, rest, "all other fields are unchanged");
    assert_eq!(rest["odd"], [0, 255, 10, 13]);
    assert!(rest.contains_key("live:m0") && rest.contains_key("live:m1"));
    assert_eq!(Tool::on(&fixture.redis).doctor().await.level("records"), Some("ok"));
}

#[tokio::test]
async fn backup_is_atomic_and_overwrites_only_with_force() {
    let fixture = Fixture::new().await;
    fixture.backup("b", &[]).await.expect_success();
    let first = std::fs::read(fixture.file("b")).unwrap();
    let run = fixture.backup("b", &[]).await;
    assert_eq!(run.code, 1);
    assert!(run.stderr.contains("--force"), "{run:?}");
    assert_eq!(std::fs::read(fixture.file("b")).unwrap(), first);
    fixture.backup("b", &["--force"]).await.expect_success();
    assert_ne!(std::fs::read(fixture.file("b")).unwrap(), first, "the timestamps differ");

    let run = fixture.tool().run(&["backup", "-"]).await.expect_success();
    let lines: Vec<Value> = run.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(lines.len(), 4);
    let header = &lines[0];
    assert_eq!(
        (&header["type"], &header["format"], &header["version"]),
        (&json!("header"), &json!("rsc-backup"), &json!(1))
    );
    assert_eq!(header["keyPrefix"], json!("redis-stream:coord"));
    assert!(header["createdAt"].as_str().unwrap().ends_with('Z'));
    assert_eq!(
        lines[1]["fields"]["aggregate"].as_str().unwrap().as_bytes(),
        fixture.metadata(&fixture.a).await["aggregate"]
    );
    assert_eq!(lines[3], json!({"type": "end", "groups": 2, "tombstones": 0}));

    // If Redis hangs during the backup, no file is left behind.
    let proxy = Proxy::start(fixture.redis.port());
    let _held = proxy.delay_next(&Keys::default().metadata(&fixture.b));
    let tool =
        Tool::at(&format!("redis://127.0.0.1:{}", proxy.port())).set("redis", "command-timeout", "300ms");
    let file = fixture.file("half");
    let run = tool.run(&["backup", file.to_str().unwrap()]).await;
    assert_eq!(run.code, 1, "{run:?}");
    let names: Vec<_> = std::fs::read_dir(fixture.directory.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(names, ["b"]);
}

#[tokio::test]
async fn backup_includes_unindexed_groups_and_reports_gaps() {
    let fixture = Fixture::new().await;
    let keys = Keys::default();
    fixture.run(&["DEL", &keys.groups()]).await;
    fixture.backup("without-index", &[]).await.expect_success();
    let groups = |name: &str| -> Vec<String> {
        let lines = fixture.lines(name);
        let groups = lines.iter().filter(|line| line["type"] == "group");
        groups.map(|line| line["consumerGroup"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(groups("without-index"), ["a", "b"]);
    fixture.run(&["SET", &keys.groups(), "no set"]).await;
    let run = fixture.backup("broken-index", &[]).await.expect_success();
    assert_eq!(groups("broken-index"), ["a", "b"], "a scan finds them all");
    assert!(run.stderr.contains("index cannot be read") && run.stderr.contains("WRONGTYPE"), "{run:?}");
    fixture.run(&["DEL", &keys.groups()]).await;
    fixture.run(&["SADD", &keys.groups(), &keys.metadata(&fixture.a), &keys.metadata(&fixture.b)]).await;

    fixture.backup("only-b", &["orders", "b"]).await.expect_success();
    assert_eq!(groups("only-b"), ["b"]);
    let run = fixture.backup("none", &["other"]).await;
    assert_eq!((run.code, groups("none").len()), (1, 0), "{run:?}");
    assert!(run.stderr.contains("no group matches"), "{run:?}");
    let run = Tool::on(&RedisServer::start()).run(&["backup", "-"]).await.expect_success();
    assert!(run.stderr.contains("there are no groups"), "{run:?}");

    fixture.run(&["HSET", &keys.metadata(&fixture.a), "revision", "x"]).await;
    fixture.run(&["DEL", &keys.metadata(&fixture.b)]).await;
    let run = fixture.backup("gaps", &[]).await;
    assert_eq!(run.code, 1, "the backup is incomplete: {run:?}");
    assert!(
        run.stderr.contains("GROUP_METADATA_MISSING") && run.stderr.contains("cannot be restored"),
        "{run:?}"
    );
    assert_eq!(groups("gaps"), ["a"], "readable groups are included");
    let (_, done) = fixture.restore("gaps", &["--force"]).await;
    assert_eq!(done, expected(&[("orders:a", "refused")]), "even with --force");
    // Groups excluded by the filter are not reported.
    fixture.run(&["HSET", &keys.metadata(&fixture.b), "revision", "x"]).await;
    let run = fixture.backup("not-concerned", &["other"]).await;
    assert!(!run.stderr.contains("cannot be restored"), "{run:?}");
}

#[tokio::test]
async fn overwriting_newer_metadata_requires_force() {
    let fixture = Fixture::new().await;
    let keys = Keys::default();
    fixture.backup("b", &[]).await.expect_success();
    let (_, done) = fixture.restore("b", &["--force"]).await;
    assert_eq!(done, expected(&[("orders:a", "unchanged"), ("orders:b", "unchanged")]));

    // One group has a newer lease write, and the other is lost.
    fixture.run(&["HSET", &keys.metadata(&fixture.a), "liveRevision", "1000", "writeId", "other"]).await;
    fixture.run(&["DEL", &keys.metadata(&fixture.b)]).await;
    let before = fixture.redis.dump(&keys.metadata(&fixture.a)).await;
    for dry_run in [&["--dry-run"][..], &[]] {
        let (run, done) = fixture.restore("b", dry_run).await;
        let outcome = if dry_run.is_empty() { "restored" } else { "would-be-restored" };
        assert_eq!(done, expected(&[("orders:a", "refused"), ("orders:b", outcome)]));
        assert!(run.stdout.contains("--force"), "{run:?}");
        assert_eq!(fixture.redis.dump(&keys.metadata(&fixture.a)).await, before);
        let mutex: bool = fixture.redis.command(&["EXISTS", &keys.mutex(&fixture.a)]).await;
        assert!(!mutex, "the mutex is released");
    }
    fixture.run(&["HSET", &keys.metadata(&fixture.a), "live:later", "{}", "left", "over"]).await;
    let (_, done) = fixture.restore("b", &["--force", "orders", "a"]).await;
    assert_eq!(done, expected(&[("orders:a", "restored")]));
    let now = fixture.metadata(&fixture.a).await;
    assert!(
        !now.contains_key("live:later") && !now.contains_key("left"),
        "fields of the replaced metadata are removed"
    );
    let text = fixture.tool().run(&["restore", fixture.file("b").to_str().unwrap()]).await;
    assert_eq!(text.code, 1);
    assert!(text.stdout.lines().all(|line| line.starts_with("refused       orders:")), "{text:?}");

    // After lost writes, the stored metadata is strictly older.
    let aged = fixture.lines("b");
    fixture.run(&["DEL", &keys.metadata(&fixture.a)]).await;
    let mut older: Value = serde_json::from_str(aged[1]["fields"]["aggregate"].as_str().unwrap()).unwrap();
    (older["storeRevision"], older["metadataVersion"]) = (json!(1), json!(1));
    fixture
        .run(&["HSET", &keys.metadata(&fixture.a), "aggregate", &older.to_string(), "revision", "1"])
        .await;
    let (_, done) = fixture.restore("b", &["orders", "a"]).await;
    assert_eq!(done, expected(&[("orders:a", "restored")]));
}

#[tokio::test]
async fn overwriting_deleted_or_corrupt_group_requires_force() {
    let fixture = Fixture::new().await;
    let keys = Keys::default();
    let (key, tombstone) = (keys.metadata(&fixture.b), keys.tombstone(&fixture.b));
    fixture.backup("b", &["orders", "b"]).await.expect_success();
    let (refused, restored) = (expected(&[("orders:b", "refused")]), expected(&[("orders:b", "restored")]));
    for broken in ["deleted", "list", "unreadable", "newer"] {
        fixture.run(&["DEL", &key, &tombstone]).await;
        match broken {
            "deleted" => {
                let names = ["streamPrefix", "orders", "consumerGroup", "b", "metadataVersion", "70"];
                fixture.run(&[&["HSET", &tombstone][..], &names].concat()).await;
            }
            "list" => fixture.run(&["RPUSH", &key, "x"]).await,
            "unreadable" => fixture.run(&["HSET", &key, "aggregate", "{", "live:x", "{"]).await,
            _ => fixture.run(&["HSET", &key, "schemaVersion", "9", "left", "over"]).await,
        }
        let before = fixture.redis.dump(&key).await;
        assert_eq!(fixture.restore("b", &[]).await.1, refused, "{broken}");
        assert_eq!(fixture.restore("b", &["--dry-run"]).await.1, refused, "{broken}");
        assert_eq!(fixture.redis.dump(&key).await, before, "{broken}");
        assert_eq!(fixture.restore("b", &["--force"]).await.1, restored, "{broken}");
        let metadata = fixture.metadata(&fixture.b).await;
        assert!(!metadata.contains_key("left") && !metadata.contains_key("live:x"), "{broken}");
        let observed =
            json_of(&metadata, "aggregate")["metadataCorrection"]["observedMetadataVersion"].clone();
        assert_eq!(observed, json!(if broken == "deleted" { 70 } else { 1 }), "{broken}");
        let exists: bool = fixture.redis.command(&["EXISTS", &tombstone]).await;
        assert!(!exists, "the tombstone is removed");
    }
    // Another group that maps to the same key is never overwritten.
    fixture.run(&["DEL", &key]).await;
    let daemon = Daemon::redis(&fixture.redis).start();
    let (one, other) = (GroupKey::new("x:y", "z").unwrap(), GroupKey::new("x", "y:z").unwrap());
    daemon.api().create_group(&one, 1).await;
    drop(daemon);
    fixture.backup("one", &["x:y"]).await.expect_success();
    fixture.run(&["FLUSHALL"]).await;
    let daemon = Daemon::redis(&fixture.redis).start();
    daemon.api().create_group(&other, 1).await;
    drop(daemon);
    let (run, done) = fixture.restore("one", &["--force"]).await;
    assert_eq!(done, expected(&[("x:y:z", "refused")]), "{run:?}");
    assert!(run.stdout.contains("x:y:z, whose name maps"), "{run:?}");
}

#[tokio::test]
async fn rejects_invalid_files() {
    let fixture = Fixture::new().await;
    fixture.backup("b", &[]).await.expect_success();
    let good = fixture.lines("b");
    fixture.run(&["FLUSHALL"]).await;
    let assert_file_rejected = async |name: &str, code: i32, part: &str| {
        let (run, done) = fixture.restore(name, &["--force"]).await;
        assert_eq!((run.code, done.len()), (code, 0), "{name}: {run:?}");
        assert!(run.stderr.contains(part), "{name}: {run:?}");
        assert_eq!(fixture.redis.contents().await.len(), 0, "{name}");
    };
    fixture.write_lines("cut", &good[..3]);
    assert_file_rejected("cut", 1, "incomplete backup").await;
    fixture.write_lines("less", &[&good[..1], &good[2..]].concat());
    assert_file_rejected("less", 1, "incomplete backup").await;
    let mut twice = [&good[..2], &good[1..]].concat();
    twice.last_mut().unwrap()["groups"] = json!(3);
    fixture.write_lines("twice", &twice);
    assert_file_rejected("twice", 1, "duplicate group orders:a on lines 2 and 3").await;
    std::fs::write(fixture.file("other"), "{\"a\": 1}\n").unwrap();
    assert_file_rejected("other", 1, "not an rsc backup").await;
    assert_file_rejected("absent", 1, "cannot read").await;
    let mut changed = good.clone();
    changed[0]["keyPrefix"] = json!("elsewhere");
    fixture.write_lines("prefix", &changed);
    assert_file_rejected("prefix", 2, "store.key-prefix").await;
    changed[0]["keyPrefix"] = good[0]["keyPrefix"].clone();
    changed[0]["version"] = json!(2);
    fixture.write_lines("later", &changed);
    assert_file_rejected("later", 1, "format version 2").await;

    // One invalid group does not prevent restoring the others.
    for (field, value) in
        [("aggregate", json!("{")), ("revision", json!("77")), ("schemaVersion", json!("2"))]
    {
        let mut changed = good.clone();
        changed[1]["fields"][field] = value;
        fixture.write_lines("corrupt", &changed);
        let (_, done) = fixture.restore("corrupt", &["--force"]).await;
        assert_eq!(done, expected(&[("orders:a", "refused"), ("orders:b", "restored")]), "{field}");
        fixture.run(&["FLUSHALL"]).await;
    }
    let mut foreign = good.clone();
    foreign[1]["consumerGroup"] = json!("renamed");
    fixture.write_lines("foreign", &foreign);
    let (run, done) = fixture.restore("foreign", &["--force"]).await;
    assert_eq!(done, expected(&[("orders:renamed", "refused"), ("orders:b", "restored")]), "{run:?}");
    let keys: Vec<String> = fixture.redis.command(&["KEYS", "*:metadata"]).await;
    assert_eq!(keys, [Keys::default().metadata(&fixture.b)]);
}

#[tokio::test]
async fn restore_waits_for_group_mutex() {
    let fixture = Fixture::new().await;
    let keys = Keys::default();
    fixture.backup("b", &["orders", "b"]).await.expect_success();
    fixture.run(&["DEL", &keys.metadata(&fixture.b)]).await;
    fixture.run(&["SET", &keys.mutex(&fixture.b), "other:token", "PX", "1500"]).await;
    let started = Instant::now();
    let (_, done) = fixture.restore("b", &[]).await;
    assert_eq!(done, expected(&[("orders:b", "restored")]));
    assert!(started.elapsed() > Duration::from_millis(800), "{:?}", started.elapsed());

    // A mutex without a TTL is capped at the configured TTL.
    fixture.run(&["DEL", &keys.metadata(&fixture.b)]).await;
    fixture.run(&["SET", &keys.mutex(&fixture.b), "other:token"]).await;
    let started = Instant::now();
    let (_, done) = fixture.restore("b", &[]).await;
    assert_eq!(done, expected(&[("orders:b", "restored")]));
    assert!(started.elapsed() > Duration::from_millis(800), "{:?}", started.elapsed());

    // The restore fails if the holder keeps renewing the mutex.
    fixture.run(&["DEL", &keys.metadata(&fixture.b)]).await;
    let mutex = keys.mutex(&fixture.b);
    let mut connection = fixture.redis.connection().await;
    let holding = tokio::spawn(async move {
        loop {
            let mut set = redis::cmd("SET");
            set.arg(&mutex).arg("other:token").arg("PX").arg(900);
            set.exec_async(&mut connection).await.unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    wait_until("the mutex is held", async || {
        fixture.redis.command::<u64>(&["EXISTS", &keys.mutex(&fixture.b)]).await == 1
    })
    .await;
    let (run, done) = fixture.restore("b", &[]).await;
    holding.abort();
    assert_eq!(done, expected(&[("orders:b", "failed")]));
    assert!(run.stdout.contains("other:token"), "{run:?}");
    assert_eq!(fixture.redis.dump(&keys.metadata(&fixture.b)).await, None);
}

/// Returns the number of `EVAL` calls.
async fn evals(redis: &RedisServer) -> u64 {
    let stats: String = redis.command(&["INFO", "commandstats"]).await;
    let line = stats.lines().find(|line| line.starts_with("cmdstat_eval:calls="));
    line.map_or(0, |line| line.split(['=', ',']).nth(1).unwrap().parse().unwrap())
}

#[tokio::test]
async fn restore_is_applied_once_despite_lost_reply() {
    let fixture = Fixture::new().await;
    let keys = Keys::default();
    fixture.backup("b", &["orders", "b"]).await.expect_success();
    fixture.run(&["DEL", &keys.metadata(&fixture.b)]).await;
    // The script runs, but its reply is dropped.
    let lossy = Proxy::start(fixture.redis.port());
    lossy.lose_replies_to("'restored'").release();
    let tool = Tool::at(&lossy.redis_url()).set("redis", "command-timeout", "500ms").set(
        "coordination",
        "mutex-ttl",
        "5s",
    );
    let file = fixture.file("b");
    let run = tool.run(&["restore", file.to_str().unwrap(), "--output", "json"]).await;
    assert_eq!(outcomes(&run.json()), expected(&[("orders:b", "restored")]), "{run:?}");
    assert!(run.stdout.contains("the reply was lost"), "{run:?}");
    let before: u64 = fixture.lines("b")[1]["fields"]["revision"].as_str().unwrap().parse().unwrap();
    let metadata = fixture.metadata(&fixture.b).await;
    assert_eq!(String::from_utf8_lossy(&metadata["revision"]), (before + 1).to_string(), "once");

    // The script is delayed and arrives after the retry has succeeded.
    fixture.run(&["DEL", &keys.metadata(&fixture.b)]).await;
    let proxy = Proxy::start(fixture.redis.port());
    let mut held = proxy.delay_next("'restored'");
    let tool = Tool::at(&format!("redis://127.0.0.1:{}", proxy.port()));
    let tool = tool.set("redis", "command-timeout", "500ms").set("coordination", "mutex-ttl", "5s");
    let arguments = ["restore", file.to_str().unwrap(), "--output", "json"];
    let late = async {
        held.reached().await;
        wait_until("the retry has restored the group", async || {
            fixture.redis.dump(&keys.metadata(&fixture.b)).await.is_some()
        })
        .await;
        let done = fixture.redis.dump(&keys.metadata(&fixture.b)).await;
        let before = evals(&fixture.redis).await;
        held.release();
        wait_until("the late script has run", async || evals(&fixture.redis).await > before).await;
        done
    };
    let (run, done) = tokio::join!(tool.run(&arguments), late);
    assert_eq!(outcomes(&run.json()), expected(&[("orders:b", "restored")]), "{run:?}");
    assert_eq!(fixture.redis.dump(&keys.metadata(&fixture.b)).await, done, "the late script changes nothing");
}

#[tokio::test]
async fn rejected_write_changes_nothing() {
    let fixture = Fixture::new().await;
    let keys = Keys::default();
    fixture.backup("b", &[]).await.expect_success();
    fixture.run(&["HSET", &keys.metadata(&fixture.a), "liveRevision", "1000"]).await;
    fixture.run(&["DEL", &keys.metadata(&fixture.b)]).await;
    let before = fixture.redis.contents().await;
    // The user can take the mutex but cannot write the metadata.
    fixture.run(&["ACL", "SETUSER", "anna", "on", ">pw", "~*", "+@all", "-hset"]).await;
    let tool = Tool::at(&format!("redis://anna:pw@127.0.0.1:{}", fixture.redis.port()));
    let file = fixture.file("b");
    let run = tool.run(&["restore", file.to_str().unwrap(), "--force", "--output", "json"]).await;
    assert_eq!(outcomes(&run.json()), expected(&[("orders:a", "failed"), ("orders:b", "failed")]), "{run:?}");
    assert_eq!(fixture.redis.contents().await, before);
}
