//! Takeovers from a killed `rsc consume`. Unless a test says otherwise, the lease outlasts it.

use std::fs::{self, File};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use rsc_testkit::{ChildGuard, Daemon, free_port, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use super::fixture::{Fixture, spawn};
use crate::support::add_messages;

/// A consumer's handler never finishes, so its successor has a message waiting.
fn command(fixture: &Fixture, coordinator: &str, member: &str) -> Command {
    command_with(fixture, coordinator, &["--member-id", member])
}

fn command_with(fixture: &Fixture, coordinator: &str, arguments: &[&str]) -> Command {
    let mut command = fixture.command_for("consume", "g", coordinator, arguments);
    command.args(["--handler-delay", "10m", "--log"]).arg(fixture.path("log"));
    command
}

async fn member(fixture: &Fixture, id: &str) -> Value {
    fixture.members().await.into_iter().find(|row| row["memberId"] == id).unwrap_or_default()
}

async fn wait_for_will(fixture: &Fixture, id: &str) {
    wait_until(&format!("{id} has a will"), async || member(fixture, id).await["hasWill"] == true).await;
}

/// Waits for the delivery with the given number, counting from 1.
async fn delivery(fixture: &Fixture, number: usize) -> Value {
    wait_until(&format!("delivery {number}"), async || fixture.events("delivered").len() >= number).await;
    fixture.events("delivered").swap_remove(number - 1)
}

/// Starts `owner` with the only message, and a member `standby` that waits for the shard.
async fn start_pair(fixture: &Fixture, owner: Command) -> [ChildGuard; 2] {
    add_messages(&fixture.redis, 1, 0..1).await;
    let owner = fixture.spawn_observed(owner);
    delivery(fixture, 1).await;
    let standby = spawn(&mut command(fixture, &fixture.daemon.url(), "standby"));
    wait_for_will(fixture, "standby").await;
    [owner, standby]
}

/// Kills the owner, and checks that its message runs for the second time only then.
async fn assert_takeover(fixture: &Fixture, mut owner: ChildGuard, termination: &str) {
    assert_eq!(fixture.events("delivered").len(), 1);
    owner.signal(Signal::KILL);
    let [first, second] = [delivery(fixture, 1).await, delivery(fixture, 2).await];
    assert_eq!(second["member"], "standby");
    assert!(second["fencingToken"].as_u64() > first["fencingToken"].as_u64(), "{first}, then {second}");
    assert_eq!(member(fixture, "owner").await["termination"], termination);
}

#[tokio::test]
async fn frozen_owner_keeps_its_shard_until_it_is_killed() {
    let fixture = Fixture::new(1).await;
    let mut owner = command(&fixture, &fixture.daemon.url(), "owner");
    // The will ignores a proxy setting, as the heartbeats do.
    owner.env("http_proxy", "http://127.0.0.1:1").env("ALL_PROXY", "http://127.0.0.1:1");
    let [mut owner, _standby] = start_pair(&fixture, owner).await;
    wait_for_will(&fixture, "owner").await;
    owner.signal(Signal::STOP);
    fixture.assert_stays_active("standby").await;
    assert_takeover(&fixture, owner, "PROCESS_ENDED").await;
    let cli = rsc_testkit::Cli::for_daemon(&fixture.daemon);
    let described = cli.run(&["describe", "orders", "g", "--all"]).await.stdout;
    assert!(described.contains("PROCESS_ENDED"), "{described}");
}

/// Starts `command` with a job of `key`, and lets it leave its group while it retains that key.
async fn retain(fixture: &Fixture, mut command: Command, key: &str) -> ChildGuard {
    let number = fixture.events("delivered").len() + 1;
    fixture.redis.command::<String>(&["XADD", "orders:0", "*", "rsc-key", key]).await;
    let mut owner = spawn(command.args(["--handoff-wait", "0s"]));
    delivery(fixture, number).await;
    wait_for_will(fixture, "owner").await;
    owner.signal(Signal::TERM);
    wait_until("the owner has left", async || member(fixture, "owner").await["state"] == "EXPIRED").await;
    owner
}

#[tokio::test]
async fn will_frees_only_the_retained_keys_of_its_own_incarnation() {
    let fixture = Fixture::new(1).await;
    let owner = || command(&fixture, &fixture.daemon.url(), "owner");
    let mut first = retain(&fixture, owner(), "first").await;
    let _second = retain(&fixture, owner(), "second").await;
    let arguments = ["--member-id", "owner", "--concurrency", "2"];
    let _third = spawn(&mut command_with(&fixture, &fixture.daemon.url(), &arguments));
    fixture.assert_stays_active("owner").await;
    assert_eq!(fixture.events("delivered").len(), 2);

    first.signal(Signal::KILL);
    assert_eq!(delivery(&fixture, 3).await["id"], delivery(&fixture, 1).await["id"]);
    fixture.assert_stays_active("owner").await;
    assert_eq!(fixture.events("delivered").len(), 3);
}

#[tokio::test]
async fn will_of_a_member_that_has_left_moves_to_another_coordinator() {
    let fixture = Fixture::new(1).await;
    let mut coordinators = [(); 2].map(|()| Daemon::redis(&fixture.redis).long_lease().start());
    let mut owner = command(&fixture, &coordinators[0].url(), "owner");
    owner.args(["--coordinator", &coordinators[1].url(), "--log-filter", "debug"]);
    owner.stderr(File::create(fixture.path("stderr")).unwrap());
    let mut owner = retain(&fixture, owner, "job").await;
    let _standby = spawn(&mut command(&fixture, &fixture.daemon.url(), "standby"));

    let holds_will = async |daemon: &Daemon| daemon.api().metric("rsc_wills").await == 1.0;
    let holder = usize::from(holds_will(&coordinators[1]).await);
    coordinators[holder].kill();
    wait_until("the will has moved", async || holds_will(&coordinators[1 - holder]).await).await;
    // A process that dies with the response unread resets the connection, which executes no will.
    let registrations = || fixture.stderr().matches("crash detection is on").count();
    wait_until("the owner has read the response", async || registrations() >= 2).await;
    owner.signal(Signal::KILL);
    assert_eq!(delivery(&fixture, 2).await["member"], "standby");
}

#[tokio::test]
async fn sidecar_has_no_will() {
    let fixture = Fixture::new(1).await;
    let forward = format!("orders={}/livez", fixture.daemon.url());
    let _sidecar = spawn(&mut fixture.command("sidecar", &["--forward", &forward, "--member-id", "sidecar"]));
    fixture.assert_stays_active("sidecar").await;
    assert_eq!(member(&fixture, "sidecar").await["hasWill"], false);
}

/// Runs the owner behind a real proxy that is killed and restarted. `configure` gets its port and the
/// coordinator's address.
async fn assert_lease_applies_behind(configure: impl Fn(&Fixture, u16, &str) -> Command) {
    let fixture = Fixture::with_lease(1, 6_000).await;
    let port = free_port();
    let start_proxy = async || {
        let mut proxy = configure(&fixture, port, fixture.daemon.address());
        let proxy = ChildGuard::new(proxy.stdin(Stdio::null()).spawn().expect("run scripts/install-tools"));
        wait_until("the proxy listens", async || TcpStream::connect(("127.0.0.1", port)).is_ok()).await;
        proxy
    };
    let proxy = start_proxy().await;
    let [owner, _standby] =
        start_pair(&fixture, command(&fixture, &format!("http://127.0.0.1:{port}"), "owner")).await;
    wait_until("the will is refused", async || fixture.stderr().contains("CONNECTION_NOT_DIRECT")).await;
    drop(proxy);
    let _proxy = start_proxy().await;
    fixture.assert_stays_active("owner").await;
    assert_eq!(member(&fixture, "owner").await["hasWill"], false);
    assert_takeover(&fixture, owner, "LEASE_EXPIRED").await;
    assert_eq!(fixture.stderr().matches("crash detection is off").count(), 1, "{}", fixture.stderr());
}

fn with_configuration(fixture: &Fixture, program: &str, flag: &str, text: &str) -> Command {
    fs::write(fixture.path("proxy.conf"), text).unwrap();
    let mut command = Command::new(program);
    command.arg(flag).arg(fixture.path("proxy.conf"));
    command
}

#[tokio::test]
async fn lease_applies_behind_haproxy() {
    assert_lease_applies_behind(|fixture, port, coordinator| {
        let timeouts = "timeout connect 1s\ntimeout client 1s\ntimeout server 1s";
        let listener = format!("bind 127.0.0.1:{port}\nserver coordinator {coordinator}");
        let text = format!("global\nmaxconn 100\nlisten rsc\nmode tcp\n{timeouts}\n{listener}\n");
        with_configuration(fixture, "/usr/sbin/haproxy", "-f", &text)
    })
    .await;
}

#[tokio::test]
async fn lease_applies_behind_nginx() {
    assert_lease_applies_behind(|fixture, port, coordinator| {
        let directory = fixture.path("").display().to_string();
        let temporary_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {directory};"))
            .concat();
        let location = format!("proxy_pass http://{coordinator}; proxy_read_timeout 1s;");
        let text = format!(
            "daemon off; master_process off; pid {directory}nginx.pid; error_log stderr; events {{}}
             http {{ access_log off; {temporary_paths}
                     server {{ listen 127.0.0.1:{port}; location / {{ {location} }} }} }}"
        );
        with_configuration(fixture, "/usr/sbin/nginx", "-c", &text)
    })
    .await;
}

#[tokio::test]
async fn lease_applies_behind_socat() {
    assert_lease_applies_behind(|_, port, coordinator| {
        let mut command = Command::new("socat");
        command.args(["-T", "1", &format!("TCP-LISTEN:{port},bind=127.0.0.1,fork,reuseaddr")]);
        command.arg(format!("TCP:{coordinator}"));
        command
    })
    .await;
}

mod long {
    use super::*;

    #[tokio::test]
    async fn will_survives_restarts_of_a_coordinator_with_tls_and_passwords() {
        let fixture = Fixture::new(1).await;
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        fs::write(fixture.path("key.pem"), generated.signing_key.serialize_pem()).unwrap();
        fs::write(fixture.path("cert.pem"), generated.cert.pem()).unwrap();
        let path = |name: &str| fixture.path(name).display().to_string();
        let port = free_port();
        let start_coordinator = || {
            Daemon::redis(&fixture.redis)
                .long_lease()
                .secure(
                    r#"security.users = [{ username = "app", password = "password", roles = ["MEMBER"] }]"#,
                )
                .listen(port)
                .set("server", "tls__certificate-file", &path("cert.pem"))
                .set("server", "tls__key-file", &path("key.pem"))
                .start()
        };
        let mut coordinator = start_coordinator();
        let mut owner = command(&fixture, &format!("https://localhost:{port}"), "owner");
        owner
            .args(["--user", "app", "--coordinator-ca-file", &path("cert.pem")])
            .env("RSC_PASSWORD", "password");
        let [owner, _standby] = start_pair(&fixture, owner).await;
        wait_for_will(&fixture, "owner").await;

        coordinator.terminate();
        assert!(coordinator.wait_for_exit().success(), "a will must not delay the shutdown");
        coordinator = start_coordinator();
        coordinator.wait_for_log("/will").await;
        coordinator.kill();
        let _coordinator = start_coordinator();
        fixture.assert_stays_active("owner").await;
        wait_for_will(&fixture, "owner").await;
        assert_takeover(&fixture, owner, "PROCESS_ENDED").await;
    }
}
