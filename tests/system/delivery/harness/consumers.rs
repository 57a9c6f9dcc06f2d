//! Starts, stops and kills `rsc consume` processes, or Python, Java and Go programs that write the same log.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::Signal;
use tempfile::TempDir;

use super::application::Application;
use super::consumer_process::{ConsumerProcess, python_consumer};
use super::coordinators::{MEMBER, PASSWORD};
use super::history::{ProcessExit, ProcessHistory, Session};
use super::link::Link;
use super::shards::Shards;
use rsc_testkit::rsc_path;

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
    running: Vec<ConsumerProcess>,
    ended: Vec<ProcessHistory>,
    handled: Arc<AtomicU64>,
    started: usize,
    directory: TempDir,
    /// The `rsc` binaries between which new consumers alternate.
    programs: Vec<String>,
    /// An interpreter that has the Python package, if the group is mixed.
    python: Option<PathBuf>,
    /// Returns the command of every second consumer, if that is a program on another language's library.
    pub(super) library_worker: Option<fn() -> Command>,
    /// The applications' journal, if the consumers are sidecars.
    journal: Option<PathBuf>,
    /// Whether the applications take longer than a lease for some messages.
    has_long_jobs: bool,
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
            programs: vec![rsc_path()],
            python: None,
            library_worker: None,
            journal: None,
            has_long_jobs: false,
        }
    }

    /// Replaces the extra arguments for the consumers that start from now on.
    pub(crate) fn set_arguments(&mut self, arguments: &[&str]) {
        self.config.arguments = arguments.iter().map(|&argument| argument.to_owned()).collect();
    }

    /// Makes new consumers alternate between these `rsc` binaries.
    pub(super) fn set_programs(&mut self, programs: Vec<String>) {
        self.programs = programs;
    }

    /// Makes new consumers alternate between Rust, synchronous Python and asyncio.
    pub(crate) fn mix_in_python(&mut self, interpreter: PathBuf) {
        self.python = Some(interpreter);
    }

    /// Makes new consumers alternate between Rust and a program on another language's library.
    pub(crate) fn mix_in(&mut self, worker: fn() -> Command) {
        self.library_worker = Some(worker);
    }

    /// Makes each new consumer the sidecar of a Node application that writes to `journal`.
    pub(crate) fn forward_to_applications(&mut self, journal: PathBuf, has_long_jobs: bool) {
        self.journal = Some(journal);
        self.has_long_jobs = has_long_jobs;
    }

    /// Returns the application behind a consumer, if it is a sidecar.
    pub(super) fn application(&mut self, index: usize) -> Option<&mut Application> {
        self.running[index].application.as_mut()
    }

    /// Calls `visit` for every session that has been logged so far.
    pub(crate) fn visit_sessions(&self, mut visit: impl FnMut(&Session)) {
        self.ended.iter().flat_map(|history| &history.sessions).for_each(&mut visit);
        for process in &self.running {
            process.visit_sessions(&mut visit);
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

    /// Returns the number of handler calls that went on after their shard was revoked.
    pub(crate) fn retained_calls(&self) -> usize {
        let mut retained = 0;
        self.visit_sessions(|session| retained += session.retained_calls());
        retained
    }

    /// Returns the command for the next process, without the arguments of `rsc`.
    fn command(&self) -> Command {
        if let Some(worker) = self.library_worker
            && self.started.is_multiple_of(2)
        {
            return worker();
        }
        let (Some(python), api @ 1..) = (&self.python, self.started % 3) else {
            return Command::new(&self.programs[self.started % self.programs.len()]);
        };
        python_consumer(python, if api == 1 { "sync" } else { "async" })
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
        let application =
            self.journal.as_deref().map(|journal| Application::start(journal, self.has_long_jobs));
        if let Some(application) = &application {
            let forward = format!("orders={}", application.url());
            command.args(["sidecar", "--group", &config.group, "--forward", &forward]);
        } else {
            command.args(["consume", "orders", &config.group]);
        }
        command.args(["--redis-url", &config.redis_url]);
        command.args(["--user", MEMBER]).env("RSC_PASSWORD", PASSWORD);
        for url in &config.coordinators {
            command.args(["--coordinator", url]);
        }
        command.args(&config.arguments);
        let mut process = ConsumerProcess::spawn(name, command, stderr, self.handled());
        process.application = application;
        self.running.push(process);
    }

    /// Sends SIGKILL and returns the member ID.
    pub(crate) async fn kill(&mut self, index: usize) -> String {
        let pending_of = async |member_id: &str| self.shards.pending_of(member_id).await;
        let history = self.running.remove(index).kill(pending_of).await;
        self.record_exit(history)
    }

    /// Sends SIGTERM, waits for a successful exit and returns the member ID.
    pub(crate) async fn stop(&mut self, index: usize) -> String {
        let history = self.running.remove(index).stop().await;
        self.record_exit(history)
    }

    /// Sends SIGSTOP.
    pub(crate) fn pause(&self, index: usize) {
        self.running[index].signal(Signal::STOP);
    }

    /// Sends SIGCONT.
    pub(crate) fn resume(&self, index: usize) {
        self.running[index].signal(Signal::CONT);
    }

    fn record_exit(&mut self, history: ProcessHistory) -> String {
        let name = history.name.clone();
        self.ended.push(history);
        name
    }

    pub(crate) fn assert_all_running(&mut self) {
        self.running.iter_mut().for_each(ConsumerProcess::assert_running);
    }

    /// Stops all consumers and returns the history of every process.
    pub(crate) async fn end(mut self) -> Vec<ProcessHistory> {
        while !self.running.is_empty() {
            self.stop(0).await;
        }
        std::mem::take(&mut self.ended)
    }
}

/// Returns the time in the format of `--log`: microseconds since the Unix epoch.
pub(crate) fn now_us() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros()).unwrap()
}

pub(crate) fn count(handled: &Arc<AtomicU64>) -> u64 {
    handled.load(Ordering::Relaxed)
}
