//! Terminal behaviour of the admin commands: width, colours and prompts.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::process::ExitStatus;
use std::sync::mpsc::{Receiver, channel};
use std::time::Instant;

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use rsc_testkit::{ChildGuard, Cli, DEADLINE, Daemon, Member, RedisServer, Stream, heartbeat_until_stable};

/// A command running on a pseudo-terminal.
struct PtyCommand {
    master: File,
    chunks: Receiver<Vec<u8>>,
    shown: String,
    running: Option<ChildGuard>,
}

impl PtyCommand {
    fn run(cli: &Cli, arguments: &[&str], columns: u16) -> Self {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
        grantpt(&master).unwrap();
        unlockpt(&master).unwrap();
        tcsetwinsize(&master, Winsize { ws_row: 40, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
        let name = ptsname(&master, Vec::new()).unwrap();
        let name = std::path::Path::new(std::ffi::OsStr::from_bytes(name.as_bytes()));
        let open = || File::options().read(true).write(true).open(name).unwrap();
        // Password prompts use the controlling terminal, which requires a new session.
        let mut command = cli.command(&["setsid", "--ctty", "--wait", env!("CARGO_BIN_EXE_rsc")], arguments);
        let child = command.stdin(open()).stdout(open()).stderr(open()).spawn().unwrap();
        drop(command);
        let master = File::from(master);
        let mut reader = master.try_clone().unwrap();
        let (sender, chunks) = channel();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            // The read fails once the child closes the terminal.
            while let Ok(read) = reader.read(&mut buffer) {
                if read == 0 || sender.send(buffer[..read].to_vec()).is_err() {
                    break;
                }
            }
        });
        PtyCommand { master, chunks, shown: String::new(), running: Some(ChildGuard::new(child)) }
    }

    fn wait_for(&mut self, text: &str) {
        let started = Instant::now();
        while !self.shown.contains(text) {
            let left = DEADLINE.saturating_sub(started.elapsed());
            match self.chunks.recv_timeout(left) {
                Ok(chunk) => self.shown.push_str(&String::from_utf8_lossy(&chunk)),
                Err(error) => panic!("{error} before {text:?} in {:?}", self.shown),
            }
        }
    }

    fn type_in(&mut self, text: &str) {
        self.master.write_all(text.as_bytes()).unwrap();
    }

    /// Waits for the command to exit and returns its output and status.
    fn end(mut self) -> (String, ExitStatus) {
        while let Ok(chunk) = self.chunks.recv_timeout(DEADLINE) {
            self.shown.push_str(&String::from_utf8_lossy(&chunk));
        }
        (self.shown, self.running.take().unwrap().output().status)
    }
}

/// Strips colour codes.
fn plain(shown: &str) -> String {
    let parts = shown.split('\u{1b}').enumerate().map(|(at, part)| match at {
        0 => part,
        _ => part.split_once('m').map_or("", |(_, rest)| rest),
    });
    parts.collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn colours_tables_unless_no_color_is_set() {
    let daemon = Daemon::memory().long_lease().start();
    let api = daemon.api();
    let group = Stream::create(&api, "orders", 4, &["g"]).await.group().clone();
    let long = "consumer-with-a-name-that-is-longer-than-half-a-line-0123456789";
    let mut members = [Member::new(&api, &group, long)];
    heartbeat_until_stable(&api, &group, &mut members).await;
    for (color, wanted) in [("", true), ("1", false)] {
        let cli = Cli::for_daemon(&daemon).env("NO_COLOR", color);
        let (shown, status) = PtyCommand::run(&cli, &["describe", "orders", "g", "--all"], 200).end();
        assert!(status.success(), "{shown}");
        assert_eq!(shown.contains("\u{1b}["), wanted, "{shown:?}");
        let row = plain(&shown).lines().find(|line| line.starts_with("3 ")).unwrap().to_owned();
        let columns: Vec<_> = row.split_whitespace().collect();
        assert_eq!(columns, ["3", long, long, "OWNED", "-", "-", "-"], "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fits_narrow_terminal_without_splitting_or_omitting_words() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 12, &["billing"]).await;
    let group = stream.group().clone();
    let mut members =
        [Member::new(&api, &group, "checkout-eu-1"), Member::new(&api, &group, "checkout-us-1")];
    heartbeat_until_stable(&api, &group, &mut members).await;
    let id = stream.scale(9).await;
    // Start a handoff that never completes.
    Member::new(&api, &group, "checkout-us-2").heartbeat().await;
    let cli = Cli::for_daemon(&daemon);
    let words = |text: &str| -> BTreeSet<String> {
        let words = text.split([' ', '\n', '\r']).flat_map(|word| word.split_inclusive(','));
        // Numbers change between runs, and a header ends with a colon if the rows are printed as lists.
        let words = words.filter(|word| word.starts_with(|it: char| !it.is_ascii_digit()));
        words.map(|word| word.trim_end_matches(':').to_owned()).collect()
    };
    for arguments in [
        &["groups"][..],
        &["describe", "orders", "billing"],
        &["migrations", "orders"],
        &["events", "orders", "billing"],
        &["describe", "orders", "billing", "--all"],
        &["audit"],
    ] {
        for columns in [80, 100] {
            let before = cli.run(arguments).await.expect_success().stdout;
            let (shown, status) = PtyCommand::run(&cli, arguments, columns).end();
            assert!(status.success(), "{shown}");
            let shown = plain(&shown);
            // Trailing spaces count, because they would wrap too.
            let widest = shown.lines().map(|line| line.chars().count()).max().unwrap();
            assert!(widest <= usize::from(columns), "{widest} of {columns}:\n{shown}");
            // A lag sample or a step of the resize may come between two runs.
            let after = cli.run(arguments).await.expect_success().stdout;
            let [fitted, earlier, later] = [&shown, &before, &after].map(|text| words(text));
            assert!(fitted == earlier || fitted == later, "{columns}:\n{shown}\nof\n{before}");
            let is_time = |word: &&str| word.starts_with("20") && word.contains('T') || word.ends_with('Z');
            let mut times = shown.split_whitespace().filter(is_time);
            assert!(times.all(|time| time.len() >= "2026-12-01T02:42:50.859Z".len()), "{shown}");
            // The full id is needed for `rsc rollback`.
            if arguments[0] == "migrations" {
                assert!(shown.contains(&id), "{shown}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_line_names_the_problem() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    let stream = Stream::create(&daemon.api(), "orders", 3, &["billing"]).await;
    redis.command::<String>(&["XADD", &stream.key(2), "*", "a", "b"]).await;
    let cli = Cli::for_daemon(&daemon);
    let arguments = ["scale", "orders", "2", "--reason", "r", "--yes", "--wait"];
    let mut waiting = PtyCommand::run(&cli, &arguments, 80);
    waiting.wait_for("1 older message left");
    assert!(!waiting.shown.contains("reshard-"), "{}", waiting.shown);
    waiting.wait_for("orders/billing: NO_CONSUMER");
    redis.command::<redis::Value>(&["XGROUP", "SETID", &stream.key(2), "billing", "$"]).await;
    let (shown, status) = waiting.end();
    assert!(status.success(), "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn declined_confirmation_changes_nothing() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    let api = daemon.api();
    let stream = Stream::create(&api, "orders", 4, &["g"]).await;
    let mut members = [Member::new(&api, stream.group(), "m1")];
    heartbeat_until_stable(&api, stream.group(), &mut members).await;
    let cli = Cli::for_daemon(&daemon);
    let before = super::changes::dump_without_audit_log(&redis).await;
    for (arguments, expected) in [
        (vec!["evict", "orders", "g", "m1", "--reason", "r"], "shards 0-3 would be under a shard hold until"),
        (vec!["delete", "orders", "g", "--reason", "r", "--force"], "would be deleted"),
        // Prompt despite the conflict, because the member might leave in the meantime.
        (vec!["delete", "orders", "g", "--reason", "r"], "would be rejected: GROUP_HAS_ACTIVE_MEMBERS"),
        (vec!["scale", "orders", "2", "--reason", "r"], "2-3 are drained and removed"),
    ] {
        let mut prompt = PtyCommand::run(&cli, &arguments, 200);
        prompt.wait_for("continue? [y/N]");
        prompt.type_in("n\n");
        let (shown, status) = prompt.end();
        assert_eq!(status.code(), Some(1), "{shown}");
        assert!(shown.contains(expected) && shown.contains("nothing was changed"), "{shown}");
    }
    assert_eq!(super::changes::dump_without_audit_log(&redis).await, before);
    // Scaling out needs no confirmation if all members keep key order, and --yes skips it.
    let request = rsc_protocol::HeartbeatRequest { watermark: Some(0), ..members[0].request() };
    members[0].send(&request).await;
    let (shown, status) =
        PtyCommand::run(&cli, &["scale", "orders", "5", "--reason", "r", "--wait"], 200).end();
    assert!(status.success() && !shown.contains("[y/N]"), "{shown}");
    let purge = ["dlq", "purge", "orders", "g", "--all", "--reason", "r"];
    let (shown, status) = PtyCommand::run(&cli, &purge, 200).end();
    assert!(status.success() && shown.contains("0 dead letters") && !shown.contains("[y/N]"), "{shown}");
    let mut prompt = PtyCommand::run(&cli, &["evict", "orders", "g", "m1", "--reason", "r"], 200);
    prompt.wait_for("continue? [y/N]");
    prompt.type_in("y\n");
    let (shown, status) = prompt.end();
    assert!(status.success() && shown.contains("is FENCED"), "{shown}");
    let sure = ["delete", "orders", "g", "--reason", "r", "--force", "--yes"];
    let (shown, status) = PtyCommand::run(&cli, &sure, 200).end();
    assert!(status.success() && !shown.contains("[y/N]"), "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_plan_is_replaced_and_confirmed_again() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).start();
    let stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let arguments = ["delete-stream", "orders", "--delete-data", "--reason", "r"];
    let cli = Cli::for_daemon(&daemon);
    let mut prompt = PtyCommand::run(&cli, &arguments, 200);
    prompt.wait_for("continue? [y/N]");
    redis.exec(&["XADD", &stream.key(0), "*", "a", "b"]);
    prompt.type_in("y\n");
    prompt.wait_for("it is still being written");
    assert!(prompt.shown.contains("including 1 message") && redis.exists(&stream.key(0)), "{}", prompt.shown);
    prompt.type_in("y\n");
    let (shown, status) = prompt.end();
    assert!(status.success() && !redis.exists(&stream.key(0)), "{shown}");
}

/// The running migration might complete before the request is sent.
#[tokio::test(flavor = "multi_thread")]
async fn scale_prompts_despite_predicted_conflict() {
    let redis = RedisServer::start();
    let daemon = Daemon::redis(&redis).long_lease().short_routing_ttl().start();
    let stream = Stream::create(&daemon.api(), "orders", 3, &["g"]).await;
    redis.command::<String>(&["XADD", &stream.key(2), "*", "a", "b"]).await;
    // A migration that only waits for its drain could be replaced.
    stream.scale_with(2, &serde_json::json!({"deprecatedAfter": "2100-01-01T00:00:00Z"})).await;
    let cli = Cli::for_daemon(&daemon);
    for count in ["1", "4"] {
        let mut prompt = PtyCommand::run(&cli, &["scale", "orders", count, "--reason", "r"], 400);
        prompt.wait_for("continue? [y/N]");
        prompt.type_in("n\n");
        let (shown, status) = prompt.end();
        assert_eq!(status.code(), Some(1), "{shown}");
        assert!(shown.contains("would be rejected: ") && shown.contains("is running"), "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn does_not_echo_password() {
    let users = "[security]\nusers = [{ username = 'ops', password = 'pw-ops', roles = ['WRITE'] }]\n";
    let daemon = Daemon::memory().secure(users).start();
    let cli = Cli::for_daemon(&daemon);
    let mut login = PtyCommand::run(&cli, &["login"], 200);
    login.wait_for("user: ");
    login.type_in("ops\n");
    login.wait_for("password for ops: ");
    login.type_in("pw-ops\n");
    let (shown, status) = login.end();
    assert!(status.success() && shown.contains("logged in") && !shown.contains("pw-ops"), "{shown}");
    let mut groups = PtyCommand::run(&cli, &["groups", "--user", "ops"], 200);
    groups.wait_for("password for ops: ");
    groups.type_in("pw-ops\n");
    let (shown, status) = groups.end();
    assert!(status.success() && !shown.contains("pw-ops"), "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_asks_only_before_it_cuts_another_short() {
    let daemon = Daemon::memory().long_lease().start();
    Stream::create(&daemon.api(), "orders", 2, &["g"]).await;
    let cli = Cli::for_daemon(&daemon);
    for options in [["--for", "1h"], ["--reason", "migration"]] {
        let (shown, status) =
            PtyCommand::run(&cli, &[&["pause", "orders", "g"], &options[..]].concat(), 200).end();
        assert!(status.success(), "{shown}");
    }

    let mut shorter = PtyCommand::run(&cli, &["pause", "orders", "g", "--for", "5s"], 200);
    shorter.wait_for("it replaces a longer pause: all shards are paused until resumed");
    shorter.type_in("n\n");
    assert!(!shorter.end().1.success());
    let described = cli.run(&["describe", "orders", "g"]).await.stdout;
    assert!(described.contains("until resumed"), "{described}");
}
