//! Runs `rsc serve` as a child process.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::http::api::Api;
use crate::os::clock::ShiftedClock;
use crate::redis::server::RedisServer;
use crate::rsc::command::{config_variable, isolated, rsc_path};
use crate::wait::{wait_until, wait_until_blocking};

/// The arguments and environment of a [`Daemon`].
pub struct DaemonBuilder {
    program: String,
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
    /// Contents of the configuration file. Without one, the daemon runs with `--insecure`.
    file: Option<String>,
    own_redis: Option<RedisServer>,
    port: u16,
}

impl DaemonBuilder {
    /// Enables authentication and uses `file` as the contents of the configuration file.
    pub fn secure(mut self, file: &str) -> Self {
        self.file = Some(file.to_owned());
        self
    }

    /// Runs another `rsc` binary, such as that of the previous release.
    pub fn program(mut self, path: &str) -> Self {
        path.clone_into(&mut self.program);
        self
    }

    /// Listens on this port instead of a free one.
    pub fn listen(mut self, port: u16) -> Self {
        self.port = port;
        self
    }

    /// Appends a command-line argument.
    pub fn argument(mut self, argument: &str) -> Self {
        self.arguments.push(argument.to_owned());
        self
    }

    /// Sets a configuration key, for example `("coordination", "member-lease-ttl", "3s")`.
    pub fn set(mut self, section: &str, key: &str, value: &str) -> Self {
        self.environment.push((config_variable(section, key), value.to_owned()));
        self
    }

    /// Sets an environment variable that is not a configuration key.
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Timing for tests that wait for leases: heartbeat 200 ms, lease 1 s, rebalance timeout 2 s.
    pub fn fast(self) -> Self {
        self.set("coordination", "heartbeat-interval", "200ms")
            .set("coordination", "member-lease-ttl", "1s")
            .set("coordination", "rebalance-timeout", "2s")
            .set("coordination", "tick-interval", "50ms")
            .set("coordination", "stale-member-retention", "1m")
            .set("coordination", "mutex-ttl", "500ms")
            .set("coordination", "mutex-acquire-timeout", "500ms")
            .set("coordination", "index-refresh-interval", "200ms")
            .set("redis", "connect-timeout", "300ms")
            .set("redis", "command-timeout", "300ms")
    }

    /// Like [`Self::fast`], with the other timeouts scaled to the given lease.
    pub fn lease(self, lease_ms: u64, rebalance_timeout_ms: u64) -> Self {
        let ms = |ms: u64| format!("{ms}ms");
        self.fast()
            .set("coordination", "member-lease-ttl", &ms(lease_ms))
            .set("coordination", "rebalance-timeout", &ms(rebalance_timeout_ms))
            .set("coordination", "stale-member-retention", &ms(60_000.max(lease_ms * 4)))
            .set("coordination", "mutex-ttl", &ms(lease_ms * 2 / 5))
            .set("coordination", "mutex-acquire-timeout", &ms(lease_ms * 2 / 5))
            .set("redis", "connect-timeout", &ms(lease_ms * 3 / 10))
            .set("redis", "command-timeout", &ms(lease_ms * 3 / 10))
    }

    /// Runs the daemon on a shifted wall clock.
    pub fn clock(mut self, clock: &ShiftedClock) -> Self {
        self.environment.extend(clock.environment());
        self
    }

    /// Sets a routing cache TTL of 500 ms and a publish margin of 300 ms.
    pub fn short_routing_ttl(self) -> Self {
        self.set("producer", "routing-cache-ttl", "500ms").set("producer", "publish-margin", "300ms")
    }

    /// Uses timeouts long enough that no member expires, even on a slow machine.
    pub fn long_lease(self) -> Self {
        self.lease(60_000, 60_000)
    }

    /// Starts the daemon and waits until it listens.
    pub fn start(self) -> Daemon {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let mut command = isolated(&self.program);
        command.args(["serve", "--listen", &format!("127.0.0.1:{}", self.port)]);
        match &self.file {
            None => command.arg("--insecure"),
            Some(text) => {
                let path = directory.path().join("rsc.toml");
                fs::write(&path, text).unwrap();
                command.arg("--config").arg(path)
            }
        };
        // A test can override this with `set`.
        command.env(config_variable("redis", "allow-data-loss"), "true");
        let child = command
            .args(&self.arguments)
            .env("RSC_TELEMETRY__LOG_FILTER", "info,rsc=debug")
            .envs(self.environment)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).unwrap())
            .spawn()
            .unwrap();
        let mut daemon =
            Daemon { child, log, _directory: directory, _own_redis: self.own_redis, address: String::new() };
        daemon.address = wait_until_blocking("the daemon listens", || daemon.ready_field("addr"));
        daemon
    }
}

/// A running coordinator. Dropping it kills the process, and prints its log if the test failed.
pub struct Daemon {
    child: Child,
    log: PathBuf,
    _directory: TempDir,
    _own_redis: Option<RedisServer>,
    address: String,
}

impl Daemon {
    /// Configures a daemon with the given `rsc serve` arguments.
    pub fn builder(arguments: &[&str]) -> DaemonBuilder {
        let arguments = arguments.iter().map(|&argument| argument.to_owned()).collect();
        DaemonBuilder {
            program: rsc_path(),
            arguments,
            environment: Vec::new(),
            file: None,
            own_redis: None,
            port: 0,
        }
    }

    /// Configures a daemon with the in-memory store, which has no messages.
    pub fn memory() -> DaemonBuilder {
        Daemon::builder(&["--store", "memory"])
    }

    /// Configures a daemon that stores metadata in `redis`.
    pub fn redis(redis: &RedisServer) -> DaemonBuilder {
        Daemon::builder(&["--redis-url", &redis.url()])
    }

    /// Configures a daemon with a Redis server of its own, for a test that does not access Redis.
    pub fn with_own_redis() -> DaemonBuilder {
        let redis = RedisServer::start();
        let builder = Daemon::redis(&redis);
        DaemonBuilder { own_redis: Some(redis), ..builder }
    }

    /// Returns the listen address as `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the listen port.
    pub fn port(&self) -> u16 {
        self.address.rsplit_once(':').unwrap().1.parse().unwrap()
    }

    /// Returns the base URL.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Creates an HTTP client for this daemon.
    pub fn api(&self) -> Api {
        Api::new(&self.address)
    }

    /// Returns the log so far.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the log contains `text` and returns the log.
    ///
    /// Logging is asynchronous, so a line can appear after the response that it describes.
    pub async fn wait_for_log(&self, text: &str) -> String {
        wait_until(&format!("{text:?} is logged"), async || self.log().contains(text)).await;
        self.log()
    }

    /// Returns the path of the file that [`DaemonBuilder::secure`] wrote.
    pub fn config_file(&self) -> PathBuf {
        self.log.with_file_name("rsc.toml")
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the highest resident memory so far.
    pub fn peak_memory_mib(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
    }

    /// Returns a field of the `listening` log line, or `None` if it has not been logged yet.
    pub fn ready_field(&mut self, field: &str) -> Option<String> {
        let log = self.log();
        let Some(line) = log.split_inclusive('\n').find(|line| line.contains(" listening addr=")) else {
            let ended = self.child.try_wait().unwrap();
            assert!(ended.is_none(), "the daemon exited with {ended:?} during startup:\n{log}");
            return None;
        };
        let value = line.strip_suffix('\n')?.split_once(&format!(" {field}="))?.1.split(' ').next()?;
        Some(value.trim_matches('"').to_owned())
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGINT.
    pub fn interrupt(&self) {
        self.signal(Signal::INT);
    }

    /// Sends SIGHUP.
    pub fn hang_up(&self) {
        self.signal(Signal::HUP);
    }

    /// Sends SIGSTOP.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Blocks until the process exits.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        wait_until_blocking("the daemon exits", || self.child.try_wait().unwrap())
    }

    /// Returns whether the process has exited.
    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("log of the daemon on {}:\n{}", self.address, self.log());
        }
    }
}

/// Returns the rank of the coordinator on a loopback `port` for a group of `orders`. Lower is better.
pub fn affinity_rank(port: u16, group: &str) -> impl Ord + use<> {
    std::cmp::Reverse(rsc_protocol::hash::affinity_score("127.0.0.1", port, "orders", group))
}
