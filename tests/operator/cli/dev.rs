//! Output and cleanup of `rsc dev`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use rsc_testkit::wait_until_blocking;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A running `rsc dev`, killed when it is dropped.
struct Demo {
    child: Child,
    /// Holds the demo's temporary files, which it cannot remove if it is killed.
    _directory: TempDir,
    lines: Receiver<String>,
    seen: Vec<String>,
}

impl Drop for Demo {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Demo {
    fn start(arguments: &[&str], path: Option<&str>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
        command.args(["dev", "--listen", "127.0.0.1:0"]).args(arguments).env("TMPDIR", directory.path());
        if let Some(path) = path {
            command.env("PATH", path);
        }
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        Demo { child, _directory: directory, lines, seen: Vec::new() }
    }

    /// Returns the next line that contains `text`.
    fn until(&mut self, text: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(line) = self.lines.recv_timeout(left) else {
                panic!("{text:?} not found in:\n{}", self.seen.join("\n"));
            };
            self.seen.push(line.clone());
            if line.contains(text) {
                return line;
            }
        }
    }

    /// Waits for the demo to exit and returns its status and full output.
    fn finish(&mut self) -> (ExitStatus, String) {
        self.seen.extend(self.lines.iter());
        (self.child.wait().unwrap(), self.seen.join("\n"))
    }

    /// Reads the private redis-server's port from the banner.
    fn redis_port(&mut self) -> u16 {
        let line = self.until("store ");
        line.rsplit(':').next().unwrap().parse().unwrap_or_else(|_| panic!("no port in {line:?}"))
    }

    /// Reads the coordinator's URL from the banner.
    fn coordinator_url(&mut self) -> String {
        let line = self.until("console ");
        line.split_whitespace().last().unwrap().trim_end_matches("/console").to_owned()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

/// Runs an admin command against the demo and returns its standard output.
fn rsc(url: &str, arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_rsc"))
        .args(arguments)
        .args(["--coordinator", url])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn wait_until_closed(port: u16) {
    wait_until_blocking("the private redis-server exits", || {
        TcpStream::connect(("127.0.0.1", port)).is_err().then_some(())
    });
}

fn assert_shows_handoff(output: &str) {
    for name in ["consumer-a", "consumer-b", "consumer-c"] {
        assert!(output.contains(&format!("{name} is joining")), "{name} in:\n{output}");
    }
    for name in ["consumer-a", "consumer-b"] {
        assert!(output.contains(&format!("{name} left gracefully")), "{name} in:\n{output}");
    }
    for step in ["consumer-a is draining", "consumer-a released", "consumer-b took over from consumer-a"] {
        assert!(output.contains(step), "{step:?} in:\n{output}");
    }
    assert!(output.contains("STABLE"), "{output}");
    assert!(!output.contains('\u{1b}'), "colour codes in piped output:\n{output}");
    let (_, table) = output.split_once(" time group").unwrap();
    for line in table.lines() {
        assert!(line.chars().count() <= 80, "wider than 80 columns: {line:?}");
    }
}

#[test]
fn shows_handoff_and_crash_then_stops_private_redis() {
    let mut demo = Demo::start(&[], None);
    let port = demo.redis_port();
    assert!(TcpStream::connect(("127.0.0.1", port)).is_ok());
    demo.until("consumer-c crashed");
    demo.until("  x");
    demo.until("took over from consumer-c");
    demo.signal(Signal::INT);
    let (status, output) = demo.finish();
    assert!(output.contains("store        redis-server, private"), "{output}");
    assert_shows_handoff(&output);
    let counts =
        output.lines().filter_map(|line| line.rsplit(' ').next()?.split_once('/')).next_back().unwrap();
    let (read, sent): (u64, u64) = (counts.0.parse().unwrap(), counts.1.parse().unwrap());
    assert!(read > 0 && sent > 0, "{read} of {sent} messages were read:\n{output}");
    assert_eq!(status.code(), Some(0));
    assert!(TcpStream::connect(("127.0.0.1", port)).is_err(), "the redis-server was left behind");
}

#[test]
fn serves_console_without_redis() {
    let mut demo = Demo::start(&[], Some(""));
    let url = demo.coordinator_url();
    demo.until("store        memory, because there is no redis-server or valkey-server on the PATH");
    demo.until("install one");
    assert!(rsc(&url, &["groups"]).contains("workers"));
    demo.signal(Signal::INT);
    assert_eq!(demo.finish().0.code(), Some(0));
}

#[test]
fn publishes_keyed_json_and_follows_a_resize() {
    let mut demo = Demo::start(&[], None);
    let url = demo.coordinator_url();
    let line = wait_until_blocking("rsc tail finds the key", || {
        rsc(&url, &["tail", "demo", "--key", "customer-7"]).lines().next().map(str::to_owned)
    });
    let json = line.split_whitespace().find_map(|field| field.strip_prefix("data=")).expect(&line);
    assert_eq!(serde_json::from_str::<serde_json::Value>(json).unwrap()["customer"], "customer-7");

    rsc(&url, &["scale", "demo", "13", "--reason", "test"]);
    demo.until(" 11 12  shards each");
}

#[test]
fn shuts_down_gracefully_on_signal() {
    for signal in [Signal::TERM, Signal::HUP] {
        let mut demo = Demo::start(&[], None);
        let port = demo.redis_port();
        demo.until("consumer-a started reading");
        demo.signal(signal);
        let (status, output) = demo.finish();
        assert_eq!(status.code(), Some(0), "{signal:?}:\n{output}");
        assert!(output.contains("consumer-a left"), "{signal:?}:\n{output}");
        wait_until_closed(port);
    }
}

#[test]
fn stops_redis_when_killed() {
    let mut demo = Demo::start(&[], None);
    let port = demo.redis_port();
    demo.until("time group");
    demo.signal(Signal::KILL);
    demo.finish();
    wait_until_closed(port);
}

#[test]
fn consumers_stop_after_redis_exits() {
    let mut demo = Demo::start(&["--log-filter", "off"], None);
    let port = demo.redis_port();
    demo.until("consumer-a started reading");
    let mut redis = TcpStream::connect(("127.0.0.1", port)).unwrap();
    redis.write_all(b"SHUTDOWN NOSAVE\r\n").unwrap();
    demo.until("Redis exited");
    demo.until("consumer-a lost its lease");
}

#[test]
fn opens_with_console_url_and_no_logs() {
    let arguments = ["dev", "--listen", "127.0.0.1:0", "--seconds", "2"];
    let started = std::time::Instant::now();
    let output = Command::new(env!("CARGO_BIN_EXE_rsc")).args(arguments).output().unwrap();
    assert!(started.elapsed().as_secs() >= 2, "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    assert!(output.stdout.starts_with(b"console      http://127.0.0.1:"), "{output:?}");
}

#[test]
fn reports_address_in_use() {
    let taken = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let mut child = Command::new(env!("CARGO_BIN_EXE_rsc"))
        .args(["dev", "--listen", &address])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut out, mut stderr) = (String::new(), String::new());
    child.stdout.take().unwrap().read_to_string(&mut out).unwrap();
    child.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(1));
    assert_eq!((out.as_str(), stderr.lines().count()), ("", 1), "{stderr}");
    assert!(stderr.contains(&format!("{address} is already in use")), "{stderr}");
    assert!(stderr.contains("--listen"), "{stderr}");
}

#[test]
fn falls_back_to_memory_if_redis_fails_to_start() {
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("redis-server");
    std::fs::write(&program, "#!/bin/sh\nexit 3\n").unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut demo = Demo::start(&["--seconds", "0"], directory.path().to_str());
    let line = demo.until("store ");
    assert!(line.contains("memory, because") && line.contains("failed to start"), "{line}");
    assert_eq!(demo.finish().0.code(), Some(0));
}

#[test]
fn rejects_invalid_arguments() {
    let bad: [&[&str]; 4] = [
        &["--listen", "0.0.0.0:0"],
        &["--listen", "localhost:0"],
        &["--seconds", "-1"],
        &["--listen", "127.0.0.1:0", "--log-filter", "x=y=z"],
    ];
    for arguments in bad {
        let output = Command::new(env!("CARGO_BIN_EXE_rsc")).arg("dev").args(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert!(!output.stderr.is_empty(), "{arguments:?}");
    }
}
