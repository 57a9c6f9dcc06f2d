//! Exit codes, coordinator failover and shell completions.

use rsc_testkit::{Cli, DEADLINE, Daemon, RedisServer, Stream, start_web_server, wait_until};

const UNREACHABLE: &str = "http://127.0.0.1:9";

#[tokio::test]
async fn maps_failures_to_exit_codes() {
    let daemon = Daemon::with_own_redis().long_lease().start();
    Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let cli = Cli::for_daemon(&daemon);
    let reason = ["--reason", "r"];
    for (arguments, code, expected) in [
        (vec!["groups", "--no-such-flag"], 2, "--no-such-flag"),
        (vec!["dlq", "purge", "orders/g", "--all"], 2, "--reason"),
        (vec!["scale", "orders", "-1", "--reason", "r"], 2, "INVALID_REQUEST"),
        (vec!["scale", "orders", "3", "--reason", "a\nb"], 2, "INVALID_REQUEST"),
        (vec!["groups", "--coordinator", "host:80"], 2, "http://"),
        (vec!["describe", "..", "g"], 2, "not a valid URL path segment"),
        (vec!["groups", "--user", "me"], 2, "RSC_PASSWORD"),
        (vec!["groups", "--user", "me", "--token", "t"], 2, "cannot be used with"),
        (vec!["groups", "--coordinator-ca-file", "/x"], 2, "https://"),
        (vec!["describe", "orders", "nope"], 3, "GROUP_NOT_FOUND"),
        (vec!["scale", "nope", "3", "--reason", "r"], 3, "STREAM_NOT_FOUND"),
        (vec!["rollback", "orders", "g", "nope", "--reason", "r"], 3, "MIGRATION_NOT_FOUND"),
        (vec!["evict", "orders", "g", "nope", "--reason", "r"], 3, "nope"),
        (vec!["describe", "orders", "g", "--shard", "2"], 3, "shard 2"),
        (vec!["describe", "orders", "g", "--member", "m"], 3, "no member \"m\""),
        (vec!["create", "orders"], 4, "to add a group, run rsc create orders GROUP"),
        (vec!["create", "orders", "g"], 4, "GROUP_ALREADY_EXISTS"),
        (vec!["groups", "--coordinator", UNREACHABLE], 5, "no coordinator is available"),
        (vec!["events", "--coordinator", UNREACHABLE], 5, "coordinators that cannot reach Redis"),
    ] {
        let run = cli.run(&arguments).await;
        assert_eq!(run.code, code, "{arguments:?} {run:?}");
        assert!(run.stderr.contains(expected), "{arguments:?} {run:?}");
        assert_eq!(run.stdout, "", "{arguments:?}");
    }
    cli.run(&[&["scale", "orders", "2"][..], &reason].concat()).await.expect_success();
    for command in ["groups", "scale", "login", "describe"] {
        let help = cli.run(&[command, "--help"]).await.expect_success().stdout;
        assert!(help.contains("Exit codes:") && help.contains("coordinator unavailable"), "{help}");
    }
}

#[tokio::test]
async fn fails_over_to_next_coordinator() {
    let redis = RedisServer::start();
    let one = Daemon::redis(&redis).long_lease().set("server", "shutdown-drain-delay", "20s").start();
    let two = Daemon::redis(&redis).long_lease().start();
    Stream::create(&two.api(), "orders", 2, &["g"]).await;
    let dead_first = Cli::for_urls(&[UNREACHABLE, &two.url()]);
    let groups = dead_first.run(&["groups"]).await.expect_success();
    assert!(groups.stdout.contains("orders") && groups.stderr.is_empty(), "{groups:?}");
    dead_first.run(&["create", "other", "--shards", "1"]).await.expect_success();
    // A terminating coordinator serves reads but rejects mutations.
    one.terminate();
    let api = one.api();
    wait_until("the first coordinator is terminating", async || {
        !api.get("/readyz").await.status.is_success()
    })
    .await;
    let terminating_first = Cli::for_urls(&[&one.url(), &two.url()]);
    terminating_first.run(&["create", "third", "--shards", "1"]).await.expect_success();
    let alone = Cli::for_urls(&[&one.url()]);
    let rejected = alone.run(&["create", "fourth", "--shards", "1"]).await;
    assert_eq!(rejected.code, 5, "{rejected:?}");
    // A paused coordinator is skipped too.
    let mut third = Daemon::redis(&redis).long_lease().start();
    third.pause();
    let paused_first = Cli::for_urls(&[&third.url(), &two.url()]);
    let run = tokio::time::timeout(DEADLINE, paused_first.run(&["groups"])).await.unwrap();
    assert!(run.expect_success().stdout.contains("third"));
    third.resume();
    third.kill();
}

#[tokio::test]
async fn broken_pipe_exits_successfully() {
    let daemon = Daemon::memory().long_lease().start();
    let cli = Cli::for_daemon(&daemon);
    let rsc = env!("CARGO_BIN_EXE_rsc");
    let script = format!("set -o pipefail; {rsc} groups | true");
    Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let mut command = cli.command(&["bash", "-c", &script], &[]);
    let status = tokio::task::spawn_blocking(move || command.status()).await.unwrap().unwrap();
    assert!(status.success(), "{status}");
}

#[tokio::test]
async fn generates_completions_for_all_shells() {
    let cli = Cli::for_urls(&[UNREACHABLE]);
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = cli.run(&["completions", shell]).await.expect_success().stdout;
        assert!(script.contains("describe") && script.contains("requested-by"), "{shell}");
    }
    let script = cli.run(&["completions", "bash"]).await.stdout;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), script).unwrap();
    let status = cli.command(&["bash", "-n"], &[file.path().to_str().unwrap()]).status().unwrap();
    assert!(status.success(), "invalid bash syntax");
}

#[tokio::test]
async fn help_omits_values_from_environment() {
    let cli = Cli::for_urls(&[UNREACHABLE])
        .env("RSC_COORDINATOR", "http://me:hunter2@host")
        .env("RSC_TOKEN", "hunter2")
        .env("RSC_REDIS_USERNAME", "hunter2");
    for command in [&["groups", "-h"][..], &["consume", "--help"], &["help", "repair", "shards"]] {
        let help = cli.run(command).await.expect_success().stdout;
        assert!(help.contains("RSC_COORDINATOR") && !help.contains("hunter2"), "{help}");
    }
}

#[test]
fn usage_omits_options_set_in_environment() {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_rsc"));
    let output =
        command.args(["scale", "orders"]).env("RSC_COORDINATOR", "http://127.0.0.1:1").output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{text}");
    assert!(text.contains("Usage: rsc scale [OPTIONS] <STREAM> <COUNT>"), "{text}");
}

#[tokio::test]
async fn does_not_take_another_server_for_a_coordinator() {
    let daemon = Daemon::memory().long_lease().start();
    let with_first_url = async |head, body| {
        let other = format!("http://127.0.0.1:{}", start_web_server(head, body).await);
        Cli::for_urls(&[&other, &daemon.url()])
    };
    let delete = ["delete", "orders", "g", "--reason", "r"];
    for head in ["401 Unauthorized", "404 Not Found", "302 Found"] {
        let cli = with_first_url(head, "").await;
        for arguments in [&["create", "orders", "g"][..], &["groups"], &delete] {
            cli.run(arguments).await.expect_success();
        }
    }
    // A read is repeated at the next URL. A change is not, because it may have been forwarded.
    let successes =
        [("200 OK", "<html>"), ("204 No Content", ""), ("200 OK", "{}"), ("200 OK", r#"{"ok": true}"#)];
    for (head, body) in successes {
        let cli = with_first_url(head, body).await;
        cli.run(&["groups"]).await.expect_success();
        let lag = cli.run(&["lag", "--output", "json"]).await.expect_success().json();
        assert!(lag["groups"].is_array(), "{body}: {lag}");
        let run = cli.run(&delete).await;
        assert!(run.code == 5 && run.stderr.contains("not from a coordinator"), "{run:?}");
    }
}

#[tokio::test]
async fn every_kind_of_request_detects_another_server() {
    // Spring Boot, for example, answers probes with this body.
    let port = start_web_server("200 OK", r#"{"status": "UP"}"#).await;
    let cli = Cli::for_urls(&[&format!("http://127.0.0.1:{port}")]).env("RSC_PASSWORD", "secret");
    for command in [
        "health",
        "health --live",
        "login --user ops",
        "describe orders g --output json",
        "pause orders g --output json",
        "create orders --output json",
    ] {
        let run = cli.run(&Vec::from_iter(command.split(' '))).await;
        assert!(run.code == 5 && run.stderr.contains("not from a coordinator"), "{command}: {run:?}");
        assert_eq!(run.stdout, "", "{command}");
    }
}
