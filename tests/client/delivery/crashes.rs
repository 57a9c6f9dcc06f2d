//! Delivery guarantees under crashes, pauses and resharding.
//!
//! The harness's `check` module lists the invariants.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::delivery::harness::{
    Deployment, FaultInjector, Load, Published, Report, Resizer, Servers, Status, check,
};
use rsc_client::producer::Producer;
use rsc_testkit::{DaemonBuilder, seed, wait_until};

/// The members' lease.
const LEASE: Duration = Duration::from_secs(2);
/// The coordinators' `publish-margin`.
const MARGIN: Duration = Duration::from_millis(300);

struct Plan {
    seed: u64,
    /// The run lasts until this many messages are published and every fault has been injected.
    messages: u32,
    /// It also lasts until the routing has changed this many times.
    resizes: usize,
    backlog: u64,
    batch: u32,
    /// The range of delays between faults.
    pause_ms: (u64, u64),
    timeout: Duration,
    arguments: &'static [&'static str],
    trims: bool,
    /// The interpreter for Python consumers, if the group is mixed.
    python: Option<String>,
}

/// A migration lasts for at least the routing TTL plus the margin, so both are short. Producers
/// refresh their routing at most every 500 ms, so they use it for almost the whole TTL.
fn timing(daemon: DaemonBuilder) -> DaemonBuilder {
    let margin = format!("{}ms", MARGIN.as_millis());
    daemon.lease(2_000, 20_000).set("producer", "routing-cache-ttl", "600ms").set(
        "producer",
        "publish-margin",
        &margin,
    )
}

async fn run(redis: Servers, plan: &Plan, report: Option<&Path>) {
    let mut deployment = Deployment::start_on(redis, true, 2, 4, timing, plan.arguments).await;
    if let Some(interpreter) = &plan.python {
        deployment.consumers.mix_in_python(interpreter.into());
    }
    let started = Instant::now();
    for _ in 0..3 {
        deployment.consumers.start();
    }
    let load = Load { max_messages: u32::MAX, batch: plan.batch, backlog: plan.backlog, margin: MARGIN };
    let publisher = deployment.publish_with_producers(load, plan.seed).await;
    let trimming = plan.trims.then(|| {
        let shards = deployment.shards.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(500)).await;
                shards.trim().await;
            }
        })
    });
    let mut injector = FaultInjector::new(plan.seed, LEASE);
    let mut resizer = Resizer::new(&deployment, plan.seed).await;
    while publisher.accepted() < u64::from(plan.messages)
        || !injector.faults.is_complete()
        || resizer.resizes.len() < plan.resizes
        || !resizer.resizes.has_every_kind()
        || !publisher.has_stale_handoff()
    {
        assert!(
            started.elapsed() < plan.timeout,
            "after {:?} {} messages are published, with {} resizes and {:?}",
            started.elapsed(),
            publisher.accepted(),
            resizer.resizes.len(),
            injector.faults
        );
        injector.pause(plan.pause_ms).await;
        deployment.consumers.assert_all_running();
        // Migrations follow each other for as long as the fault lasts.
        let is_injected = Cell::new(false);
        let injecting = async {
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
    if let Some(trimming) = trimming {
        trimming.abort();
    }
    deployment.coordinators.assert_clean_logs();
    let Deployment { redis, consumers, coordinators, .. } = deployment;
    let histories = consumers.end().await;
    let mut findings = check(&histories, &published);
    let resizes = resizer.resizes;
    for sequence in &resizes.stranded {
        if published.status(*sequence).is_some_and(Status::must_be_handled) {
            findings.violations.push(format!("message {sequence} was left in a removed shard"));
        }
    }
    let over_backlog = resizes.over_backlog(&histories, &published);
    let text = Report {
        seed: plan.seed,
        elapsed,
        findings: &findings,
        published: &published,
        faults: injector.faults,
        resizes: &resizes,
        over_backlog,
        histories: &histories,
        coordinators_rss_kb: coordinators.peak_rss_kb,
        redis_bytes: (redis.statistic("total_net_input_bytes"), redis.statistic("total_net_output_bytes")),
        redis_peak_bytes: redis.statistic("used_memory_peak"),
    }
    .text();
    println!("{text}");
    if let Some(path) = report {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, &text).unwrap();
    }
    findings.assert_no_violations();
    // Ensure that the faults interrupted work, and that the resizes could have reordered keys.
    assert!(findings.in_flight_at_kills > 0 && findings.losses > 0, "{findings:?}");
    assert!(over_backlog.resizes >= plan.resizes / 2 && over_backlog.back_to_back >= plan.resizes / 10);
    assert!(findings.key_moves >= plan.resizes);
    assert!(published.count(Status::Raw) > 0);
}

fn short_plan() -> Plan {
    Plan {
        seed: seed(),
        messages: 10_000,
        resizes: 50,
        backlog: 400,
        batch: 16,
        pause_ms: (0, 50),
        timeout: Duration::from_secs(14 * 60),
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
        trims: false,
        python: None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_key_order_and_loses_nothing_on_one_server() {
    run(Servers::single(), &short_plan(), None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_key_order_and_loses_nothing_on_cluster() {
    run(Servers::cluster(), &short_plan(), None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Python package: scripts/python verify"]
async fn mixed_python_and_rust_group_keeps_key_order_and_loses_nothing() {
    let plan = Plan {
        resizes: 20,
        // The Python consumer has no handler delay, so it takes more messages to keep it busy.
        backlog: 2_000,
        batch: 50,
        arguments: &["--concurrency", "8", "--fail-every", "199", "--retry-delay", "20ms"],
        python: Some(std::env::var("RSC_TEST_PYTHON").expect("RSC_TEST_PYTHON names an interpreter")),
        ..short_plan()
    };
    run(Servers::single(), &plan, None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn order_check_fails_if_unordered_stream_is_resized() {
    const BACKLOG: usize = 200;
    let timing = |daemon| timing(daemon).long_lease();
    let arguments = ["--handler-delay", "20ms"];
    let mut deployment = Deployment::start_on(Servers::single(), false, 1, 1, timing, &arguments).await;
    let mut producer = Producer::builder().redis_settings(deployment.redis.settings("test")).stream("orders");
    producer = producer.coordinator(&deployment.coordinators.urls()[0]);
    let producer = producer.start().await.unwrap();
    let publish = async |sequence: usize| {
        producer.publish("key", [("sequence", sequence.to_string())]).await.unwrap().shard
    };
    // The key's first shard takes four seconds to read. Its next shard has a single message.
    for sequence in 0..BACKLOG {
        assert_eq!(publish(sequence).await, 0);
    }
    deployment.stream.scale(6).await;
    deployment.stream.settle_at(6).await;
    wait_until("the producer has the new routing", async || producer.health().shard_count == Some(6)).await;
    assert_ne!(publish(BACKLOG).await, 0);
    deployment.consumers.start();
    deployment.wait_until_caught_up().await;
    let published = Published { statuses: vec![Status::Confirmed; BACKLOG + 1], ..Published::default() };
    let findings = check(&deployment.consumers.end().await, &published);
    assert!(findings.overtaking > 0);
    assert_eq!((findings.lost, findings.reordered), (0, 0));
    assert_eq!(findings.violations.len(), findings.overtaking);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn order_check_fails_if_retries_are_not_in_place() {
    let arguments = ["--fail-every", "100", "--failure-mode", "leave-pending", "--redeliver-after", "200ms"];
    let mut deployment = Deployment::start(1, 2, DaemonBuilder::long_lease, &arguments).await;
    deployment.consumers.start();
    let publisher =
        deployment.publish(Load { max_messages: 3_000, batch: 50, backlog: 3_000, margin: MARGIN }).await;
    wait_until("all messages are published", async || publisher.accepted() == 3_000).await;
    let published = publisher.end().await;
    deployment.wait_until_caught_up().await;
    let findings = check(&deployment.consumers.end().await, &published);
    assert!(findings.lost == 0 && findings.reordered > 0, "{findings:?}");
}

/// Configured by `MESSAGES` (message count) and `TEST_SEED`. Writes `target/delivery-report.md`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a quarter of an hour: make delivery"]
async fn long_run() {
    let messages = std::env::var("MESSAGES").map_or(10_000_000, |text| text.parse().unwrap());
    let plan = Plan {
        seed: seed(),
        messages,
        resizes: 50,
        backlog: 100_000,
        batch: 500,
        pause_ms: (1_000, 8_000),
        timeout: Duration::from_secs(3_600),
        arguments: &["--concurrency", "8", "--fail-every", "997", "--retry-delay", "20ms"],
        trims: true,
        python: None,
    };
    let report = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/delivery-report.md");
    run(Servers::single(), &plan, Some(&report)).await;
}
