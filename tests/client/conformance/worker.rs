//! Starts a language's worker, sends it commands and reads its log.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use parking_lot::Mutex;
use rsc_testkit::{go_worker, java_worker, rsc_path, wait_until};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde::Deserialize;
use serde_json::Value;

use super::rust_worker::{self, Mistake};

#[derive(Clone, Copy, Debug)]
pub(super) enum Language {
    Rust(Option<Mistake>),
    /// With the API `sync` or `async`.
    Python(&'static str),
    Node,
    Java,
    Go,
}

/// A message as a handler has received it. Its key and its fields are in Base64.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Received {
    pub(super) id: String,
    pub(super) entry_id: String,
    pub(super) key: String,
    pub(super) data: Value,
    pub(super) fields: Value,
    pub(super) delivery_count: u64,
    pub(super) last_error: Option<String>,
    pub(super) traceparent: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum End {
    Returned,
    Threw,
    Cancelled,
}

/// A line of a worker's standard output.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Line {
    Started { call: u64, messages: Vec<Received> },
    Ended { call: u64, end: End },
    Error(String),
    Reply(Value),
}

#[derive(Clone, Debug)]
pub(super) struct Call {
    number: u64,
    pub(super) messages: Vec<Received>,
    pub(super) end: Option<End>,
}

#[derive(Default)]
struct Log {
    calls: Vec<Call>,
    error: Option<String>,
    reply: Option<Value>,
    has_overlap: bool,
    /// The lines of standard error, which has the library's log.
    diagnostics: Vec<String>,
}

/// A running worker. It is killed on drop, with its child process.
pub(super) struct Worker {
    process: Child,
    log: Arc<Mutex<Log>>,
}

pub(super) fn base64(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

impl Language {
    fn command(self) -> Command {
        match self {
            Language::Rust(mistake) => rust_worker::command(mistake),
            Language::Python(api) => {
                let interpreter =
                    std::env::var_os("RSC_TEST_PYTHON").expect("RSC_TEST_PYTHON names an interpreter");
                let mut command = Command::new(interpreter);
                command.args(["python/tests/conformance_worker.py", api]);
                command
            }
            Language::Java => java_worker("ConformanceWorker"),
            Language::Go => go_worker("conformance"),
            Language::Node => {
                let mut command = Command::new("node");
                command.arg("node/build/conformance-worker.mjs");
                command
            }
        }
    }
}

impl Call {
    /// Returns the `data` of each message.
    pub(super) fn numbers(&self) -> Vec<u64> {
        self.messages.iter().map(|message| message.data.as_u64().unwrap()).collect()
    }
}

impl Log {
    fn add(&mut self, line: Line) {
        match line {
            Line::Started { call, messages } => {
                let mut running =
                    self.calls.iter().filter(|call| call.end.is_none()).flat_map(|call| &call.messages);
                self.has_overlap |=
                    running.any(|other| messages.iter().any(|message| message.key == other.key));
                self.calls.push(Call { number: call, messages, end: None });
            }
            Line::Ended { call, end } => {
                self.calls.iter_mut().rfind(|other| other.number == call).unwrap().end = Some(end);
            }
            Line::Error(text) => self.error = Some(text),
            Line::Reply(reply) => self.reply = Some(reply),
        }
    }
}

impl Worker {
    pub(super) fn start(language: Language, variables: &[(&str, &str)]) -> Self {
        let mut command = language.command();
        // A library that is not packaged finds `rsc` on the path.
        let directory = Path::new(&rsc_path()).parent().unwrap().display().to_string();
        command.env("PATH", format!("{directory}:{}", std::env::var("PATH").unwrap()));
        command.envs(variables.iter().copied()).process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines().map_while(Result::ok);
        let log = Arc::new(Mutex::new(Log::default()));
        let shared_log = Arc::clone(&log);
        std::thread::spawn(move || {
            // The Rust worker's test harness prints lines too.
            for line in lines.filter(|line| line.starts_with('{')) {
                shared_log.lock().add(serde_json::from_str(&line).unwrap());
            }
        });
        let diagnostics = BufReader::new(process.stderr.take().unwrap()).lines().map_while(Result::ok);
        let shared_log = Arc::clone(&log);
        std::thread::spawn(move || {
            for line in diagnostics {
                eprintln!("{line}");
                shared_log.lock().diagnostics.push(line);
            }
        });
        Worker { process, log }
    }

    pub(super) fn send(&self, command: &Value) {
        writeln!(self.process.stdin.as_ref().unwrap(), "{command}").unwrap();
    }

    /// Sends a command, and returns its reply.
    pub(super) async fn ask(&self, command: Value) -> Value {
        self.send(&command);
        self.reply().await
    }

    pub(super) async fn reply(&self) -> Value {
        wait_until("the worker replies", async || self.log.lock().reply.is_some()).await;
        self.log.lock().reply.take().unwrap()
    }

    /// Counts the lines of the library's log that contain `text`.
    pub(super) fn count_logged(&self, text: &str) -> usize {
        self.log.lock().diagnostics.iter().filter(|line| line.contains(text)).count()
    }

    /// Returns the text of the last error with which the worker has replied.
    pub(super) fn error(&self) -> Option<String> {
        self.log.lock().error.clone()
    }

    /// Returns the calls in the order of their starts.
    pub(super) fn calls(&self) -> Vec<Call> {
        let log = self.log.lock();
        assert!(!log.has_overlap, "two calls have run one key at once");
        log.calls.clone()
    }

    /// Returns the `data` and the delivery count of each message that has started, in that order.
    pub(super) fn deliveries(&self) -> Vec<(u64, u64)> {
        let messages = self.calls().into_iter().flat_map(|call| call.messages);
        messages.map(|message| (message.data.as_u64().unwrap(), message.delivery_count)).collect()
    }

    /// Returns the `data` of the messages whose handler has returned, in the order of their starts.
    fn handled(&self) -> Vec<u64> {
        self.calls().iter().filter(|call| call.end == Some(End::Returned)).flat_map(Call::numbers).collect()
    }

    pub(super) async fn wait_for_calls(&self, count: usize) -> Vec<Call> {
        wait_until(&format!("{count} calls have started"), async || self.calls().len() >= count).await;
        self.calls()
    }

    pub(super) async fn wait_until_handled(&self, count: usize) -> Vec<u64> {
        wait_until(&format!("{count} messages are handled"), async || self.handled().len() >= count).await;
        self.handled()
    }

    /// Waits for the end of the first call, which must be its cancellation.
    pub(super) async fn expect_cancellation(&self) {
        let end = || self.log.lock().calls.first().and_then(|call| call.end);
        wait_until("the call ends", async || end().is_some()).await;
        assert_eq!(end(), Some(End::Cancelled), "the handler was not cancelled");
    }

    /// Signals the worker and its child process, as a terminal or systemd does.
    pub(super) fn signal(&self, signal: Signal) {
        kill_process_group(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Signals the worker, but not its child process.
    pub(super) fn signal_parent(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    pub(super) async fn wait_for_exit(&mut self) {
        wait_until("the worker exits", async || self.process.try_wait().unwrap().is_some()).await;
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            self.signal(Signal::KILL);
            let _ = self.process.wait();
        }
    }
}
