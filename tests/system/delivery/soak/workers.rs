//! The application's consumers, with the default settings plus `retry_for`, `handoff_wait` and
//! `tenant_separator`.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use rsc_testkit::{free_port, java_worker, rsc_path};

use super::traffic::TENANT_SEPARATOR;
use crate::delivery::harness::{
    Application, ConsumerProcess, HandlerCall, Outcome, ProcessHistory, id, python_consumer,
};
use crate::production::{GROUP, Production, STREAM};

/// Longer than any run, so that the message that fails throughout is never dead-lettered.
const RETRY_FOR: Duration = Duration::from_hours(2);
const HANDOFF_WAIT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Python,
    Asyncio,
    /// The Node package.
    Node,
    Java,
    /// `rsc sidecar` with a Node application.
    Sidecar,
}

pub(super) const KINDS: [Kind; 5] = [Kind::Python, Kind::Asyncio, Kind::Node, Kind::Java, Kind::Sidecar];

pub(super) struct Worker {
    pub(super) kind: Kind,
    pub(super) process: ConsumerProcess,
    /// Where it serves client metrics, if it does.
    pub(super) metrics_address: Option<String>,
}

impl Worker {
    /// Returns the shards that it has according to its log.
    pub(super) fn shards(&self) -> Vec<u32> {
        let mut shards = Vec::new();
        self.process.visit_sessions(|session| shards.extend(session.end.is_none().then_some(session.shard)));
        shards
    }

    pub(super) fn has_started(&self, sequence: u32) -> bool {
        let mut has_started = false;
        self.process.visit_sessions(|session| {
            has_started |= session.calls.iter().any(|call| call.sequence == sequence);
        });
        has_started
    }

    pub(super) fn has_handled(&self, is_wanted: impl Fn(u32) -> bool) -> bool {
        let mut has_handled = false;
        self.process.visit_sessions(|session| {
            has_handled |= successes(&session.calls).any(|call| is_wanted(call.sequence));
        });
        has_handled
    }
}

fn successes(calls: &[HandlerCall]) -> impl Iterator<Item = &HandlerCall> {
    calls.iter().filter(|call| call.outcome == Outcome::Handled)
}

pub(super) struct Workers {
    root: PathBuf,
    /// Oldest first.
    pub(super) running: Vec<Worker>,
    pub(super) ended: Vec<ProcessHistory>,
}

impl Workers {
    /// The workers' logs go to `root`.
    pub(super) fn new(root: &Path) -> Self {
        Workers { root: root.to_owned(), running: Vec::new(), ended: Vec::new() }
    }

    pub(super) fn start(&mut self, kind: Kind, production: &Production) {
        let name = format!("{kind:?}-{}", self.running.len() + self.ended.len()).to_lowercase();
        let mut application = None;
        let mut metrics_address = None;
        let mut command = match kind {
            Kind::Python => python("sync"),
            Kind::Asyncio => python("async"),
            Kind::Node => node(),
            Kind::Java => java(),
            Kind::Sidecar => {
                let url = application.insert(Application::start(&self.root.join("journal"), false)).url();
                let address = metrics_address.insert(format!("127.0.0.1:{}", free_port()));
                let mut command = Command::new(rsc_path());
                command.args(["sidecar", "--group", GROUP, "--forward", &format!("{STREAM}={url}")]);
                command.args(["--status-listen", address]);
                command
            }
        };
        for (flag, duration) in [("--retry-for", RETRY_FOR), ("--handoff-wait", HANDOFF_WAIT)] {
            command.arg(flag).arg(format!("{}ms", duration.as_millis()));
        }
        command.args(["--tenant-separator", TENANT_SEPARATOR]);
        production.connect(&mut command);
        let log = self.root.join(format!("{name}.log"));
        let mut process = ConsumerProcess::spawn(&name, command, log, Arc::default());
        process.application = application;
        self.running.push(Worker { kind, process, metrics_address });
    }

    /// Stops a worker with SIGTERM.
    pub(super) async fn stop(&mut self, index: usize) {
        let history = self.running.remove(index).process.stop().await;
        self.ended.push(history);
    }

    /// Sends SIGKILL to the process that runs a worker's handlers. A sidecar itself keeps running.
    pub(super) async fn crash(&mut self, index: usize, production: &Production) {
        if let Some(application) = &mut self.running[index].process.application {
            application.kill();
            return;
        }
        let worker = self.running.remove(index);
        let shards = worker.shards();
        let pending_of = async |member_id: &str| {
            let pending_in = |shard: u32| {
                let ids = production.pending_of(member_id, shard);
                ids.into_iter().map(move |text| (shard, id(&text)))
            };
            shards.into_iter().flat_map(pending_in).collect()
        };
        self.ended.push(worker.process.kill(pending_of).await);
    }

    /// Returns the calls that the running workers have made for a message, oldest first.
    pub(super) fn calls_of(&self, sequence: u32) -> Vec<HandlerCall> {
        let mut calls: Vec<HandlerCall> = Vec::new();
        for worker in &self.running {
            worker.process.visit_sessions(|session| {
                calls.extend(session.calls.iter().filter(|call| call.sequence == sequence));
            });
        }
        calls.sort_by_key(|call| call.started_us);
        calls
    }

    /// Returns when each message was handled, in microseconds, by sequence number.
    pub(super) fn handled(&self) -> HashMap<u32, u64> {
        let mut handled = HashMap::new();
        let mut add = |calls: &[HandlerCall]| {
            handled.extend(successes(calls).map(|call| (call.sequence, call.ended_us())));
        };
        self.ended.iter().flat_map(|history| &history.sessions).for_each(|session| add(&session.calls));
        for worker in &self.running {
            worker.process.visit_sessions(|session| add(&session.calls));
        }
        handled
    }
}

fn node() -> Command {
    let mut command = Command::new("node");
    command.args(["tests/system/delivery/harness/consumer.mjs", STREAM, GROUP]);
    // An unpacked package finds `rsc` on the path.
    let directory = Path::new(&rsc_path()).parent().unwrap().display().to_string();
    command.env("PATH", format!("{directory}:{}", std::env::var("PATH").unwrap()));
    command
}

fn java() -> Command {
    let mut command = java_worker("DeliveryWorker");
    command.args(["consume", STREAM, GROUP, "--fail-every", "199"]);
    command
}

fn python(api: &str) -> Command {
    let interpreter = std::env::var_os("RSC_TEST_PYTHON").expect("RSC_TEST_PYTHON names an interpreter");
    let mut command = python_consumer(interpreter.as_ref(), api);
    // Like the Node application, the handler now and then fails once.
    command.args(["consume", STREAM, GROUP, "--fail-every", "199"]);
    command
}
