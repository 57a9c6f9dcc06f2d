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
    let users = "[security]\nauthenticate-member-api = true\n\
            users = [{ username = 'root', password = 'pw-root', roles = ['ADMIN'] }]\n";
    Daemon::redis(&fixture.redis).long_lease().secure(users).start()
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
    let (code, stderr) = produce(&fixture, &https, &["--coordinator-ca-file", text(&certificate)]).await;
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
            assert!(stderr.contains("error: --token: must be non-empty printable ASCII"), "{stderr}");
        }
    }
    let daemon = start_secure(&fixture);
    let (code, stderr) = produce(&fixture, &daemon.url(), &["--token", "invalid"]).await;
    assert_eq!(code, Some(2), "{stderr}");
    assert!(
        stderr.contains("UNAUTHORIZED") && stderr.contains("check the client's token or password"),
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
    let command =
        fixture.command_for("consume", "g", &daemon.url(), &["--token", "invalid", "--member-id", "c"]);
    let mut running = fixture.spawn_observed(command);
    wait_until("several heartbeats are rejected", async || {
        let log = daemon.log();
        let beats = log.lines().filter(|line| line.contains("/heartbeat\" status=4"));
        beats.count() >= 4
    })
    .await;
    running.signal(Signal::TERM);
    assert_eq!(running.wait().await.status.code(), Some(0));
    let stderr = fixture.stderr();
    assert_eq!(stderr.matches("heartbeat rejected").count(), 1, "{stderr}");
    assert!(!stderr.contains("heartbeat failed"), "{stderr}");
}
