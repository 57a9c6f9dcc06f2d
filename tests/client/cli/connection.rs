//! Coordinator TLS and authentication in `rsc consume` and `rsc produce`.

use std::path::Path;
use std::process::Command;

use rsc_testkit::{Daemon, wait_until};
use rustix::process::Signal;

use super::fixture::{Fixture, finish, spawn};
use crate::support::pending_entries;

/// Starts another coordinator with a self-signed certificate.
fn start_tls(fixture: &Fixture) -> (Daemon, std::path::PathBuf) {
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let path = |name: &str| fixture.path(name);
    std::fs::write(path("key.pem"), generated.signing_key.serialize_pem()).unwrap();
    std::fs::write(path("cert.pem"), generated.cert.pem()).unwrap();
    let daemon = Daemon::redis(&fixture.redis)
        .long_lease()
        .set("server", "tls__certificate-file", path("cert.pem").to_str().unwrap())
        .set("server", "tls__key-file", path("key.pem").to_str().unwrap())
        .start();
    (daemon, path("cert.pem"))
}

/// Starts another coordinator that requires members to authenticate.
fn start_secure(fixture: &Fixture) -> Daemon {
    let users = "[security]\ntoken-ttl = '3s'\n\
            users = [{ username = 'root', password = 'pw-root', roles = ['ADMIN'] },\n\
            { username = 'eye', password = 'pw-eye', roles = ['READ'] }]\n";
    Daemon::redis(&fixture.redis).long_lease().short_routing_ttl().secure(users).start()
}

async fn log_in(daemon: &Daemon) -> String {
    let body = serde_json::json!({"username": "root", "password": "pw-root"});
    let response = daemon.api().post("/coord/v1/auth/login", &body).await.success();
    response["accessToken"].as_str().unwrap().to_owned()
}

/// Tries to publish one message. Returns the exit code and standard error.
async fn produce(fixture: &Fixture, coordinator: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let arguments = [&["--count", "1", "--publish-timeout", "1s"], arguments].concat();
    run(&mut fixture.command_for("produce", "g", coordinator, &arguments)).await
}

async fn published(fixture: &Fixture) -> usize {
    fixture.redis.command(&["XLEN", "orders:0"]).await
}

async fn run(command: &mut Command) -> (Option<i32>, String) {
    finish(spawn(command)).await
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test]
async fn trusts_private_ca_from_flag_or_environment() {
    let fixture = Fixture::new(1).await;
    let (daemon, certificate) = start_tls(&fixture);
    let https = format!("https://localhost:{}", daemon.port());
    let arguments = ["--count", "1", "--coordinator-ca-file", text(&certificate)];
    let (code, stderr) = run(&mut fixture.command_for("produce", "g", &https, &arguments)).await;
    assert_eq!((code, published(&fixture,).await), (Some(0), 1), "{stderr}");
    let mut consume = fixture.command_for("consume", "g", &https, &["--count", "1"]);
    let (code, stderr) = run(consume.env("RSC_COORDINATOR_CA_FILE", &certificate)).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stderr.contains("handled 1 message; released 1 shard, abandoned 0"), "{stderr}");
    assert_eq!(pending_entries(&fixture.redis, 0).await, []);
    // The system roots do not include this certificate.
    let (code, stderr) = produce(&fixture, &https, &[]).await;
    assert_eq!((code, published(&fixture,).await), (Some(1), 1), "{stderr}");
    assert!(stderr.contains("trust its CA with --coordinator-ca-file"), "{stderr}");
    let (code, stderr) = produce(&fixture, &https, &["--coordinator-ca-file", "/nowhere.pem"]).await;
    assert_eq!(code, Some(2), "{stderr}");
    assert!(stderr.contains("error: --coordinator-ca-file: /nowhere.pem"), "{stderr}");
}

#[tokio::test]
async fn hints_at_wrong_url_scheme() {
    let fixture = Fixture::new(1).await;
    let (daemon, certificate) = start_tls(&fixture);
    let plaintext = format!("http://localhost:{}", daemon.port());
    let (code, stderr) = produce(&fixture, &plaintext, &[]).await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("if the server uses TLS, use https://"), "{stderr}");
    let https = format!("https://localhost:{}", fixture.daemon.port());
    let (code, stderr) = produce(&fixture, &https, &["--coordinator-ca-file", text(&certificate)]).await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("the server does not use TLS, so use http://"), "{stderr}");
}

#[tokio::test]
async fn fails_fast_on_bad_token_or_unknown_group() {
    let fixture = Fixture::new(1).await;
    for subcommand in ["consume", "produce"] {
        for token in ["a\nb", "a\u{7}b", "a b", "ü"] {
            let (code, stderr) =
                run(&mut fixture.command_for(subcommand, "g", &fixture.daemon.url(), &["--token", token]))
                    .await;
            assert_eq!(code, Some(2), "{token:?}: {stderr}");
            assert!(
                stderr.contains("error: --token: the token must be non-empty printable ASCII"),
                "{stderr}"
            );
        }
    }
    let daemon = start_secure(&fixture);
    let (code, stderr) = produce(&fixture, &daemon.url(), &["--token", "invalid"]).await;
    assert_eq!(code, Some(2), "{stderr}");
    assert!(
        stderr.contains("UNAUTHORIZED") && stderr.contains("a fixed token cannot be renewed"),
        "{stderr}"
    );
    assert!(!stderr.contains("create the group"), "{stderr}");
    let mut unknown = std::process::Command::new(env!("CARGO_BIN_EXE_rsc"));
    unknown.args(["produce", "missing", "--count", "1", "--coordinator", &fixture.daemon.url()]);
    unknown.args(["--redis-url", &fixture.redis.url()]).stderr(std::process::Stdio::piped());
    let (code, stderr) = run(&mut unknown).await;
    assert_eq!(code, Some(2), "{stderr}");
    assert!(stderr.contains("STREAM_NOT_FOUND"), "{stderr}");
    assert_eq!(stderr.lines().last().unwrap().matches("create it").count(), 1, "one hint: {stderr}");
    assert!(!stderr.contains("token"), "{stderr}");
}

#[tokio::test]
async fn logs_rejected_heartbeats_once() {
    let fixture = Fixture::new(1).await;
    let daemon = start_secure(&fixture);
    let mut command =
        fixture.command_for("consume", "g", &daemon.url(), &["--user", "eye", "--member-id", "c"]);
    command.env("RSC_PASSWORD", "pw-eye");
    let mut running = fixture.spawn_observed(command);
    wait_until("several heartbeats are rejected", async || {
        let log = daemon.log();
        let beats = log.lines().filter(|line| line.contains("/heartbeat\" status=4"));
        beats.count() >= 3
    })
    .await;
    running.signal(Signal::TERM);
    assert_eq!(running.wait().await.status.code(), Some(0));
    let stderr = fixture.stderr();
    assert_eq!(stderr.matches("heartbeat rejected").count(), 1, "{stderr}");
    assert!(!stderr.contains("heartbeat failed"), "{stderr}");
}

#[tokio::test]
async fn exits_when_fixed_token_expires() {
    let fixture = Fixture::new(1).await;
    let daemon = start_secure(&fixture);
    let token = log_in(&daemon).await;
    let start =
        |subcommand| spawn(&mut fixture.command_for(subcommand, "g", &daemon.url(), &["--token", &token]));
    let (consumer, mut producer) = (start("consume"), start("produce"));
    // The producer waits for input.
    let _input = producer.stdin();
    for process in [consumer, producer] {
        let (code, stderr) = finish(process).await;
        assert_eq!(code, Some(1), "{stderr}");
        let last = stderr.lines().last().unwrap();
        assert!(last.starts_with("error: ") && last.contains("token expired; a fixed token"), "{stderr}");
    }
}

#[tokio::test]
async fn exits_on_missing_or_wrong_credentials() {
    let fixture = Fixture::new(1).await;
    let daemon = start_secure(&fixture);
    for (arguments, password, consume_code, expected) in [
        (&[][..], "", 1, "give the client a user name"),
        (&["--user", "root"], "wrong", 1, "wrong user or password"),
        (&["--user", "root"], "", 2, "set RSC_PASSWORD"),
        (&["--user", "root", "--token", "t"], "pw-root", 2, "cannot be used with '--token"),
        (&["--token-file", "/nowhere"], "", 2, "--token-file: failed to read /nowhere"),
    ] {
        for (subcommand, expected_code) in [("consume", consume_code), ("produce", 2)] {
            let mut command = fixture.command_for(subcommand, "g", &daemon.url(), arguments);
            let (code, stderr) = run(command.env("RSC_PASSWORD", password)).await;
            assert!(code == Some(expected_code) && stderr.contains(expected), "{code:?}: {stderr}");
        }
    }
}

#[tokio::test]
async fn logs_in_with_or_without_authentication_enabled() {
    let fixture = Fixture::new(1).await;
    let daemon = start_secure(&fixture);
    for url in [daemon.url(), fixture.daemon.url()] {
        for subcommand in ["produce", "consume"] {
            let mut command = fixture.command_for(subcommand, "g", &url, &["--user", "root", "--count", "1"]);
            let (code, stderr) = run(command.env("RSC_PASSWORD", "pw-root").env("RSC_TOKEN", "old")).await;
            assert_eq!(code, Some(0), "{stderr}");
        }
    }
}
