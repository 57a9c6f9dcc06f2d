//! The command, the demo and the cleanup of `rsc dev`.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use rsc_testkit::wait_until_blocking;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_mins(1);

/// A running `rsc dev`, killed when it is dropped.
struct Dev {
    child: Child,
    /// Holds its temporary files, which it cannot remove if it is killed.
    _directory: TempDir,
    lines: Receiver<String>,
    seen: Vec<String>,
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Dev {
    /// Starts it in a process group of its own, with both outputs in one pipe.
    fn start(arguments: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (reader, writer) = std::io::pipe().unwrap();
        let child = dev_command(arguments)
            .env("TMPDIR", directory.path())
            .stdin(Stdio::piped())
            .stdout(writer.try_clone().unwrap())
            .stderr(writer)
            .process_group(0)
            .spawn()
            .unwrap();
        let out = BufReader::new(reader);
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        Dev { child, _directory: directory, lines, seen: Vec::new() }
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

    /// Waits until it and all processes of its command have exited. Returns its status and output.
    fn finish(&mut self) -> (ExitStatus, String) {
        wait_until_blocking("all processes exit", || {
            loop {
                match self.lines.try_recv() {
                    Ok(line) => self.seen.push(line),
                    Err(TryRecvError::Empty) => return None,
                    Err(TryRecvError::Disconnected) => return Some(()),
                }
            }
        });
        (self.child.wait().unwrap(), self.seen.join("\n"))
    }

    /// Reads the private redis-server's port from the banner.
    fn redis_port(&mut self) -> u16 {
        let line = self.until("export RSC_REDIS_URL=");
        line.rsplit(':').next().unwrap().parse().unwrap_or_else(|_| panic!("no port in {line:?}"))
    }

    /// Reads the coordinator's URL from the banner.
    fn coordinator_url(&mut self) -> String {
        self.until("export RSC_COORDINATOR=").split_once('=').unwrap().1.to_owned()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

/// Runs an admin command and returns its standard output.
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

/// Returns an `rsc dev` that leaves the default ports alone. Its scripts can run `$RSC`.
fn dev_command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_rsc"));
    command.args(["dev", "--listen", "127.0.0.1:0"]).args(arguments).env("RSC", env!("CARGO_BIN_EXE_rsc"));
    command
}

fn running(script: &str) -> [&str; 6] {
    ["chat", "bot", "--", "sh", "-c", script]
}

fn assert_fails(output: &Output, code: i32, message: &str) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
}

#[test]
fn demo_has_one_failing_customer_whom_a_retry_helps() {
    let mut dev = Dev::start(&[]);
    let url = dev.coordinator_url();
    let others = |row: String| row.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap();
    assert!(others(dev.until("FAILING")) < others(dev.until("FAILING")));
    wait_until_blocking("the key is listed", || {
        rsc(&url, &["pending", "order-events", "billing"]).contains("HTTP 503").then_some(())
    });
    rsc(&url, &["retry", "order-events", "billing", "--key", "customer-7", "--yes"]);
    dev.until("OK");
    dev.signal(Signal::INT);
    assert_eq!(dev.finish().0.code(), Some(0));
}

#[test]
fn waits_without_a_command() {
    let mut dev = Dev::start(&["eu/chat", "bot"]);
    let url = dev.coordinator_url();
    let port = dev.redis_port();
    rsc(&url, &["describe", "eu/chat", "bot"]);
    dev.signal(Signal::HUP);
    assert_eq!(dev.finish().0.code(), Some(0));
    assert!(TcpStream::connect(("127.0.0.1", port)).is_err(), "the redis-server was left behind");
}

#[test]
fn command_gets_only_the_temporary_servers() {
    let script = r#""$RSC" produce chat --count 1 >&2 && echo "[$RSC_TOKEN$RSC_CONFIG$RSC_DATABASE_URL]""#;
    let inherited =
        ["RSC_REDIS_URL", "RSC_REDIS__URLS", "RSC_REDIS_MODE", "RSC_TOKEN", "RSC_CONFIG", "RSC_DATABASE_URL"];
    let output = dev_command(&running(script)).envs(inherited.map(|name| (name, "real"))).output().unwrap();
    assert_eq!(output.stdout, b"[]\n", "{output:?}");
}

#[test]
fn ends_with_the_command_and_stops_its_children() {
    for (last_line, code) in [("exit 7", 7), ("kill -9 $$", 137)] {
        let mut dev = Dev::start(&running(r#"sleep 600 & read -r line; eval "$line""#));
        writeln!(dev.child.stdin.take().unwrap(), "{last_line}").unwrap();
        assert_eq!(dev.finish().0.code(), Some(code));
    }
}

#[test]
fn worker_of_a_script_gets_one_signal_and_can_still_use_the_servers() {
    for (signal, name) in [(Signal::INT, "INT"), (Signal::TERM, "TERM")] {
        let drain = r#"sleep 0.5 && "$RSC" produce chat --count 1 && echo drained; exit"#;
        let script = format!("(trap '{drain}' {name}; echo ready; while :; do sleep 1; done); exit");
        let mut dev = Dev::start(&running(&script));
        dev.until("ready");
        kill_process_group(Pid::from_child(&dev.child), signal).unwrap();
        dev.until("drained");
        dev.finish();
    }
}

#[test]
fn second_signal_kills_the_command() {
    let mut dev =
        Dev::start(&running("trap 'sleep 0.2; echo ignored' TERM; echo ready; while :; do sleep 1; done"));
    for line in ["ready", "ignored"] {
        dev.until(line);
        dev.signal(Signal::TERM);
    }
    assert_eq!(dev.finish().0.code(), Some(137));
}

#[test]
fn stops_everything_when_killed() {
    let mut dev = Dev::start(&running(r#"trap '' TERM; sleep 600 & "$RSC" groups; echo ready; wait"#));
    let port = dev.redis_port();
    dev.until("ready");
    dev.signal(Signal::KILL);
    dev.finish();
    wait_until_closed(port);
}

#[test]
fn stops_everything_when_redis_exits() {
    let mut dev = Dev::start(&running("sleep 600"));
    let mut redis = TcpStream::connect(("127.0.0.1", dev.redis_port())).unwrap();
    redis.write_all(b"SHUTDOWN NOSAVE\r\n").unwrap();
    let (status, output) = dev.finish();
    assert!(status.code() == Some(1) && output.contains("Redis exited"), "{output}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the script command of util-linux")]
fn lends_the_terminal_to_the_command() {
    let session =
        r#""$RSC" dev --listen 127.0.0.1:0 chat -- sh -c 'read a; echo "inner $a"'; read b; echo "outer $b""#;
    let mut terminal = Command::new("timeout")
        .args(["60", "script", "--quiet", "--command", session, "/dev/null"])
        .envs([("RSC", env!("CARGO_BIN_EXE_rsc")), ("SHELL", "/bin/sh")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    keyboard.write_all(b"one\ntwo\n").unwrap();
    let screen = String::from_utf8(terminal.wait_with_output().unwrap().stdout).unwrap();
    assert!(screen.contains("inner one") && screen.contains("outer two"), "{screen}");
}

#[test]
fn opens_with_console_url_and_no_logs() {
    let started = Instant::now();
    let output = dev_command(&["--seconds", "2"]).output().unwrap();
    assert!(started.elapsed().as_secs() >= 2, "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    assert!(output.stdout.starts_with(b"console      http://127.0.0.1:"), "{output:?}");
}

#[test]
fn reports_address_in_use() {
    let taken = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let output =
        Command::new(env!("CARGO_BIN_EXE_rsc")).args(["dev", "--listen", &address]).output().unwrap();
    assert_fails(&output, 1, &format!("{address} is already in use"));
}

#[test]
fn reports_programs_that_cannot_run() {
    assert_fails(&dev_command(&["chat", "--", "./missing"]).output().unwrap(), 127, "cannot run ./missing");

    let directory = tempfile::tempdir().unwrap();
    let run = || dev_command(&[]).env("PATH", directory.path()).output().unwrap();
    assert_fails(&run(), 1, "there is no redis-server or valkey-server");
    let program = directory.path().join("redis-server");
    std::fs::write(&program, "#!/bin/sh\nexit 3\n").unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    assert_fails(&run(), 1, "redis-server failed to start");
}

#[test]
fn rejects_invalid_arguments() {
    let bad: [&[&str]; 8] = [
        &["{chat}"],
        &["--", "true"],
        &["chat", "bot", "python", "worker.py"],
        &["--listen", "0.0.0.0:0"],
        &["--listen", "localhost:0"],
        &["--listen", "127.0.0.1:8080", "--seconds", "1"],
        &["--seconds", "-1"],
        &["--listen", "127.0.0.1:0", "--log-filter", "x=y=z"],
    ];
    for arguments in bad {
        let output = Command::new(env!("CARGO_BIN_EXE_rsc")).arg("dev").args(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert!(!output.stderr.is_empty(), "{arguments:?}");
    }
}
