//! The load that the coordinator puts on Redis, and recovery from `SCRIPT FLUSH`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use rsc_protocol::admin::GroupState;
use rsc_protocol::keys::{Keys, fence_key};
use rsc_protocol::{GroupKey, HeartbeatRequest, Status};
use rsc_testkit::{Api, Daemon, DaemonBuilder, Member, RedisServer, heartbeat_until_stable, wait_until};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Cumulative server statistics.
#[derive(Debug)]
struct Usage {
    /// Calls by command, including those made by scripts.
    calls: BTreeMap<String, u64>,
    bytes_received: u64,
}

impl Usage {
    async fn of(redis: &RedisServer) -> Self {
        let info: String = redis.command(&["INFO", "everything"]).await;
        let mut usage = Usage { calls: BTreeMap::new(), bytes_received: 0 };
        for (name, value) in info.lines().filter_map(|line| line.split_once(':')) {
            if let Some(command) = name.strip_prefix("cmdstat_") {
                let calls = value.strip_prefix("calls=").unwrap().split(',').next().unwrap();
                usage.calls.insert(command.to_owned(), calls.parse().unwrap());
            } else if name == "total_net_input_bytes" {
                usage.bytes_received = value.parse().unwrap();
            }
        }
        usage
    }

    /// Returns the calls since `before`, excluding the test's own.
    fn calls_since(&self, before: &Usage) -> BTreeMap<&str, u64> {
        let since = |(command, calls): (&String, &u64)| calls - before.calls.get(command).unwrap_or(&0);
        self.calls
            .iter()
            .map(|(command, calls)| (command.as_str(), since((command, calls))))
            .filter(|(command, calls)| *calls > 0 && !is_measurement_overhead(command))
            .collect()
    }
}

fn is_measurement_overhead(command: &str) -> bool {
    command == "info" || command.starts_with("client") || command == "hello" || command == "select"
}

/// The lag sampler has its own budget, which `tests/operator/api/lag.rs` checks.
fn without_sampler(redis: &RedisServer) -> DaemonBuilder {
    Daemon::redis(redis).long_lease().set("lag", "sample-interval", "0s")
}

/// Returns the `MONITOR` output produced while `action` runs.
async fn monitor(redis: &RedisServer, action: impl AsyncFnOnce()) -> Vec<String> {
    let stream = TcpStream::connect(("127.0.0.1", redis.port())).await.unwrap();
    let mut stream = BufReader::new(stream);
    stream.write_all(b"MONITOR\r\n").await.unwrap();
    let mut lines = stream.lines();
    assert_eq!(lines.next_line().await.unwrap().unwrap(), "+OK");
    action().await;
    redis.command::<String>(&["ECHO", "end-of-monitor"]).await;
    let mut commands = Vec::new();
    loop {
        let line = lines.next_line().await.unwrap().unwrap();
        if line.contains("end-of-monitor") {
            return commands;
        }
        commands.push(line);
    }
}

/// One line of `MONITOR`, such as `1.5 [0 lua] "HMGET" "key" "field"`.
#[derive(Debug)]
struct MonitoredCommand {
    /// In lower case.
    name: String,
    arguments: Vec<String>,
    is_from_script: bool,
}

impl MonitoredCommand {
    fn parse(line: &str) -> Self {
        let (origin, quoted) = line.split_once(r#"] ""#).unwrap();
        let mut words = quoted.trim_end_matches('"').split(r#"" ""#);
        MonitoredCommand {
            name: words.next().unwrap().to_lowercase(),
            arguments: words.map(str::to_owned).collect(),
            is_from_script: origin.ends_with(" lua"),
        }
    }
}

#[tokio::test]
async fn steady_heartbeat_writes_only_the_lease() {
    const HEARTBEATS: u64 = 50;
    let redis = RedisServer::start();
    let daemon = without_sampler(&redis).set("coordination", "index-refresh-interval", "1h").start();
    let api = daemon.api();
    // The snapshot must be much larger than the write budget of a heartbeat.
    let group = api.create_stream("orders", 200).await;
    let mut members: Vec<Member> =
        (0..20).map(|index| Member::new(&api, &group, &format!("m{index}"))).collect();
    heartbeat_until_stable(&api, &group, &mut members).await;
    for member in &mut members {
        member.heartbeat().await;
    }
    let key = Keys::default().metadata(&group);
    let snapshot_len: i64 = redis.command(&["HSTRLEN", &key, "aggregate"]).await;
    assert!(snapshot_len > 10_000, "{snapshot_len}");
    let snapshot = redis.snapshot(&group).await.unwrap();

    let before = Usage::of(&redis).await;
    for index in 0..HEARTBEATS {
        let member = &mut members[index as usize % 20];
        let owned = member.owned.clone();
        let response = member.heartbeat().await;
        assert_eq!((response.status, &member.owned), (Status::Ok, &owned));
    }
    let after = Usage::of(&redis).await;
    let calls = after.calls_since(&before);
    let scripts = calls.get("evalsha").unwrap_or(&0) + calls.get("eval").unwrap_or(&0);
    assert!(scripts <= HEARTBEATS * 2, "{scripts} scripts for {HEARTBEATS} heartbeats: {calls:?}");
    assert_eq!(calls.get("hset"), Some(&HEARTBEATS), "each renews a lease: {calls:?}");
    assert_eq!((calls.get("hgetall"), calls.get("xadd")), (None, None), "{calls:?}");
    // The budget includes keys, tokens and RESP framing.
    let bytes = (after.bytes_received - before.bytes_received) / HEARTBEATS;
    assert!(bytes < 2_048, "a heartbeat sent {bytes} bytes to redis");

    let written = monitor(&redis, async || {
        members[7].heartbeat().await;
    })
    .await;
    let written: Vec<String> = written.into_iter().filter(|line| line.contains(r#" lua] "HSET" "#)).collect();
    assert_eq!(written.len(), 1, "{written:?}");
    assert!(written[0].len() < 1_024, "{written:?}");
    assert_eq!(redis.snapshot(&group).await.unwrap(), snapshot);
}

#[tokio::test]
async fn version_is_not_polled_while_every_member_has_a_long_poll() {
    let redis = RedisServer::start();
    let daemon = without_sampler(&redis)
        .set("coordination", "index-refresh-interval", "1h")
        .set("coordination", "heartbeat-interval", "1500ms")
        .start();
    let api = daemon.api();
    let group = api.create_stream("orders", 1).await;
    let mut member = Member::new(&api, &group, "a");
    member.heartbeat().await;
    member.heartbeat().await;

    let poll = HeartbeatRequest { wait_ms: Some(1_500), ..member.request() };
    let started = Instant::now();
    let mut reads = monitor(&redis, async || drop(member.send(&poll).await)).await;
    assert!(started.elapsed().as_secs() >= 1, "the heartbeat was not parked");
    reads.retain(|line| line.contains(r#""HMGET""#) && !line.contains(" lua] "));
    // Polling would take twelve reads. A periodic job can add one of its own.
    assert!(reads.len() <= 2, "{reads:?}");
}

#[tokio::test]
async fn idle_groups_are_only_polled() {
    const STREAMS: usize = 2;
    /// Longer than the slowest interval of a background job, which is 10 s.
    const IDLE_OBSERVATION: Duration = Duration::from_secs(11);
    let redis = RedisServer::start();
    let daemon = without_sampler(&redis).start();
    let api = daemon.api();
    let empty = api.create_stream("orders", 8).await;
    let left = api.create_stream("parcels", 8).await;
    let first_fences = [fence_key("orders", 0), fence_key("parcels", 0)];
    let mut member = Member::new(&api, &left, "a");
    member.heartbeat().await;
    member.heartbeat().await;
    member.leave().await;
    for group in [&empty, &left] {
        assert_eq!(api.group(group).await.state, GroupState::Empty);
        // Even an idle group is loaded once.
        wait_until("the actor has loaded the group", async || {
            let view = api.actor_status(group).await;
            view["transactions"].as_u64().is_some_and(|count| count > 0) && view["state"] == "IDLE"
        })
        .await;
    }
    // Trimming runs scripts of its own. Each of its passes starts by reading the stream settings.
    redis.remove_retention();
    let before = Usage::of(&redis).await;
    wait_until("retention has seen that it is off", async || {
        Usage::of(&redis).await.calls_since(&before).get("hgetall").is_some_and(|reads| *reads >= 5)
    })
    .await;

    let started = Instant::now();
    let lines = monitor(&redis, async || tokio::time::sleep(IDLE_OBSERVATION).await).await;
    let seconds = started.elapsed().as_secs() as usize;
    let commands = lines.iter().map(|line| MonitoredCommand::parse(line));
    let commands = commands.filter(|command| !is_measurement_overhead(&command.name));
    let (from_scripts, direct): (Vec<_>, Vec<_>) = commands.partition(|command| command.is_from_script);
    let (scripts, polls): (Vec<_>, Vec<_>) =
        direct.iter().partition(|command| command.name.starts_with("eval"));

    // Two jobs read each stream's fences: the epochs at most every 5 s, and the marks of full shards every 10 s.
    let reads_of = |field: &str| {
        let reads_field = |command: &&MonitoredCommand| {
            first_fences.iter().any(|fence| command.arguments == [fence.as_str(), field])
        };
        from_scripts.iter().filter(reads_field).count()
    };
    let epoch_checks = reads_of("epoch");
    let mark_checks = reads_of("fullAt");
    assert!(epoch_checks <= STREAMS * (seconds / 5 + 1), "{epoch_checks} checks in {seconds} s");
    assert!(mark_checks <= STREAMS * (seconds / 10 + 1), "{mark_checks} checks in {seconds} s");
    // A check of the epochs first loads the group. The observation can end between the two.
    let group_loads = epoch_checks + 1;
    assert!(scripts.len() <= group_loads + epoch_checks + mark_checks, "unexpected scripts: {scripts:#?}");

    for poll in &polls {
        assert!(
            ["smembers", "hmget", "hgetall"].contains(&poll.name.as_str()),
            "unexpected command: {poll:?}"
        );
    }
    let count = |name: &str| polls.iter().filter(|poll| poll.name == name).count();
    let index_polls = count("smembers");
    assert!(index_polls >= 10, "{index_polls}");
    // Each index poll also reads each group's version.
    assert!(count("hmget") <= STREAMS * (index_polls + 1), "{polls:#?}");
    // Retention reads the stream settings at the same interval, whatever the number of groups.
    assert!(count("hgetall") <= index_polls + index_polls / 4, "{polls:#?}");
}

#[tokio::test]
async fn script_flushes_do_not_fail_heartbeats() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let groups = [api.create_stream("orders", 8).await, api.create_stream("parcels", 8).await];
    let (done, flushed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU32::new(0)));
    let flushing = {
        let (mut connection, done, flushed) = (redis.connection().await, done.clone(), flushed.clone());
        tokio::spawn(async move {
            while !done.load(Ordering::SeqCst) {
                redis::cmd("SCRIPT").arg("FLUSH").exec_async(&mut connection).await.unwrap();
                flushed.fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_micros(500)).await;
            }
        })
    };
    let mut running = JoinSet::new();
    for index in 0..8 {
        let (api, group, flushed) = (api.clone(), groups[index % 2].clone(), flushed.clone());
        running.spawn(heartbeats_until_flushed(api, group, format!("m{index}"), flushed));
    }
    running.join_all().await;
    // Creation and deletion use different scripts.
    api.try_create_stream("invoices", 2).await.success();
    let body = serde_json::json!({"requestedBy": "test", "reason": "test"});
    api.delete("/coord/v1/streams/invoices/groups/invoices", &body).await.success();
    done.store(true, Ordering::SeqCst);
    flushing.await.unwrap();
    let flushes = flushed.load(Ordering::SeqCst);
    assert!(flushes > 100, "{flushes}");
    let after = Usage::of(&redis).await;
    assert!(after.calls["eval"] > 50, "too few scripts were reloaded: {after:?}");
}

/// Sends at least 60 heartbeats, and continues until there have been 200 flushes.
async fn heartbeats_until_flushed(api: Api, group: GroupKey, id: String, flushed: Arc<AtomicU32>) {
    let mut member = Member::new(&api, &group, &id);
    let deadline = Instant::now() + Duration::from_mins(1);
    let mut sent = 0;
    while sent < 60 || flushed.load(Ordering::SeqCst) <= 200 {
        assert!(Instant::now() < deadline, "timed out waiting for 200 flushes");
        sent += 1;
        let response = member.heartbeat().await;
        assert_eq!(response.status, Status::Ok, "{response:?}");
    }
}
