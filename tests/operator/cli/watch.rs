//! `rsc watch`: events as lines, and that a cut loses nothing.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::mpsc::{Receiver, channel};

use crate::support::{ChildGuard, Cli, DEADLINE, Daemon, Member, RedisServer, Stream, wait_until};
use serde_json::Value;

/// Lines of a command that runs.
struct Watcher {
    lines: Receiver<String>,
    stderr: Receiver<String>,
    _running: ChildGuard,
}

fn watch(cli: &Cli, arguments: &[&str]) -> Watcher {
    let mut command = cli.command(&[env!("CARGO_BIN_EXE_rsc"), "watch"], arguments);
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
        self.lines.recv_timeout(DEADLINE).expect("an event comes")
    }

    fn id(&self) -> String {
        let event: Value = serde_json::from_str(&self.next()).unwrap();
        event["id"].as_str().unwrap().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_lines_for_people_and_programs() {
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
    let rejected = cli.run(&["watch", "--after", "yesterday"]).await;
    assert_eq!(rejected.code, 2, "{rejected:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_does_not_exist_is_told_and_waited_for() {
    let daemon = Daemon::memory().long_lease().start();
    let cli = Cli::for_daemon(&daemon);
    Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    for (arguments, expected) in [
        (&["ordres"][..], "no group exists on stream ordres: it is waited for"),
        (&["orders", "billin"], "group orders/billin does not exist: it is waited for"),
    ] {
        let line = watch(&cli, arguments).stderr.recv_timeout(DEADLINE).expect("it is said");
        assert!(line.contains(expected), "{line}");
    }
    let watcher = watch(&cli, &["later"]);
    watcher.stderr.recv_timeout(DEADLINE).expect("it is said");
    Stream::create(&daemon.api(), "later", 2, &["g"]).await;
    assert!(watcher.next().contains("later/g EMPTY"));
}

/// Two coordinators on one Redis. Somebody listens at the second one all the time: what has happened there is told to nobody again who
/// does not ask for it.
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
            wait_until("it is listened", async || api.metric("rsc_sse_clients").await == 1.0).await;
        }
        TwoCoordinators { one, two, reference, watcher }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_cut_it_goes_on_at_the_next_coordinator_and_misses_nothing() {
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
    assert_eq!(stderr[1], format!("goes on at {}", both.two.url()));
    // And on.
    Member::new(&api, &group, "m4").heartbeat().await;
    assert_eq!(both.watcher.id(), both.reference.id());
}

#[tokio::test(flavor = "multi_thread")]
async fn what_happens_between_the_beginning_and_a_cut_is_not_lost() {
    let redis = RedisServer::start();
    let mut both = TwoCoordinators::start(&redis).await;
    // Nothing was heard yet.
    both.one.pause();
    Stream::create(&both.two.api(), "orders", 2, &["g"]).await;
    let created = both.reference.id();
    both.one.kill();
    assert_eq!(both.watcher.id(), created);
}
