//! `rsc consume`.

use std::process::{Command, Stdio};

use rsc_testkit::{ChildGuard, wait_until};
use rustix::process::Signal;

use super::fixture::{Fixture, finish, spawn};
use crate::support::{add_message, add_messages, pending_entries, set_rebalance_timeout, setup_with};

#[tokio::test]
async fn consumes_until_signal_and_releases_shards() {
    let fixture = Fixture::new(3).await;
    let mut consumer = fixture.consume(&["--member-id", "c", "--concurrency", "3"]);
    wait_until("the shards are assigned", async || fixture.events("assigned").len() == 3).await;
    add_messages(&fixture.redis, 3, 0..30).await;
    wait_until("all messages are handled", async || fixture.events("handled").len() == 30).await;
    consumer.signal(Signal::TERM);
    let (exit_code, stderr) = finish(consumer).await;
    assert_eq!(exit_code, Some(0), "{stderr}");
    assert!(stderr.contains("handled 30 messages; released 3 shards, abandoned 0"), "{stderr}");
    assert_eq!(fixture.events("assigned").len(), fixture.events("revoked").len(), "{:?}", fixture.log());
    let line = &fixture.events("handled")[0];
    assert_eq!(line["member"], "c");
    assert_eq!(line["deliveries"], 1);
    assert!(line["fencingToken"].as_u64().unwrap() > 0 && line["atUs"].as_u64().unwrap() > 0, "{line}");
    assert!(line["stream"].as_str().unwrap().starts_with("orders:"), "{line}");
    for shard in 0..3 {
        assert_eq!(pending_entries(&fixture.redis, shard).await, []);
    }
}

#[tokio::test]
async fn requires_a_destination_before_it_connects() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
    command.args(["consume", "orders", "g", "--count", "1"]).stderr(Stdio::piped());
    command.arg(format!("--coordinator=http://{address}")).arg(format!("--redis-url=redis://{address}"));
    let (exit_code, stderr) = finish(spawn(&mut command)).await;
    assert!(exit_code == Some(2) && stderr.contains("rsc tail orders"), "{exit_code:?}: {stderr}");
    assert!(listener.accept().is_err());
}

#[tokio::test]
async fn second_signal_aborts_handler() {
    let fixture = Fixture::new(1).await;
    add_messages(&fixture.redis, 1, 0..1).await;
    let mut consumer = fixture.consume(&["--handler-delay", "10m", "--drain-timeout", "10m"]);
    wait_until("a message is being handled", async || fixture.events("delivered").len() == 1).await;
    consumer.signal(Signal::TERM);
    wait_until("the process is leaving", async || {
        let path = "/coord/v1/monitoring/streams/orders/groups/g/members";
        fixture.daemon.api().get(path).await.success()["members"][0]["state"] == "LEAVING"
    })
    .await;
    // Signals in quick succession count as one, so keep sending.
    wait_until("the process exits", async || {
        consumer.signal(Signal::INT);
        consumer.has_exited()
    })
    .await;
    let (exit_code, stderr) = finish(consumer).await;
    assert_eq!(exit_code, Some(1), "{stderr}");
    assert!(stderr.contains("aborted by a second signal"), "{stderr}");
    assert_eq!(pending_entries(&fixture.redis, 0).await.len(), 1);
}

/// Tools such as `timeout` signal both the process and its process group.
#[tokio::test]
async fn back_to_back_signals_count_as_one() {
    let fixture = Fixture::new(1).await;
    add_messages(&fixture.redis, 1, 0..1).await;
    let mut consumer = fixture.consume(&["--handler-delay", "500ms"]);
    wait_until("a message is being handled", async || fixture.events("delivered").len() == 1).await;
    consumer.signal(Signal::TERM);
    consumer.signal(Signal::INT);
    let output = consumer.wait().await;
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!((fixture.events("handled").len(), fixture.events("revoked").len()), (1, 1));
}

#[tokio::test]
async fn count_limit_does_not_dead_letter_declined_messages() {
    let fixture = Fixture::new(4).await;
    add_messages(&fixture.redis, 4, 0..80).await;
    let dead_letter_args = ["--max-deliveries", "1", "--concurrency", "4"];
    for (count, so_far) in [(5, 5), (10, 15)] {
        let (count, work) = (count.to_string(), ["--handler-delay", "20ms", "--count"]);
        let output = fixture.consume(&[&dead_letter_args[..], &work, &[&count]].concat()).wait().await;
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        assert_eq!(fixture.events("handled").len(), so_far);
    }
    let mut consumer = fixture.consume(&dead_letter_args);
    wait_until("all messages are handled", async || fixture.events("handled").len() == 80).await;
    consumer.signal(Signal::TERM);
    consumer.wait().await;
    assert_eq!(fixture.redis.command::<i64>(&["XLEN", "orders:g:dlq"]).await, 0);
}

#[tokio::test]
async fn exits_3_if_release_is_unconfirmed() {
    let mut fixture = Fixture::with_lease(2, 20_000).await;
    add_messages(&fixture.redis, 2, 0..4).await;
    let mut consumer = fixture.consume(&[]);
    wait_until("all messages are handled", async || fixture.events("handled").len() == 4).await;
    fixture.daemon.kill();
    consumer.signal(Signal::TERM);
    let (exit_code, stderr) = finish(consumer).await;
    assert_eq!(exit_code, Some(3), "{stderr}");
    assert!(stderr.contains("release not confirmed by the coordinator"), "{stderr}");
}

#[tokio::test]
async fn fail_every_causes_redeliveries() {
    let fixture = Fixture::new(1).await;
    add_messages(&fixture.redis, 1, 0..20).await;
    let arguments = ["--count", "20", "--fail-every", "5", "--max-retry-delay", "100ms"];
    let output = fixture.consume(&arguments).wait().await;
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert_eq!((fixture.events("failed").len(), fixture.events("handled").len()), (4, 20));
    let again = fixture.events("handled").iter().filter(|line| line["deliveries"] == 2).count();
    assert_eq!(again, 4);
}

#[tokio::test]
async fn warns_about_slow_handler() {
    let fixture = Fixture::new(1).await;
    let id = add_message(&fixture.redis, 0, 0).await;
    let arguments = ["--handler-delay", "10m", "--stalled-after", "300ms"];
    let _running = fixture.spawn_observed(fixture.command("consume", &arguments));
    let expected = format!(
        "its key is blocked stream=\"orders\" group=\"g\" shard=\"orders:0\" id={id} threshold_ms=300"
    );
    wait_until("the warning is logged", async || fixture.stderr().contains(&expected)).await;
}

#[tokio::test]
async fn exits_2_on_invalid_arguments() {
    let fixture = Fixture::new(1).await;
    if !fixture.redis.has_command("XACKDEL").await {
        let (code, stderr) = finish(fixture.consume(&["--ack-mode", "xackdel"])).await;
        assert!(code == Some(2) && stderr.contains("the server does not support XACKDEL"), "{stderr}");
    }
    for (arguments, expected) in [
        (&["--concurrency", "0"][..], "error: --concurrency: must be between 1 and 1000"),
        (&["--redis-mode", "cluster"], "--redis-mode is cluster, but"),
        (&["--redis-mode", "cluster"], "set --redis-mode to standalone"),
        (&["--redis-username", "u", "--redis-password", "p"], "check --redis-username and --redis-password"),
        (&["--redis-username", "u"], "--redis-username: requires --redis-password"),
        (&["--redis-mode", "sentinel"], "--sentinel-master"),
        (&["--max-deliveries", "0"], "error: --max-deliveries: "),
        (&["--coordinator", "ftp://user:secret@x"], "error: --coordinator: the URL must start with"),
        (&["--max-buffer-bytes", "0"], "error: --max-buffer-bytes: "),
        (&["--retry-delay", "soon"], "--retry-delay"),
        (&["--log-filter", "=="], "--log-filter"),
        (&["--count", "0"], "--count"),
        (&["--redis-ca-file", "/nowhere/ca.pem"], "error: --redis-ca-file: is for TLS"),
        (&["--redis-server-name", "redis"], "error: --redis-server-name: is for TLS"),
        (&["--redis-node-mapping", "a=b:1"], "error: --redis-node-mapping: \"a\" is not host:port"),
        (&["--redis-connect-timeout", "0s"], "error: --redis-connect-timeout: must be at least 1ms"),
        (&["--max-retry-delay", "0s"], "--max-retry-delay: "),
        (&["--coordinator-ca-file", "/nowhere/ca.pem"], "https://"),
        (&["--member-id", ""], "--member-id: must not be empty"),
        (&["--coordinator", "http://x:1/coord/v1"], "must not include /coord/v1; use http://x:1\n"),
        (&["--redis-url", "redis://"], "--redis-url: not a redis URL (missing or invalid host); expected"),
    ] {
        let (exit_code, stderr) = finish(fixture.consume(arguments)).await;
        assert_eq!(exit_code, Some(2), "{arguments:?}: {stderr}");
        assert!(stderr.contains(expected), "{arguments:?}: {stderr}");
    }
}

#[tokio::test]
async fn exits_1_on_duplicate_member_id() {
    let fixture = Fixture::new(1).await;
    let mut one = fixture.consume(&["--member-id", "same"]);
    wait_until("the process has the shard", async || fixture.events("assigned").len() == 1).await;
    let mut other = fixture.consume(&["--member-id", "same"]);
    wait_until("one of them has exited", async || one.has_exited() || other.has_exited()).await;
    let output = if one.has_exited() { one.wait().await } else { other.wait().await };
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("error: the coordinator rejected consumer same: INVALID_REQUEST"), "{stderr}");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "writes to /dev/full")]
async fn stops_when_log_write_fails() {
    let fixture = Fixture::new(1).await;
    add_messages(&fixture.redis, 1, 0..100).await;
    let running = spawn(&mut fixture.command("consume", &["--log", "/dev/full"]));
    let (exit_code, stderr) = finish(running).await;
    assert_eq!(exit_code, Some(1), "{stderr}");
    assert!(stderr.contains("error: --log output is incomplete: No space left on device"), "{stderr}");
    assert!(stderr.contains("handled 0 messages"), "{stderr}");
}

#[tokio::test]
async fn ignores_sighup_without_a_terminal() {
    let fixture = Fixture::new(1).await;
    let mut running = fixture.spawn_observed(fixture.command("consume", &["--status-listen=127.0.0.1:0"]));
    fixture.wait_for_status("/readyz", "UP").await;
    running.signal(Signal::HUP);
    wait_until("the signal arrives", async || fixture.stderr().contains("ignoring SIGHUP")).await;
    fixture.wait_for_status("/readyz", "UP").await;
    running.signal(Signal::TERM);
    assert_eq!(running.wait().await.status.code(), Some(0));
    assert!(!fixture.stderr().contains("actix_server"), "{}", fixture.stderr());
}

#[tokio::test]
async fn logs_missing_group() {
    let fixture = Fixture::new(1).await;
    let mut running =
        fixture.spawn_observed(fixture.command_for("consume", "missing", &fixture.daemon.url(), &[]));
    wait_until("the error is logged", async || {
        let stderr = fixture.stderr();
        stderr.contains("use one that does (g), or create it with `rsc create orders missing`")
    })
    .await;
    assert!(fixture.stderr().lines().next().unwrap().contains("consumer group does not exist"));
    running.signal(Signal::TERM);
    assert_eq!(running.wait().await.status.code(), Some(0));
}

#[tokio::test]
async fn names_missing_stream_before_missing_permission() {
    let fixture = Fixture::new(1).await;
    fixture.redis.exec(&["ACL", "SETUSER", "app", "on", ">secret", "~orders:*", "+@all"]);
    let redis = format!("redis://app:secret@127.0.0.1:{}", fixture.redis.port());
    for arguments in [&["consume", "ordres", "g", "--discard"][..], &["produce", "ordres", "--count", "1"]] {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("stderr");
        let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
        command.args(arguments).env("RSC_REDIS_URL", &redis).env("RSC_COORDINATOR", fixture.daemon.url());
        let child = command.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap();
        let _running = rsc_testkit::ChildGuard::new(child);
        let stderr = || std::fs::read_to_string(&log).unwrap();
        wait_until("a line is logged", async || stderr().contains('\n')).await;
        let first_line = stderr().lines().next().unwrap().to_owned();
        assert!(first_line.contains("stream ordres does not exist"), "{first_line}");
        assert!(first_line.contains("`rsc create ordres "), "{first_line}");
    }
}

#[tokio::test]
async fn logs_deleted_stream_once() {
    let fixture = Fixture::new(1).await;
    let mut running = fixture.spawn_observed(fixture.command("consume", &[]));
    let info = async |section: &str, field: &str| {
        let text: String = fixture.redis.command(&["INFO", section]).await;
        text.lines().find(|line| line.starts_with(field)).unwrap_or_default().to_owned()
    };
    wait_until("a read waits", async || info("clients", "blocked_clients").await == "blocked_clients:1")
        .await;
    fixture.redis.command::<i64>(&["DEL", "orders:0"]).await;
    wait_until("the failure is logged", async || fixture.stderr().contains("is missing")).await;
    let failures = async || -> u64 {
        let errors = info("errorstats", "errorstat_NOGROUP").await;
        errors.rsplit('=').next().and_then(|count| count.parse().ok()).unwrap_or(0)
    };
    let before = failures().await;
    wait_until("more reads have failed", async || failures().await >= before + 2).await;
    running.signal(Signal::TERM);
    running.wait().await;
    let stderr = fixture.stderr();
    assert_eq!(stderr.matches("shard stream or consumer group is missing").count(), 1, "{stderr}");
    assert!(!stderr.contains("shard read failed; retrying"), "{stderr}");
}

#[tokio::test]
async fn outage_of_redis_is_logged_once_for_all_shards_and_so_is_its_end() {
    const SHARDS: u32 = 4;
    let fixture = Fixture::new(SHARDS).await;
    let _running = fixture.spawn_observed(fixture.command("consume", &["--log-filter=rsc_client=debug"]));
    let count = |text: &str| fixture.stderr().matches(text).count();
    wait_until("every shard is read", async || count("shard assigned") == SHARDS as usize).await;

    fixture.redis.exec(&["SAVE"]);
    fixture.redis.kill();
    let have_all_failed = async || count("shard read failed too") >= SHARDS as usize - 1;
    wait_until("every shard has failed", have_all_failed).await;
    fixture.redis.start_again();
    wait_until("the recovery is logged", async || count("shard reads recovered") > 0).await;
    assert_eq!(count("shard read failed; retrying"), 1, "{}", fixture.stderr());
}

#[tokio::test]
async fn rejects_log_to_closed_stdout() {
    let fixture = Fixture::new(1).await;
    for (subcommand, redirect, code) in
        [("consume", ">&-", 2), ("produce", ">&-", 2), ("produce", ">/dev/null", 0)]
    {
        let mut shell = Command::new("sh");
        let rsc = env!("CARGO_BIN_EXE_rsc");
        shell.args(["-c", &format!("exec \"$@\" {redirect}"), "sh", rsc, subcommand, "orders", "g"]);
        shell.args([
            "--coordinator",
            &fixture.daemon.url(),
            "--redis-url",
            &fixture.redis.url(),
            "--log",
            "-",
        ]);
        shell.args((subcommand == "produce").then_some(["--count", "1"]).iter().flatten());
        shell.env_remove("RSC_TOKEN").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let (exit_code, stderr) = finish(ChildGuard::new(shell.spawn().unwrap())).await;
        assert_eq!(exit_code, Some(code), "{subcommand} {redirect}: {stderr}");
        assert_eq!(stderr.contains("--log -: standard output is closed"), code == 2, "{stderr}");
    }
    assert_eq!(fixture.redis.command::<usize>(&["XLEN", "orders:0"]).await, 1);
}

#[tokio::test]
async fn exits_3_if_shards_are_abandoned() {
    let fixture = Fixture::new(1).await;
    add_messages(&fixture.redis, 1, 0..1).await;
    let mut consumer = fixture.consume(&["--handler-delay", "10m", "--drain-timeout", "100ms"]);
    wait_until("a message is being handled", async || fixture.events("delivered").len() == 1).await;
    consumer.signal(Signal::TERM);
    let (exit_code, stderr) = finish(consumer).await;
    assert_eq!(exit_code, Some(3), "{stderr}");
    assert!(stderr.contains("released 0 shards, abandoned 1"), "{stderr}");
    let help = fixture.consume(&["--help"]).wait().await;
    let help = String::from_utf8(help.stdout).unwrap();
    assert!(help.contains("Exit codes: 0 clean shutdown") && help.contains("3 unclean shutdown"), "{help}");
}

#[tokio::test]
async fn warns_if_the_groups_rebalance_timeout_is_too_short() {
    let fixture = Fixture::new(1).await;
    set_rebalance_timeout(&fixture.daemon, 120_000).await;
    let _running = fixture.spawn_observed(fixture.command("consume", &[]));
    wait_until("the warning is logged", async || fixture.stderr().contains("rebalance timeout is too short"))
        .await;
}

#[tokio::test]
async fn dead_letter_error_names_key() {
    let fixture = Fixture::new(1).await;
    add_messages(&fixture.redis, 1, 0..1).await;
    fixture.redis.command::<String>(&["SET", "orders:g:dlq", "x"]).await;
    let dead = ["--max-deliveries", "1"];
    let failing = ["--fail-every", "1", "--max-retry-delay", "50ms", "--log-filter", "error"];
    let _running = fixture.spawn_observed(fixture.command("consume", &[&dead[..], &failing].concat()));
    wait_until("the error is logged", async || {
        fixture.stderr().contains("key orders:g:dlq is not a stream for dead letters (WRONGTYPE); move it")
    })
    .await;
}

#[tokio::test]
async fn handles_the_highest_id_and_escapes_its_output() {
    let fixture = Fixture::new(1).await;
    let (id, key) = (format!("{0}-{0}", u64::MAX), "k\u{9b}2J\u{202e}");
    fixture.redis.exec(&["XADD", "orders:0", &id, "rsc-key", key]);
    let mut consumer = fixture.consume(&["--member-id", "m\u{202e}", "--max-retry-delay", "50ms"]);
    wait_until("the message is handled", async || fixture.events("handled").len() == 1).await;
    // On Redis 6.2, each of the periodic permission checks counts as one failed call of both commands.
    let failed_pending_reads = || {
        let statistics = fixture.redis.info("commandstats").unwrap();
        let failed_calls = |name: &str| -> i64 {
            let count = statistics.get(name).and_then(|line| line.split_once("failed_calls="));
            count.map_or(0, |(_, count)| count.parse().unwrap())
        };
        failed_calls("cmdstat_xpending") - failed_calls("cmdstat_xclaim")
    };
    let failed_at_startup = failed_pending_reads();
    let reads = || fixture.redis.call_count("xreadgroup") + fixture.redis.call_count("xread");
    let before = reads();
    wait_until("the shard is read again", async || reads() > before + 3).await;
    consumer.signal(Signal::TERM);
    let (_, stderr) = finish(consumer).await;
    assert_eq!(fixture.events("handled")[0]["key"], key);
    let output = std::fs::read_to_string(fixture.path("log")).unwrap() + &stderr;
    assert!(!output.contains(['\u{9b}', '\u{202e}']) && !stderr.contains("WARN"), "{output:?}");
    assert_eq!(failed_pending_reads(), failed_at_startup);
}

#[tokio::test]
async fn warns_when_the_coordinator_keeps_requesting_retries() {
    let (redis, daemon, ..) =
        setup_with(1, |daemon| daemon.long_lease().set("coordination", "mutex-acquire-timeout", "50ms"))
            .await;
    redis.exec(&["SET", "redis-stream:coord:{orders:g}:mutex", "other"]);
    let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
    command.args(["consume", "orders", "g", "--coordinator", &daemon.url(), "--redis-url", &redis.url()]);
    let log = tempfile::NamedTempFile::new().unwrap();
    let _consumer = spawn(command.arg("--discard").stderr(log.reopen().unwrap()));
    wait_until("the consumer warns", async || {
        std::fs::read_to_string(log.path()).unwrap().contains("coordinator keeps requesting retries")
    })
    .await;
}

mod long {
    use std::time::{Duration, Instant};

    use super::*;

    const KUBERNETES_GRACE_PERIOD: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn default_drain_ends_within_the_grace_period_of_kubernetes() {
        let fixture = Fixture::new(1).await;
        add_messages(&fixture.redis, 1, 0..1).await;
        let mut consumer = fixture.consume(&["--handler-delay", "10m"]);
        wait_until("a message is being handled", async || fixture.events("delivered").len() == 1).await;
        let signalled_at = Instant::now();
        consumer.signal(Signal::TERM);
        finish(consumer).await;
        assert!(signalled_at.elapsed() < KUBERNETES_GRACE_PERIOD, "{:?}", signalled_at.elapsed());
        assert_eq!(fixture.members().await[0]["state"], "EXPIRED");
    }
}
