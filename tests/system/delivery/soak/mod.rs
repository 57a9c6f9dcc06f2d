//! Runs the deployment of the production guide through deploys and faults.
//!
//! It must recover from each fault by itself. An operator only retries one key and skips another's backlog.
//!
//! The `events` happen one after another under steady `traffic`. The `verdict` then compares the
//! workers' logs with what was published, measures the `waits` of healthy keys, and compares the
//! alerts of a real Prometheus with the events.

mod events;
mod prometheus;
mod traffic;
mod usage;
mod verdict;
mod waits;
mod workers;

use std::fs;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rsc_testkit::wait_for;
use tokio::time::sleep;

use self::events::{Event, LASTING_ALERTS, ROUND};
use self::prometheus::{FIRING, GROUP_ERRORS, Prometheus};
use self::traffic::{Dependency, Traffic};
use self::usage::{Gauge, Timeline};
use self::workers::{KINDS, Kind, Workers};
use crate::delivery::harness::{Status, now_us};
use crate::production::{GROUP, Production, STREAM};

const REPORT: &str = "target/soak-report.md";
/// About the time that all events take once.
const ROUND_MINUTES: u64 = 25;
/// A longer run would have more dead letters than the verdict reads.
const MAX_MINUTES: u64 = 75;
/// The longest wait for anything. An outage of Redis silences other alerts for five minutes.
const TIMEOUT: Duration = Duration::from_mins(9);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The uneventful end of the run, in which an alert that is late can still fire.
const QUIET_END: Duration = Duration::from_mins(1);

/// Returns the seconds since the Unix epoch, which are Prometheus's unit.
fn now() -> u64 {
    now_us() / 1_000_000
}

struct Soak {
    started: u64,
    production: Production,
    prometheus: Prometheus,
    workers: Workers,
    traffic: Traffic,
    /// The directory of all logs and outage files.
    root: PathBuf,
    /// Each finished event, and the time from its start until the deployment had recovered.
    events: Vec<(Event, RangeInclusive<u64>)>,
    /// The sequence numbers of the messages that fail permanently.
    bad_messages: Vec<u32>,
    /// The sequence numbers of each backlog that the operator has skipped.
    skipped_backlogs: Vec<Range<u32>>,
    /// The sequence numbers of the message that fails until the end, and of those behind it.
    blocked_messages: Range<u32>,
    /// The times at which Redis failed over or the stream was resized.
    excluded_us: Vec<Range<u64>>,
    timeline: Timeline,
    violations: Vec<String>,
}

impl Soak {
    async fn start(root: &Path) -> Self {
        let production = Production::start(root).await;
        wait_for("the doctor has no complaint", || production.doctor());
        let prometheus = Prometheus::start(root, &production).await;
        let mut soak = Soak {
            started: now(),
            traffic: Traffic::new(production.producer().await, root),
            workers: Workers::new(root),
            production,
            prometheus,
            root: root.to_owned(),
            events: Vec::new(),
            bad_messages: Vec::new(),
            skipped_backlogs: Vec::new(),
            blocked_messages: 0..0,
            excluded_us: Vec::new(),
            timeline: Timeline::default(),
            violations: Vec::new(),
        };
        for kind in KINDS {
            soak.start_worker(kind);
        }
        // The log of the Node worker shows no shard before the first message.
        let all_joined = format!("is stable: {} members", KINDS.len());
        soak.until("the workers have joined", async |soak| {
            soak.production.operate(&["describe", STREAM, GROUP]).contains(&all_joined)
        })
        .await;
        soak.traffic.start_steady();
        soak.until("every steady key has a message", async |soak| soak.traffic.knows_all_keys()).await;
        soak.start_failing_message().await;
        soak
    }

    fn begin_outage(&self, dependency: Dependency) {
        fs::write(dependency.outage_file(&self.root), "").unwrap();
    }

    fn end_outage(&self, dependency: Dependency) {
        fs::remove_file(dependency.outage_file(&self.root)).unwrap();
    }

    fn start_worker(&mut self, kind: Kind) {
        self.workers.start(kind, &self.production);
        let addresses = self.workers.running.iter().filter_map(|worker| worker.metrics_address.as_deref());
        self.prometheus.scrape_applications(&addresses.collect::<Vec<_>>());
    }

    /// Causes `event`, and waits until the deployment has recovered by itself.
    async fn live_through(&mut self, event: Event) {
        let start = now();
        println!("second {}: {event:?}", start - self.started);
        self.cause(event).await;
        self.catch_up().await;
        self.until("the alerts and errors clear", async |soak| {
            let alerts = soak.prometheus.current(&format!("{FIRING} or {GROUP_ERRORS}")).await;
            alerts.iter().all(|alert| LASTING_ALERTS.contains(&alert.as_str()))
        })
        .await;
        self.events.push((event, start..=now()));
    }

    /// Polls `condition`, and meanwhile watches the processes.
    async fn until(&mut self, description: &str, condition: impl AsyncFn(&Soak) -> bool) {
        let started = Instant::now();
        while !condition(self).await {
            assert!(started.elapsed() < TIMEOUT, "timed out waiting until {description}");
            sleep(POLL_INTERVAL).await;
            self.production.assert_running();
            self.prometheus.service.assert_running();
            self.workers.running.iter_mut().for_each(|worker| worker.process.assert_running());
            if self.has_survivors() {
                self.sample();
            }
        }
    }

    /// Waits until the last outage silences no alert, so that a false one can fire in the next round.
    async fn until_no_alert_is_silenced(&mut self) {
        self.until("no alert is silenced", async |soak| {
            soak.prometheus.current("rsc:outage").await.is_empty()
        })
        .await;
    }

    async fn pass(&mut self, duration: Duration) {
        let started = Instant::now();
        self.until("the time has passed", async |_| started.elapsed() >= duration).await;
    }

    /// Waits until the messages that were published before the call have been handled, if they can be.
    async fn catch_up(&mut self) {
        let statuses = self.traffic.ledger().published.statuses;
        let confirmed = (0..).zip(statuses).filter(|(_, status)| *status == Status::Confirmed);
        let mut expected: Vec<u32> = confirmed.map(|(sequence, _)| sequence).collect();
        expected.retain(|sequence| {
            let is_skipped = self.skipped_backlogs.iter().any(|backlog| backlog.contains(sequence));
            !is_skipped && !self.bad_messages.contains(sequence) && !self.blocked_messages.contains(sequence)
        });
        self.until("the workers have caught up", async |soak| {
            let handled = soak.workers.handled();
            expected.iter().all(|sequence| handled.contains_key(sequence))
        })
        .await;
    }

    async fn until_balanced(&mut self) {
        self.until("every worker has a shard", async |soak| {
            soak.workers.running.iter().all(|worker| !worker.shards().is_empty())
        })
        .await;
    }

    /// Returns whether the first coordinator and the first worker of each kind will stay until the end.
    fn has_survivors(&self) -> bool {
        self.events.iter().any(|(event, _)| *event == Event::Deploy)
    }

    fn sample(&mut self) {
        let mut processes = vec![("coordinator".to_owned(), self.production.coordinators[0].pid())];
        let survivors = self.workers.running.iter().take(KINDS.len());
        processes.extend(survivors.map(|worker| (format!("{:?}", worker.kind), worker.process.pid())));
        let mut gauges = Vec::new();
        for (name, pid) in processes {
            gauges.push(Gauge::memory(&name, pid));
            gauges.push(Gauge::descriptors(&name, pid));
        }
        // The memory of this process includes the history of every message.
        gauges.push(Gauge::descriptors("producer", std::process::id()));
        self.timeline.record(Duration::from_secs(now() - self.started), gauges);
    }
}

/// Runs one round of events for every [`ROUND_MINUTES`] of `SOAK_MINUTES`. Writes [`REPORT`].
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes half an hour: make soak"]
async fn healthy_keys_keep_flowing() {
    let minutes: u64 = std::env::var("SOAK_MINUTES").map_or(ROUND_MINUTES, |text| text.parse().unwrap());
    assert!(minutes <= MAX_MINUTES, "SOAK_MINUTES is above {MAX_MINUTES}");
    let root = tempfile::tempdir().unwrap().keep();
    println!("if the test fails, the logs remain in {}", root.display());
    fs::create_dir_all(Path::new(REPORT).parent().unwrap()).unwrap();
    fs::write(REPORT, "# Soak test\n\nResult: **unfinished**. See the test's output.\n").unwrap();

    let mut soak = Soak::start(&root).await;
    for _ in 0..(minutes / ROUND_MINUTES).max(1) {
        soak.until_no_alert_is_silenced().await;
        for event in ROUND {
            soak.live_through(event).await;
        }
    }
    soak.pass(QUIET_END).await;

    let verdict = soak.judge().await;
    println!("{}", verdict.report);
    fs::write(REPORT, &verdict.report).unwrap();
    verdict.findings.assert_no_violations();
    fs::remove_dir_all(root).unwrap();
}
