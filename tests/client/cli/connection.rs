//! Coordinator TLS and authentication in `rsc consume` and `rsc produce`.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::pending_entries;
use rsc_testkit::{ChildGuard, Daemon, RedisServer, Stream, wait_until};
use rustix::process::Signal;

struct Fixture {
    redis: RedisServer,
    /// A coordinator without TLS or authentication.
    open: Daemon,
    directory: tempfile::TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let redis = RedisServer::start();
        let open = Daemon::redis(&redis).long_lease().start();
        Stream::create(&open.api(), "orders", 1, &["g"]).await;
        Fixture { redis, open, directory: tempfile::tempdir().unwrap() }
    }

    /// Starts another coordinator with a self-signed certificate.
    fn tls(&self) -> (Daemon, std::path::PathBuf) {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let path = |name: &str| self.directory.path().join(name);
        std::fs::write(path("key.pem"), made.signing_key.serialize_pem()).unwrap();
        std::fs::write(path("cert.pem"), made.cert.pem()).unwrap();
        let daemon = Daemon::redis(&self.redis)
            .long_lease()
            .set("server", "tls__certificate-file", path("cert.pem").to_str().unwrap())
            .set("server", "tls__key-file", path("key.pem").to_str().unwrap())
            .start();
        (daemon, path("cert.pem"))
    }

    /// Starts another coordinator that requires members to authenticate.
    fn secure(&self) -> Daemon {
        let users = "[security]\nauthenticate-member-api = true\n\
            users = [{ username = 'root', password = 'pw-root', roles = ['ADMIN'] }]\n";
        Daemon::redis(&self.redis).long_lease().secure(users).start()
    }

    fn command(&self, subcommand: &str, coordinator: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
        command
            .args([subcommand, "orders", "g", "--coordinator", coordinator])
            .args(["--redis-url", &self.redis.url()])
            .args(arguments)
            .env_remove("RSC_TOKEN")
            .env_remove("RSC_COORDINATOR_CA_FILE")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        command
    }

    /// Tries to publish one message. Returns the exit code and standard error.
    async fn produce(&self, coordinator: &str, arguments: &[&str]) -> (Option<i32>, String) {
        let arguments = [&["--count", "1", "--publish-timeout", "1s"], arguments].concat();
        ended(&mut self.command("produce", coordinator, &arguments)).await
    }

    async fn published(&self) -> usize {
        self.redis.command(&["XLEN", "orders:0"]).await
    }
}

async fn ended(command: &mut Command) -> (Option<i32>, String) {
    let output = ChildGuard::new(command.spawn().unwrap()).wait().await;
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test]
async fn trusts_private_ca_from_flag_or_environment() {
    let fixture = Fixture::new().await;
    let (daemon, certificate) = fixture.tls();
    let https = format!("https://localhost:{}", daemon.port());
    let (code, stderr) = fixture.produce(&https, &["--coordinator-ca-file", text(&certificate)]).await;
    assert_eq!((code, fixture.published().await), (Some(0), 1), "{stderr}");
    let mut consume = fixture.command("consume", &https, &["--count", "1"]);
    let (code, stderr) = ended(consume.env("RSC_COORDINATOR_CA_FILE", &certificate)).await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stderr.contains("handled 1 message; released 1 shard, abandoned 0"), "{stderr}");
    assert_eq!(pending_entries(&fixture.redis, 0).await, []);
    // The system roots do not include this certificate.
    let (code, stderr) = fixture.produce(&https, &[]).await;
    assert_eq!((code, fixture.published().await), (Some(1), 1), "{stderr}");
    assert!(stderr.contains("trust its CA with --coordinator-ca-file"), "{stderr}");
    let (code, stderr) = fixture.produce(&https, &["--coordinator-ca-file", "/nowhere.pem"]).await;
    assert_eq!(code, Some(2), "{stderr}");
    assert!(stderr.contains("error: --coordinator-ca-file: /nowhere.pem"), "{stderr}");
}

#[tokio::test]
async fn hints_at_wrong_url_scheme() {
    let fixture = Fixture::new().await;
    let (daemon, certificate) = fixture.tls();
    let clear = format!("http://localhost:{}", daemon.port());
    let (code, stderr) = fixture.produce(&clear, &[]).await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("if the server uses TLS, use https://"), "{stderr}");
    let https = format!("https://localhost:{}", fixture.open.port());
    let (code, stderr) = fixture.produce(&https, &["--coordinator-ca-file", text(&certificate)]).await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("the server does not use TLS, so use http://"), "{stderr}");
}

#[tokio::test]
async fn fails_fast_on_bad_token_or_unknown_group() {
    let fixture = Fixture::new().await;
    for subcommand in ["consume", "produce"] {
        for token in ["a\nb", "a\u{7}b", "a b", "ü"] {
            let (code, stderr) =
                ended(&mut fixture.command(subcommand, &fixture.open.url(), &["--token", token])).await;
            assert_eq!(code, Some(2), "{token:?}: {stderr}");
            assert!(stderr.contains("error: --token: must be non-empty printable ASCII"), "{stderr}");
        }
    }
    let daemon = fixture.secure();
    let (code, stderr) = fixture.produce(&daemon.url(), &["--token", "made-up"]).await;
    assert_eq!(code, Some(2), "{stderr}");
    assert!(
        stderr.contains("UNAUTHORIZED") && stderr.contains("check the client's token or password"),
        "{stderr}"
    );
    assert!(!stderr.contains("create the group"), "{stderr}");
    let unknown = fixture.command("produce", &fixture.open.url(), &["--count", "1"]);
    let arguments: Vec<_> =
        unknown.get_args().map(|text| if text == "g" { "nobody".into() } else { text.to_owned() }).collect();
    let mut unknown = Command::new(unknown.get_program());
    unknown.args(arguments).env_remove("RSC_TOKEN").stdin(Stdio::null()).stderr(Stdio::piped());
    let (code, stderr) = ended(&mut unknown).await;
    assert_eq!(code, Some(2), "{stderr}");
    assert!(stderr.contains("create it first, or check its name"), "{stderr}");
    assert!(!stderr.contains("token"), "{stderr}");
}

#[tokio::test]
async fn logs_rejected_heartbeats_once() {
    let fixture = Fixture::new().await;
    let daemon = fixture.secure();
    let log = fixture.directory.path().join("stderr");
    let mut command = fixture.command("consume", &daemon.url(), &["--token", "made-up", "--member-id", "c"]);
    let mut running = ChildGuard::new(command.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap());
    wait_until("several heartbeats are rejected", async || {
        let log = daemon.log();
        let beats = log.lines().filter(|line| line.contains("/heartbeat\" status=4"));
        beats.count() >= 4
    })
    .await;
    running.signal(Signal::TERM);
    assert_eq!(running.wait().await.status.code(), Some(0));
    let stderr = std::fs::read_to_string(&log).unwrap();
    assert_eq!(stderr.matches("heartbeat rejected").count(), 1, "{stderr}");
    assert!(!stderr.contains("heartbeat failed"), "{stderr}");
}
