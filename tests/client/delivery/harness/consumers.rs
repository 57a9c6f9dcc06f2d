//! Starts, stops and kills `rsc consume` processes, or Python programs that write the same log.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::task::spawn_blocking;

use super::application::Application;
use super::coordinators::{MEMBER, PASSWORD};
use super::history;
use super::history::{ParsedLog, ProcessExit, ProcessHistory, Session};
use super::link::Link;
use super::process::{handles_sigterm, peak_rss_kb};
use super::shards::Shards;
use rsc_testkit::{rsc_path, wait_until};

/// Identifies the warning for acknowledgements that were skipped or late.
const UNACKNOWLEDGED_WARNING: &str = "handled messages not acknowledged";
/// The kinds of consumer in a mixed group, in the order in which they are started.
const KINDS: [&str; 3] = ["Python consumer", "asyncio consumer", "Rust consumer"];

#[derive(Clone, Debug)]
pub(crate) struct ConsumerConfig {
    pub(crate) group: String,
    pub(crate) coordinators: Vec<String>,
    pub(crate) redis_url: String,
    /// Extra arguments for `rsc consume`.
    pub(crate) arguments: Vec<String>,
}

/// The consumer processes of one group on stream `orders`.
pub(crate) struct Consumers {
    config: ConsumerConfig,
    shards: Shards,
    running: Vec<Process>,
    ended: Vec<ProcessHistory>,
    handled: Arc<AtomicU64>,
    started: usize,
    directory: TempDir,
    /// An interpreter that has the Python package, if the group is mixed.
    python: Option<PathBuf>,
    /// The applications' journal, if the consumers are sidecars.
    journal: Option<PathBuf>,
    /// The number of consumers at the start of `running` that are never stopped or killed.
    pub(super) survivors: usize,
}

struct Process {
    name: String,
    child: Child,
    log: Arc<Mutex<ParsedLog>>,
    reading: Option<JoinHandle<()>>,
    stderr: PathBuf,
    application: Option<Application>,
}

impl Consumers {
    pub(crate) fn new(config: ConsumerConfig, shards: &Shards) -> Self {
        Consumers {
            config,
            shards: shards.clone(),
            running: Vec::new(),
            ended: Vec::new(),
            handled: Arc::default(),
            started: 0,
            directory: tempfile::tempdir().unwrap(),
            python: None,
            journal: None,
            survivors: 0,
        }
    }

    /// Replaces the extra arguments for the consumers that start from now on.
    pub(crate) fn set_arguments(&mut self, arguments: &[&str]) {
        self.config.arguments = arguments.iter().map(|&argument| argument.to_owned()).collect();
    }

    /// Makes new consumers alternate between Rust, synchronous Python and asyncio.
    pub(crate) fn mix_in_python(&mut self, interpreter: PathBuf) {
        self.python = Some(interpreter);
    }

    /// Makes each new consumer the sidecar of a Node application that writes to `journal`.
    pub(crate) fn forward_to_applications(&mut self, journal: PathBuf) {
        self.journal = Some(journal);
    }

    /// Returns the application behind a consumer, if it is a sidecar.
    pub(super) fn application(&mut self, index: usize) -> Option<&mut Application> {
        self.running[index].application.as_mut()
    }

    /// Makes the first consumer of each kind a survivor, which is never stopped or killed.
    pub(crate) fn spare_one_of_each_kind(&mut self) {
        assert!(self.python.is_some() && self.started == 0);
        self.survivors = KINDS.len();
    }

    /// Returns the minimum and maximum number of consumers.
    pub(crate) fn limits(&self) -> (usize, usize) {
        let min = self.survivors.max(1) + 1;
        (min, min + 3)
    }

    /// Returns the kind and process ID of each survivor, and the process IDs of the others.
    pub(super) fn pids(&self) -> (Vec<(&'static str, u32)>, Vec<u32>) {
        let mut pids: Vec<u32> = self.running.iter().map(|process| process.child.id()).collect();
        (KINDS.into_iter().zip(pids.drain(..self.survivors)).collect(), pids)
    }

    /// Calls `visit` for every session that has been logged so far.
    pub(crate) fn visit_sessions(&self, mut visit: impl FnMut(&Session)) {
        self.ended.iter().flat_map(|history| &history.sessions).for_each(&mut visit);
        for process in &self.running {
            process.log.lock().sessions.iter().for_each(&mut visit);
        }
    }

    /// Returns whether a kill has left messages pending, and a consumer has lost a shard.
    pub(crate) fn were_interrupted(&self) -> bool {
        let mut has_lost = false;
        self.visit_sessions(|session| has_lost |= session.is_lost());
        let left_pending = |history: &ProcessHistory| match &history.end {
            ProcessExit::Killed { in_flight, .. } => !in_flight.is_empty(),
            ProcessExit::Stopped => false,
        };
        has_lost && self.ended.iter().any(left_pending)
    }

    /// Returns the command for the next process, without the arguments of `rsc`.
    fn command(&self) -> Command {
        let (Some(python), api @ 1..) = (&self.python, self.started % 3) else {
            return Command::new(rsc_path());
        };
        let mut command = Command::new(python);
        command.arg("python/tests/crash_consumer.py");
        command.arg(if api == 1 { "sync" } else { "async" });
        command
    }

    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }

    /// Returns a live count of the `handled` log lines.
    pub(crate) fn handled(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.handled)
    }

    /// Starts a consumer with a new member ID.
    pub(crate) fn start(&mut self) {
        self.start_as(&format!("c{}", self.started));
    }

    /// Starts a consumer with the given member ID.
    pub(crate) fn start_as(&mut self, name: &str) {
        self.spawn(name, &self.config.clone());
    }

    /// Starts a consumer that reaches Redis and the coordinators only through `link`.
    pub(super) fn start_behind(&mut self, name: &str, link: &Link) {
        let config = ConsumerConfig {
            coordinators: link.coordinator_urls(),
            redis_url: link.redis_url(),
            ..self.config.clone()
        };
        self.spawn(name, &config);
    }

    fn spawn(&mut self, name: &str, config: &ConsumerConfig) {
        self.started += 1;
        let stderr = self.directory.path().join(format!("{}-{name}", self.started));
        let mut command = self.command();
        let application = self.journal.as_deref().map(Application::start);
        if let Some(application) = &application {
            let forward = format!("orders={}", application.url());
            command.args(["sidecar", "--group", &config.group, "--forward", &forward]);
        } else {
            command.args(["consume", "orders", &config.group]);
        }
        command.args(["--log", "-", "--member-id", name]);
        command.args(["--redis-url", &config.redis_url]);
        command.args(["--user", MEMBER]).env("RSC_PASSWORD", PASSWORD);
        for url in &config.coordinators {
            command.args(["--coordinator", url]);
        }
        command.args(&config.arguments).stdin(Stdio::null());
        // Lines written before a kill remain readable in the pipe.
        command.stdout(Stdio::piped()).stderr(File::create(&stderr).unwrap());
        let mut child = command.spawn().unwrap();
        let log = Arc::<Mutex<ParsedLog>>::default();
        let (stdout, parsed, handled) = (child.stdout.take().unwrap(), Arc::clone(&log), self.handled());
        let reading = Some(thread::spawn(move || history::read(stdout, &parsed, &handled)));
        self.running.push(Process { name: name.to_owned(), child, log, reading, stderr, application });
    }

    /// Sends SIGKILL and returns the member ID.
    pub(crate) async fn kill(&mut self, index: usize) -> String {
        let mut process = self.running.remove(index);
        let peak_rss_kb = peak_rss_kb(process.child.id());
        process.child.kill().unwrap();
        process.child.wait().unwrap();
        let at_us = now_us();
        let in_flight = self.shards.pending_of(&process.name).await;
        self.record_exit(process, ProcessExit::Killed { at_us, in_flight }, peak_rss_kb).await
    }

    /// Sends SIGTERM, waits for a successful exit and returns the member ID.
    pub(crate) async fn stop(&mut self, index: usize) -> String {
        let mut process = self.running.remove(index);
        wait_until(&format!("{} has started", process.name), async || handles_sigterm(process.child.id()))
            .await;
        let peak_rss_kb = peak_rss_kb(process.child.id());
        kill_process(Pid::from_child(&process.child), Signal::TERM).unwrap();
        let mut code = None;
        wait_until(&format!("{} ends", process.name), async || {
            code = process.child.try_wait().unwrap();
            code.is_some()
        })
        .await;
        assert!(
            code.is_some_and(|code| code.success()),
            "{}: {code:?}\n{}",
            process.name,
            process.read_stderr()
        );
        self.record_exit(process, ProcessExit::Stopped, peak_rss_kb).await
    }

    /// Sends SIGSTOP.
    pub(crate) fn pause(&self, index: usize) {
        kill_process(Pid::from_child(&self.running[index].child), Signal::STOP).unwrap();
    }

    /// Sends SIGCONT.
    pub(crate) fn resume(&self, index: usize) {
        kill_process(Pid::from_child(&self.running[index].child), Signal::CONT).unwrap();
    }

    async fn record_exit(&mut self, mut process: Process, end: ProcessExit, peak_rss_kb: u64) -> String {
        let reading = process.reading.take().unwrap();
        spawn_blocking(move || reading.join().unwrap()).await.unwrap();
        let ParsedLog { sessions, log_errors, .. } = std::mem::take(&mut *process.log.lock());
        let name = process.name.clone();
        let unacknowledged = unacknowledged(&process.read_stderr());
        let history =
            ProcessHistory { name: name.clone(), end, sessions, unacknowledged, peak_rss_kb, log_errors };
        self.ended.push(history);
        name
    }

    pub(crate) fn assert_all_running(&mut self) {
        for process in &mut self.running {
            let ended = process.child.try_wait().unwrap();
            assert!(ended.is_none(), "{} ended with {ended:?}\n{}", process.name, process.read_stderr());
        }
    }

    /// Stops all consumers and returns the history of every process.
    pub(crate) async fn end(mut self) -> Vec<ProcessHistory> {
        while !self.running.is_empty() {
            self.stop(0).await;
        }
        std::mem::take(&mut self.ended)
    }
}

impl Process {
    fn read_stderr(&self) -> String {
        fs::read_to_string(&self.stderr).unwrap_or_default()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            let stderr = self.read_stderr();
            let last: Vec<&str> = stderr.lines().rev().take(30).collect();
            let last: Vec<&str> = last.into_iter().rev().collect();
            eprintln!("last log lines of {}:\n{}", self.name, last.join("\n"));
        }
    }
}

/// Sums the message counts in the warnings about skipped acknowledgements.
fn unacknowledged(stderr: &str) -> u64 {
    let messages = |line: &str| -> u64 {
        let number = line.split_once(" messages=").unwrap().1.split(' ').next().unwrap();
        number.parse().unwrap()
    };
    stderr.lines().filter(|line| line.contains(UNACKNOWLEDGED_WARNING)).map(messages).sum()
}

/// Returns the time in the format of `--log`: microseconds since the Unix epoch.
pub(crate) fn now_us() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros()).unwrap()
}

pub(crate) fn count(handled: &Arc<AtomicU64>) -> u64 {
    handled.load(Ordering::Relaxed)
}
