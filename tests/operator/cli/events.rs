//! `rsc events --follow`: output formats and resuming after a disconnect.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::mpsc::{Receiver, channel};

use rsc_testkit::{ChildGuard, Cli, DEADLINE, Daemon, Member, RedisServer, Stream, wait_until};
use serde_json::Value;

/// A running `rsc events --follow` and its output lines.
struct Watcher {
    lines: Receiver<String>,
    stderr: Receiver<String>,
    _running: ChildGuard,
}

fn watch(cli: &Cli, arguments: &[&str]) -> Watcher {
    let mut command = cli.command(&[env!("CARGO_BIN_EXE_rsc"), "events", "--follow"], arguments);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let (out, err) = (child.stdout.take().unwrap(), child.stderr.take().unwrap());
    let (stdout_tx, lines) = channel();
    let (stderr_tx, stderr) = channel();
    std::thread::spawn(move || {
        BufReader::new(out).lines().map_while(Result::ok).try_for_each(|it| stdout_tx.send(it))
    });
    std::thread::spawn(move || {
        BufReader::new(err).lines().map_while(Result::ok).try_for_each(|it| stderr_tx.send(it))
    });
    Watcher { lines, stderr, _running: ChildGuard::new(child) }
}

impl Watcher {
    fn next(&self) -> String {
        self.lines.recv_timeout(DEADLINE).expect("timed out waiting for an event")
    }

    fn id(&self) -> String {
        let event: Value = serde_json::from_str(&self.next()).unwrap();
        event["id"].as_str().unwrap().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prints_events_as_text_and_json() {
    let daemon = Daemon::memory().long_lease().start();
    let (api, cli) = (daemon.api(), Cli::for_daemon(&daemon));
    let group = Stream::create(&api, "orders", 2, &["g"]).await.group().clone();
    Stream::create(&api, "other", 2, &["g"]).await;
    let text = watch(&cli, &["orders", "--after", "0-0"]);
    let json = watch(&cli, &["orders", "g", "--after", "0-0", "--output", "json"]);
    assert!(text.next().ends_with("orders/g EMPTY: the group was created with 2 shards"));
    let created: Value = serde_json::from_str(&json.next()).unwrap();
    assert_eq!((&created["streamPrefix"], &created["state"]), (&"orders".into(), &"EMPTY".into()));
    Member::new(&api, &group, "m").heartbeat().await;
    assert!(text.next().contains("m joined; "));
    let joined: Value = serde_json::from_str(&json.next()).unwrap();
    assert_eq!(joined["transitions"][0]["type"], "MEMBER_JOINED");
    let rejected = cli.run(&["events", "--follow", "--after", "yesterday"]).await;
    assert_eq!(rejected.code, 2, "{rejected:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn waits_for_missing_group() {
    let daemon = Daemon::memory().long_lease().start();
    let cli = Cli::for_daemon(&daemon);
    Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    for (arguments, expected) in [
        (&["ordres"][..], "no group exists on stream ordres; waiting"),
        (&["orders", "billin"], "group orders/billin does not exist; waiting"),
    ] {
        let line = watch(&cli, arguments).stderr.recv_timeout(DEADLINE).expect("expected a notice");
        assert!(line.contains(expected), "{line}");
    }
    let watcher = watch(&cli, &["later"]);
    watcher.stderr.recv_timeout(DEADLINE).expect("expected a notice");
    Stream::create(&daemon.api(), "later", 2, &["g"]).await;
    assert!(watcher.next().contains("later/g EMPTY"));
}

/// Two coordinators sharing one Redis.
///
/// `reference` stays subscribed to the second, so that past events reach a new subscriber only if
/// it asks to resume.
struct TwoCoordinators {
    one: Daemon,
    two: Daemon,
    reference: Watcher,
    watcher: Watcher,
}

impl TwoCoordinators {
    async fn start(redis: &RedisServer) -> Self {
        let (one, two) =
            (Daemon::redis(redis).long_lease().start(), Daemon::redis(redis).long_lease().start());
        let reference = watch(&Cli::for_daemon(&two), &["--output", "json"]);
        let watcher = watch(&Cli::for_urls(&[&one.url(), &two.url()]), &["--output", "json"]);
        for daemon in [&one, &two] {
            let api = daemon.api();
            wait_until("the watcher is subscribed", async || api.metric("rsc_sse_clients").await == 1.0)
                .await;
        }
        TwoCoordinators { one, two, reference, watcher }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn resumes_at_next_coordinator_without_gaps() {
    let redis = RedisServer::start();
    let mut both = TwoCoordinators::start(&redis).await;
    let api = both.two.api();
    let group = Stream::create(&api, "orders", 2, &["g"]).await.group().clone();
    let mut received = vec![both.watcher.id()];
    let mut expected = vec![both.reference.id()];
    both.one.pause();
    for id in ["m1", "m2", "m3"] {
        Member::new(&api, &group, id).heartbeat().await;
        expected.push(both.reference.id());
    }
    both.one.kill();
    while received.len() < expected.len() {
        received.push(both.watcher.id());
    }
    assert_eq!(received, expected);
    let stderr: Vec<String> = (0..2).map(|_| both.watcher.stderr.recv_timeout(DEADLINE).unwrap()).collect();
    assert!(stderr[0].contains(&both.one.url()), "{stderr:?}");
    assert_eq!(stderr[1], format!("resumed at {}", both.two.url()));
    // New events still arrive.
    Member::new(&api, &group, "m4").heartbeat().await;
    assert_eq!(both.watcher.id(), both.reference.id());
}

#[tokio::test(flavor = "multi_thread")]
async fn resumes_after_disconnect_before_first_event() {
    let redis = RedisServer::start();
    let mut both = TwoCoordinators::start(&redis).await;
    both.one.pause();
    Stream::create(&both.two.api(), "orders", 2, &["g"]).await;
    let created = both.reference.id();
    both.one.kill();
    assert_eq!(both.watcher.id(), created);
}
