//! A proxy hook that recognizes the commit of a migration step and injects a fault there.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redis::Commands;
use rsc_protocol::GroupKey;
use rsc_protocol::keys::Keys;
use rsc_testkit::{Hook, Proxy, RedisServer};
use rustix::process::{Pid, Signal, kill_process};

/// How long to wait for a forwarded commit to appear in the history.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A group and the name of a migration step, as in the group's history.
type Step = (GroupKey, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CrashPoint {
    /// The commit does not reach Redis.
    BeforeCommit,
    /// The commit is applied, but the coordinator does not get the reply.
    AfterCommit,
}

/// The faults to inject into the migrations of one stream. Clones share state.
#[derive(Clone)]
pub(crate) struct StepFaults {
    groups: Vec<GroupKey>,
    plan: Arc<Mutex<Plan>>,
}

#[derive(Default)]
struct Plan {
    planned: BTreeSet<(Step, CrashPoint)>,
    crashes: BTreeSet<(Step, CrashPoint)>,
    injection: Option<Injection>,
    injected_id: Option<String>,
}

struct Injection {
    /// Cleared once the step has been seen.
    after: Option<Step>,
    key: String,
    skip: usize,
}

impl StepFaults {
    pub(crate) fn new(groups: &[GroupKey]) -> Self {
        StepFaults { groups: groups.to_vec(), plan: Arc::default() }
    }

    /// Starts a proxy for one coordinator. `pid` holds the process to kill, or 0 for none.
    pub(crate) fn proxy(&self, redis: &RedisServer, pid: Arc<AtomicU32>) -> Proxy {
        let client = redis::Client::open(redis.url()).unwrap();
        let hook = StepHook { faults: self.clone(), redis: client, pid, buffer: Vec::new(), in_flight: None };
        Proxy::with_hook(Some(redis.port()), hook)
    }

    /// Plans one crash before and one after each of `steps`, in every group.
    pub(crate) fn crash_at(&self, steps: &[&str]) {
        let mut plan = self.plan.lock();
        *plan = Plan::default();
        for group in &self.groups {
            for &step in steps {
                let points = [CrashPoint::BeforeCommit, CrashPoint::AfterCommit];
                plan.planned.extend(points.map(|point| ((group.clone(), step.to_owned()), point)));
            }
        }
    }

    pub(crate) fn planned_crashes(&self) -> BTreeSet<(Step, CrashPoint)> {
        self.plan.lock().planned.clone()
    }

    pub(crate) fn crashes(&self) -> BTreeSet<(Step, CrashPoint)> {
        self.plan.lock().crashes.clone()
    }

    /// After `step`, lets `skip` commands on `key` pass and adds a message just before the next.
    pub(crate) fn inject_message(&self, group: &GroupKey, step: &str, key: &str, skip: usize) {
        let after = Some((group.clone(), step.to_owned()));
        self.plan.lock().injection = Some(Injection { after, key: key.to_owned(), skip });
    }

    pub(crate) fn injected_id(&self) -> Option<String> {
        self.plan.lock().injected_id.clone()
    }
}

#[derive(Clone)]
struct Commit {
    step: Step,
    history_entry: String,
}

#[derive(Clone)]
struct StepHook {
    faults: StepFaults,
    redis: redis::Client,
    pid: Arc<AtomicU32>,
    /// Request bytes that have not been forwarded.
    buffer: Vec<u8>,
    /// A forwarded commit after which the coordinator is to be killed.
    in_flight: Option<Commit>,
}

impl Hook for StepHook {
    fn on_request(&mut self, bytes: &mut Vec<u8>) -> ControlFlow<()> {
        self.buffer.append(bytes);
        while self.in_flight.is_none()
            && let Some((command, length)) = parse_command(&self.buffer)
        {
            let commit = self.parse_commit(&command);
            self.inject_if_due(&command, commit.as_ref());
            if let Some(commit) = commit {
                match self.next_crash(&commit.step) {
                    // A restarted coordinator resumes before its process ID is known. Letting the
                    // commit pass would skip its crashes, so the coordinator has to try again.
                    Some(_) if self.pid.load(Ordering::SeqCst) == 0 => return ControlFlow::Break(()),
                    Some(CrashPoint::BeforeCommit) => {
                        self.crash(commit.step, CrashPoint::BeforeCommit);
                        return ControlFlow::Break(());
                    }
                    Some(CrashPoint::AfterCommit) => self.in_flight = Some(commit),
                    None => {}
                }
            }
            bytes.extend(self.buffer.drain(..length));
        }
        ControlFlow::Continue(())
    }

    fn on_reply(&mut self, _bytes: &mut Vec<u8>) -> ControlFlow<()> {
        let Some(commit) = &self.in_flight else { return ControlFlow::Continue(()) };
        // The reply may belong to an earlier command, and the commit may be rejected.
        if self.wait_until_applied(commit) {
            self.crash(commit.step.clone(), CrashPoint::AfterCommit);
        }
        ControlFlow::Break(())
    }
}

impl StepHook {
    fn parse_commit(&self, command: &[String]) -> Option<Commit> {
        const MARKER: &str = r#""step":""#;
        let entry =
            command.iter().find(|argument| argument.starts_with("{\"") && argument.contains(MARKER))?;
        let step = entry.split_once(MARKER)?.1.split('"').next()?;
        let group =
            self.faults.groups.iter().find(|group| command.contains(&Keys::default().metadata(group)))?;
        Some(Commit { step: (group.clone(), step.to_owned()), history_entry: entry.clone() })
    }

    fn next_crash(&self, step: &Step) -> Option<CrashPoint> {
        let plan = self.faults.plan.lock();
        let (_, point) = plan.planned.difference(&plan.crashes).find(|(planned, _)| planned == step)?;
        Some(*point)
    }

    fn crash(&self, step: Step, point: CrashPoint) {
        self.faults.plan.lock().crashes.insert((step, point));
        if let Some(pid) = Pid::from_raw(self.pid.swap(0, Ordering::SeqCst).cast_signed()) {
            // The process may have exited already.
            let _ = kill_process(pid, Signal::KILL);
        }
    }

    fn inject_if_due(&self, command: &[String], commit: Option<&Commit>) {
        let mut plan = self.faults.plan.lock();
        let Some(injection) = &mut plan.injection else { return };
        if let Some(commit) = commit {
            injection.after.take_if(|step| *step == commit.step);
        } else if injection.after.is_none() && command.contains(&injection.key) {
            if injection.skip > 0 {
                injection.skip -= 1;
                return;
            }
            let mut add = redis::cmd("XADD");
            add.arg(&injection.key).arg(&["NOMKSTREAM", "*", "k", "v"]);
            plan.injected_id = add.query(&mut self.redis.get_connection().unwrap()).unwrap();
            plan.injection = None;
        }
    }

    fn wait_until_applied(&self, commit: &Commit) -> bool {
        let mut connection = self.redis.get_connection().unwrap();
        let (key, started) = (Keys::default().history(&commit.step.0), Instant::now());
        while started.elapsed() < COMMIT_TIMEOUT {
            let newest: Vec<(String, Vec<String>)> = connection.xrevrange_count(&key, "+", "-", 5).unwrap();
            if newest.iter().any(|(_, fields)| fields.contains(&commit.history_entry)) {
                return true;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        false
    }
}

/// Parses the first RESP command. Returns its arguments and length, or `None` if it is incomplete.
fn parse_command(bytes: &[u8]) -> Option<(Vec<String>, usize)> {
    let mut offset = 0;
    let mut arguments = Vec::new();
    for _ in 0..parse_length(bytes, &mut offset)? {
        let length = parse_length(bytes, &mut offset)?;
        arguments.push(String::from_utf8_lossy(bytes.get(offset..offset + length)?).into_owned());
        offset += length + 2;
    }
    (offset <= bytes.len()).then_some((arguments, offset))
}

/// Parses a `*3` or `$3` header line and advances `offset` past it.
fn parse_length(bytes: &[u8], offset: &mut usize) -> Option<usize> {
    let line = bytes.get(*offset..)?;
    let end = line.windows(2).position(|window| window == b"\r\n")?;
    *offset += end + 2;
    Some(std::str::from_utf8(&line[1..end]).unwrap().parse().unwrap())
}
