//! An ordinary month with the settings of the production guide, without an operator.
//!
//! The `events` happen one after another under steady `traffic`. The `verdict` then compares the
//! workers' logs with what was published, and the alerts of a real Prometheus with the events.

mod events;
mod prometheus;
mod traffic;
mod usage;
mod verdict;
mod workers;

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rsc_testkit::wait_for;
use tokio::time::sleep;

use self::events::{DEAD_LETTER_ALERT, Event, ROUND};
use self::prometheus::{FIRING, GROUP_ERRORS, Prometheus};
use self::traffic::Traffic;
use self::usage::{Gauge, Timeline};
use self::workers::{KINDS, Kind, Workers};
use crate::delivery::harness::{Status, now_us};
use crate::production::Production;

const REPORT: &str = "target/soak-report.md";
/// About the time that all events take once.
const ROUND_MINUTES: u64 = 10;
/// The longest wait for anything. After a page, another alert can take over seven minutes to fire.
const TIMEOUT: Duration = Duration::from_secs(9 * 60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The uneventful end of the month, in which an alert that is late can still fire.
const QUIET_END: Duration = Duration::from_secs(60);

/// Returns the seconds since the Unix epoch, which are Prometheus's unit.
fn now() -> u64 {
    now_us() / 1_000_000
}

struct Month {
    started: u64,
    production: Production,
    prometheus: Prometheus,
    workers: Workers,
    traffic: Traffic,
    /// The application's database is down while this file exists.
    outage_file: PathBuf,
    /// Each finished event, and the time from its start until the deployment had recovered.
    events: Vec<(Event, RangeInclusive<u64>)>,
    /// The sequence numbers of the messages that fail permanently.
    bad_messages: Vec<u32>,
    timeline: Timeline,
    violations: Vec<String>,
}

impl Month {
    async fn start(root: &Path) -> Self {
        let production = Production::start(root).await;
        wait_for("the doctor has no complaint", || production.doctor());
        let prometheus = Prometheus::start(root, &production).await;
        let outage_file = root.join("outage");
        let mut month = Month {
            started: now(),
            traffic: Traffic::start(production.producer().await, &outage_file),
            workers: Workers::new(root),
            production,
            prometheus,
            outage_file,
            events: Vec::new(),
            bad_messages: Vec::new(),
            timeline: Timeline::default(),
            violations: Vec::new(),
        };
        for kind in KINDS {
            month.start_worker(kind);
        }
        month.until_balanced().await;
        month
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
        self.until("the alerts and errors clear", async |month| {
            let alerts = month.prometheus.current(&format!("{FIRING} or {GROUP_ERRORS}")).await;
            alerts.iter().all(|alert| alert == DEAD_LETTER_ALERT)
        })
        .await;
        self.events.push((event, start..=now()));
    }

    /// Polls `condition`, and meanwhile watches the processes.
    async fn until(&mut self, description: &str, condition: impl AsyncFn(&Month) -> bool) {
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

    /// Waits until the last page silences no alert, so that a false one can fire in the next round.
    async fn until_no_alert_is_silenced(&mut self) {
        self.until("no alert is silenced", async |month| {
            month.prometheus.current("rsc:paged_group or rsc:outage").await.is_empty()
        })
        .await;
    }

    async fn pass(&mut self, duration: Duration) {
        let started = Instant::now();
        self.until("the time has passed", async |_| started.elapsed() >= duration).await;
    }

    /// Waits until all good messages that were published before the call have been handled.
    async fn catch_up(&mut self) {
        let statuses = self.traffic.ledger().published.statuses;
        let confirmed = (0..).zip(statuses).filter(|(_, status)| *status == Status::Confirmed);
        let mut expected: Vec<u32> = confirmed.map(|(sequence, _)| sequence).collect();
        expected.retain(|sequence| !self.bad_messages.contains(sequence));
        self.until("the workers have caught up", async |month| {
            let handled = month.workers.handled();
            expected.iter().all(|sequence| handled.contains_key(sequence))
        })
        .await;
    }

    async fn until_balanced(&mut self) {
        self.until("every worker has a shard", async |month| {
            month.workers.running.iter().all(|worker| !worker.shards().is_empty())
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

/// Runs one round of events for every ten of `SOAK_MINUTES`. Writes `target/soak-report.md`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes half an hour: make soak"]
async fn ordinary_month_needs_no_operator() {
    let minutes: u64 = std::env::var("SOAK_MINUTES").map_or(30, |text| text.parse().unwrap());
    let root = tempfile::tempdir().unwrap().keep();
    println!("if the test fails, the logs remain in {}", root.display());
    fs::create_dir_all(Path::new(REPORT).parent().unwrap()).unwrap();
    fs::write(REPORT, "# Soak test\n\nResult: **unfinished**. See the test's output.\n").unwrap();

    let mut month = Month::start(&root).await;
    for _ in 0..(minutes / ROUND_MINUTES).max(1) {
        month.until_no_alert_is_silenced().await;
        for event in ROUND {
            month.live_through(event).await;
        }
    }
    month.pass(QUIET_END).await;

    let verdict = month.judge().await;
    println!("{}", verdict.report);
    fs::write(REPORT, &verdict.report).unwrap();
    verdict.findings.assert_no_violations();
    fs::remove_dir_all(root).unwrap();
}
