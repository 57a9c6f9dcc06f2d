//! Delivery guarantees under crashes, pauses and resharding.
//!
//! The harness's `check` module lists the invariants.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::delivery::harness::{Deployment, FaultInjector, Load, Report, check};
use rsc_testkit::{DaemonBuilder, seed, wait_until};

/// The members' lease.
const LEASE: Duration = Duration::from_secs(2);
/// The coordinators' `publish-margin`.
const MARGIN: Duration = Duration::from_secs(1);

struct Plan {
    seed: u64,
    /// The run lasts until this many messages are published and every fault has been injected.
    messages: u32,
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

fn timing(daemon: DaemonBuilder) -> DaemonBuilder {
    daemon.lease(2_000, 20_000).set("producer", "routing-cache-ttl", "500ms").set(
        "producer",
        "publish-margin",
        "1s",
    )
}

async fn run(plan: &Plan, report: Option<&Path>) {
    let mut deployment = Deployment::start(2, 4, timing, plan.arguments).await;
    if let Some(interpreter) = &plan.python {
        deployment.consumers.mix_in_python(interpreter.into());
    }
    let started = Instant::now();
    for _ in 0..3 {
        deployment.consumers.start();
    }
    let load = Load {
        max_messages: plan.messages.saturating_mul(10),
        batch: plan.batch,
        backlog: plan.backlog,
        margin: MARGIN,
    };
    let publisher = deployment.publish(load).await;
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
    while publisher.accepted() < u64::from(plan.messages) || !injector.faults.is_complete() {
        assert!(
            started.elapsed() < plan.timeout,
            "after {:?} {} messages are published, and {:?}",
            started.elapsed(),
            publisher.accepted(),
            injector.faults
        );
        injector.pause(plan.pause_ms).await;
        deployment.consumers.assert_all_running();
        injector.inject(&mut deployment).await;
    }
    let published = publisher.end().await;
    deployment.wait_until_caught_up().await;
    let elapsed = started.elapsed();
    if let Some(trimming) = trimming {
        trimming.abort();
    }
    deployment.coordinators.assert_clean_logs();
    let info: String = deployment.redis.command(&["INFO"]).await;
    let statistic = |name: &str| -> u64 {
        let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        line.unwrap_or("0").trim().parse().unwrap_or(0)
    };
    let Deployment { consumers: crowd, coordinators, shards, .. } = deployment;
    let histories = crowd.end().await;
    assert!(shards.backlog().await.iter().all(|shard| shard.is_read && shard.pending == 0));
    let findings = check(&histories, &published);
    let text = Report {
        seed: plan.seed,
        elapsed,
        findings: &findings,
        published: &published,
        faults: injector.faults,
        histories: &histories,
        coordinators_rss_kb: coordinators.peak_rss_kb,
        redis_bytes: (statistic("total_net_input_bytes"), statistic("total_net_output_bytes")),
        redis_peak_bytes: statistic("used_memory_peak"),
    }
    .text();
    println!("{text}");
    if let Some(path) = report {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, &text).unwrap();
    }
    findings.assert_no_violations();
    assert!(findings.messages >= usize::try_from(plan.messages).unwrap());
    // Ensure that the faults actually interrupted work.
    assert!(findings.in_flight_at_kills > 0 && findings.losses > 0, "{findings:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_key_order_loses_nothing_and_redelivers_only_in_flight_messages() {
    let plan = Plan {
        seed: seed(),
        messages: 100_000,
        backlog: 3_000,
        batch: 50,
        pause_ms: (100, 700),
        timeout: Duration::from_secs(15 * 60),
        arguments: &["--concurrency", "8", "--fail-every", "199", "--retry-delay", "20ms"],
        trims: false,
        python: None,
    };
    run(&plan, None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Python package: scripts/python verify"]
async fn mixed_python_and_rust_group_keeps_key_order_and_loses_nothing() {
    let plan = Plan {
        seed: seed(),
        messages: 40_000,
        backlog: 3_000,
        batch: 50,
        pause_ms: (300, 900),
        timeout: Duration::from_secs(15 * 60),
        arguments: &["--concurrency", "8", "--fail-every", "199", "--retry-delay", "20ms"],
        trims: false,
        python: Some(std::env::var("RSC_TEST_PYTHON").expect("RSC_TEST_PYTHON names an interpreter")),
    };
    run(&plan, None).await;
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
        backlog: 100_000,
        batch: 500,
        pause_ms: (1_000, 8_000),
        timeout: Duration::from_secs(3_600),
        arguments: &["--concurrency", "8", "--fail-every", "997", "--retry-delay", "20ms"],
        trims: true,
        python: None,
    };
    let report = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/delivery-report.md");
    run(&plan, Some(&report)).await;
}
