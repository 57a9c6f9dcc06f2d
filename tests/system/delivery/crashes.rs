//! Delivery guarantees under crashes, pauses and resizing.
//!
//! The harness's `check` module lists the invariants.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::delivery::harness::{
    Consumers, Counters, Deployment, Fault, FaultInjector, Load, MIN_CONSUMERS, Published, Report, Resizer,
    Resizes, Rollout, Servers, Status, check, check_journal, unfinished_report,
};
use crate::upgrade::previous_release;
use rsc_testkit::{DaemonBuilder, rsc_path, seed, wait_until};
use tempfile::NamedTempFile;

/// The members' lease.
const LEASE_MS: u64 = 2_000;
/// The coordinators' `publish-margin`.
const MARGIN: Duration = Duration::from_millis(300);
/// The number of retained handler calls that a run with long jobs must have.
const MIN_RETAINED: usize = 5;

struct Plan {
    seed: u64,
    /// The run lasts until this many messages are published and every fault has been injected.
    messages: u32,
    /// It also lasts until the routing has changed this many times.
    resizes: usize,
    load: Load,
    /// The range of delays between faults.
    pause_ms: (u64, u64),
    timeout: Duration,
    arguments: &'static [&'static str],
    /// The stream's replay window, if retention is on.
    retention: Option<Duration>,
    /// The faults that are added to each round. Killing applications makes the consumers sidecars.
    extra_faults: &'static [Fault],
    /// Whether the sidecars' applications have long jobs. Some of those must then be retained.
    has_long_jobs: bool,
    /// The interpreter for Python consumers, if the group is mixed.
    python: Option<String>,
    /// Whether the run starts with the previous release, upgrades it and rolls it back.
    has_rollout: bool,
    /// The path of the report, relative to the repository.
    report: Option<&'static str>,
}

impl Plan {
    /// Returns what the run still lacks to be a meaningful test. All of it depends on timing.
    fn missing_coverage(
        &self,
        consumers: &Consumers,
        published: &Published,
        resizes: &Resizes,
        counters: Counters,
    ) -> Option<&'static str> {
        let over_backlog = resizes.over_backlog(consumers, published);
        let conditions = [
            (resizes.len() >= self.resizes && resizes.has_every_kind(), "enough resizes of every kind"),
            (over_backlog.resizes >= self.resizes / 2, "enough resizes over a backlog"),
            (over_backlog.back_to_back >= self.resizes / 10, "enough consecutive resizes over one backlog"),
            (consumers.were_interrupted(), "faults that interrupt work"),
            (published.stale_handoffs > 0, "a handoff to a producer with stale routing"),
            (published.count(Status::Raw) > 0, "a plain XADD in time"),
            (self.retention.is_none() || counters.trimmed > 0, "trimming"),
            (!self.has_long_jobs || consumers.retained_calls() >= MIN_RETAINED, "enough retained jobs"),
            (!self.has_rollout || published.complete_runs.len() == 2, "producers of both versions"),
        ];
        conditions.into_iter().find(|(holds, _)| !holds).map(|(_, missing)| missing)
    }

    fn write_report(&self, text: &str) {
        if let Some(path) = self.report {
            std::fs::create_dir_all(Path::new(path).parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
    }
}

/// A migration lasts for at least the routing TTL plus the margin, so both are short. Producers
/// refresh their routing at most every 500 ms, so they use it for almost the whole TTL.
fn timing(daemon: DaemonBuilder) -> DaemonBuilder {
    let margin = format!("{}ms", MARGIN.as_millis());
    daemon.lease(LEASE_MS, 20_000).set("producer", "routing-cache-ttl", "600ms").set(
        "producer",
        "publish-margin",
        &margin,
    )
}

fn timing_of_previous_release(daemon: DaemonBuilder) -> DaemonBuilder {
    timing(daemon).program(&previous_release())
}

async fn run(redis: Servers, plan: &Plan) {
    let configure = if plan.has_rollout { timing_of_previous_release } else { timing };
    let mut deployment = Deployment::start_on(redis, 2, 4, configure, plan.arguments).await;
    let mut rollout = if plan.has_rollout { Some(Rollout::start(&mut deployment).await) } else { None };
    if let Some(interpreter) = &plan.python {
        deployment.consumers.mix_in_python(interpreter.into());
    }
    let journal = plan.extra_faults.contains(&Fault::KillApplication).then(|| NamedTempFile::new().unwrap());
    if let Some(journal) = &journal {
        deployment.consumers.forward_to_applications(journal.path().to_owned(), plan.has_long_jobs);
    }
    if let Some(window) = plan.retention {
        deployment.set_retention(window).await;
    }
    let started = Instant::now();
    for _ in 0..=MIN_CONSUMERS {
        deployment.consumers.start();
    }
    let mut publisher = deployment.publish_with_producers(plan.load, plan.seed).await;
    if plan.has_rollout {
        deployment.publish_with_commands(&mut publisher, vec![previous_release(), rsc_path()]);
    }
    let mut injector = FaultInjector::new(plan.seed, Duration::from_millis(LEASE_MS), plan.extra_faults);
    let mut resizer = Resizer::new(&deployment, plan.seed).await;
    loop {
        injector.pause(plan.pause_ms).await;
        deployment.consumers.assert_all_running();
        let counters = deployment.coordinators.counters().await;
        plan.write_report(&unfinished_report(plan.seed, injector.faults));
        let missing = if publisher.accepted() < plan.messages.into() {
            Some("enough messages")
        } else if !injector.is_complete() {
            Some("every kind of fault")
        } else if rollout.as_ref().is_some_and(|rollout| !rollout.is_complete()) {
            Some("every step of the rollout")
        } else {
            plan.missing_coverage(&deployment.consumers, &publisher.published(), &resizer.resizes, counters)
        };
        let Some(missing) = missing else { break };
        assert!(started.elapsed() < plan.timeout, "after {:?}, the run still lacks {missing}", plan.timeout);
        // Migrations follow each other for as long as the fault lasts.
        let is_injected = Cell::new(false);
        let injecting = async {
            if let Some(rollout) = &mut rollout {
                rollout.advance(&mut deployment).await;
            }
            injector.inject(&mut deployment).await;
            is_injected.set(true);
        };
        let resizing = async {
            while !is_injected.get() {
                resizer.migrate().await;
            }
        };
        tokio::join!(injecting, resizing);
    }
    let published = publisher.end().await;
    deployment.wait_until_caught_up().await;
    let elapsed = started.elapsed();
    let counters = deployment.coordinators.counters().await;
    let resizes = resizer.resizes;
    let over_backlog = resizes.over_backlog(&deployment.consumers, &published);
    let Deployment { redis, consumers, mut coordinators, .. } = deployment;
    let histories = consumers.end().await;
    let mut findings = check(&histories, &published);
    findings.violations.extend(published.errors.iter().cloned().chain(coordinators.log_errors()));
    if let Some(journal) = &journal {
        findings.violations.extend(check_journal(journal.path(), &published));
    }
    for sequence in &resizes.stranded {
        if published.status(*sequence).is_some_and(Status::must_be_handled) {
            findings.violations.push(format!("message {sequence} was left in a removed shard"));
        }
    }
    let text = Report {
        seed: plan.seed,
        elapsed,
        findings: &findings,
        published: &published,
        faults: injector.faults,
        resizes: &resizes,
        over_backlog,
        histories: &histories,
        counters,
        coordinators_rss_kb: coordinators.peak_rss_kb,
        redis_bytes: (redis.statistic("total_net_input_bytes"), redis.statistic("total_net_output_bytes")),
        redis_peak_bytes: redis.statistic("used_memory_peak"),
    }
    .text();
    println!("{text}");
    plan.write_report(&text);
    findings.assert_no_violations();
    // A single resize moves about half of the 28 keys.
    assert!(findings.key_moves >= plan.resizes);
}

fn python() -> Option<String> {
    Some(std::env::var("RSC_TEST_PYTHON").expect("RSC_TEST_PYTHON names an interpreter"))
}

fn load(batch: u32, backlog: u64) -> Load {
    Load { max_messages: u32::MAX, batch, backlog, margin: MARGIN }
}

fn short_plan() -> Plan {
    Plan {
        seed: seed(),
        messages: 3_000,
        resizes: 10,
        load: load(16, 400),
        pause_ms: (0, 50),
        timeout: Duration::from_mins(14),
        // The delay keeps a backlog without using up the CPU.
        arguments: &[
            "--concurrency",
            "8",
            "--handler-delay",
            "15ms",
            "--fail-every",
            "199",
            "--retry-delay",
            "20ms",
        ],
        retention: None,
        extra_faults: &[],
        has_long_jobs: false,
        python: None,
        has_rollout: false,
        report: None,
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn keeps_key_order_and_loses_nothing_on_cluster() {
        run(Servers::cluster(), &short_plan()).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn node_applications_behind_sidecars_keep_key_order_and_lose_nothing() {
        let plan = Plan {
            arguments: &["--concurrency", "8", "--retry-delay", "20ms"],
            extra_faults: &[Fault::KillApplication; 4],
            ..short_plan()
        };
        run(Servers::single(), &plan).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn long_jobs_that_retain_their_keys_keep_key_order_and_lose_nothing() {
        let plan = Plan {
            arguments: &["--concurrency", "8", "--retry-delay", "20ms", "--handoff-wait", "100ms"],
            extra_faults: &[Fault::KillApplication],
            has_long_jobs: true,
            ..short_plan()
        };
        run(Servers::single(), &plan).await;
    }
}

mod with_python {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the Python package: scripts/python crashes"]
    async fn mixed_python_and_rust_group_keeps_key_order_and_loses_nothing() {
        let plan = Plan {
            // Without a handler delay, it takes more messages to keep the consumers busy.
            load: load(50, 2_000),
            arguments: &["--concurrency", "8", "--fail-every", "199", "--retry-delay", "20ms"],
            python: python(),
            ..short_plan()
        };
        run(Servers::single(), &plan).await;
    }
}

mod with_previous_release {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the previous release: make upgrade-test"]
    async fn upgrade_and_rollback_keep_key_order_and_lose_nothing() {
        run(Servers::single(), &Plan { has_rollout: true, ..short_plan() }).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn order_check_fails_if_key_order_is_given_up() {
    const BACKLOG: usize = 200;
    let timing = |daemon| timing(daemon).long_lease();
    let arguments = ["--concurrency", "1", "--handler-delay", "20ms"];
    let mut deployment = Deployment::start(1, 1, timing, &arguments).await;
    let producer = deployment.producer().start().await.unwrap();
    let publish = async |sequence: usize| {
        producer.publish_fields("key", [("sequence", sequence.to_string())]).await.unwrap().shard
    };
    // The key's first shard takes four seconds to read. Its next shard has a single message.
    for sequence in 0..BACKLOG {
        assert_eq!(publish(sequence).await, 0);
    }
    deployment.stream.scale(6).await;
    deployment.stream.settle_at(6).await;
    wait_until("the producer has the new routing", async || producer.health().shard_count == Some(6)).await;
    assert_ne!(publish(BACKLOG).await, 0);
    let request = serde_json::json!({"requestedBy": "test", "reason": "test"});
    deployment.stream.api.post("/coord/v1/streams/orders/groups/g/give-up-order", &request).await.success();
    deployment.consumers.start();
    deployment.wait_until_caught_up().await;
    let published = Published { statuses: vec![Status::Confirmed; BACKLOG + 1], ..Published::default() };
    let findings = check(&deployment.consumers.end().await, &published);
    assert!(findings.overtaking > 0);
    assert_eq!((findings.lost, findings.reordered), (0, 0));
    assert_eq!(findings.violations.len(), findings.overtaking);
}

fn full_plan() -> Plan {
    Plan { messages: 10_000, resizes: 50, ..short_plan() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes two minutes: see docs/internals/delivery-tests.md"]
async fn full_run_on_one_server() {
    run(Servers::single(), &full_plan()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes two minutes: see docs/internals/delivery-tests.md"]
async fn full_run_on_cluster() {
    run(Servers::cluster(), &full_plan()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes two minutes: see docs/internals/delivery-tests.md"]
async fn full_run_on_eight_masters() {
    let settings = rsc_testkit::ClusterSettings { masters: 8, ..Default::default() };
    run(Servers::cluster_with(settings), &full_plan()).await;
}

/// Configured by `MESSAGES` (message count) and `TEST_SEED`. Writes `target/delivery-report.md`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a quarter of an hour: make delivery"]
async fn long_run() {
    let messages = std::env::var("MESSAGES").map_or(10_000_000, |text| text.parse().unwrap());
    let plan = Plan {
        messages,
        load: load(500, 100_000),
        pause_ms: (1_000, 8_000),
        timeout: Duration::from_hours(1),
        arguments: &["--concurrency", "8", "--fail-every", "997", "--retry-delay", "20ms"],
        retention: Some(Duration::ZERO),
        report: Some("target/delivery-report.md"),
        ..full_plan()
    };
    run(Servers::single(), &plan).await;
}
