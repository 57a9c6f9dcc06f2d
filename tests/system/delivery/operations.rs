//! Delivery guarantees where features meet: operations are drawn at random and run at the same time.
//!
//! The harness's `steps` module lists the operations, and `key_history` the rules. `TEST_SEED`
//! repeats a run, and `WITHOUT` leaves out operations, for example `WITHOUT=redrive,new-group`.

use crate::delivery::harness::{Deployment, Operations, Operator, Servers, draw_round};
use rsc_testkit::{DaemonBuilder, go_worker, java_worker, seed};

/// The maximum number of violations of one kind that are printed.
const MAX_SHOWN: usize = 3;
/// Every handler that is running at a handoff retains its key.
const RETAINING: [&str; 2] = ["--handoff-wait", "0s"];
const BATCHES_PER_KEY: [&str; 2] = ["--batch-per-key", "3"];

/// The groups have their own short lease. The coordinator's allows timeouts that suit a busy machine.
fn timing(daemon: DaemonBuilder) -> DaemonBuilder {
    daemon
        .lease(10_000, 20_000)
        .set("coordination", "heartbeat-interval", "2s")
        .set("coordination", "index-refresh-interval", "500ms")
        .set("producer", "routing-cache-ttl", "600ms")
        .set("producer", "publish-margin", "300ms")
        .set("telemetry", "log-filter", "info")
}

async fn run(redis: Servers, coordinators: usize, rounds: u64, arguments: &[&str]) {
    run_on(Deployment::start_on(redis, coordinators, 4, timing, &[]).await, rounds, arguments).await;
}

async fn run_on(deployment: Deployment, rounds: u64, arguments: &[&str]) {
    let seed = seed();
    let operations: Operations = std::env::var("WITHOUT").unwrap_or_default().parse().unwrap();
    let mut operator = Operator::start(deployment, &operations, arguments, seed).await;
    for round in 0..rounds {
        for step in draw_round(seed.wrapping_add(round), &operations) {
            operator.run(&step).await;
        }
    }

    let mut violations = operator.end().await;
    violations.sort_by_key(|violation| violation.kind);
    let mut counts = Vec::new();
    for same_kind in violations.chunk_by(|one, other| one.kind == other.kind) {
        counts.push((same_kind[0].kind, same_kind.len()));
        for violation in same_kind.iter().take(MAX_SHOWN) {
            println!("{:?}: {}", violation.kind, violation.details);
        }
    }
    assert!(counts.is_empty(), "violations with TEST_SEED={seed}: {counts:?}");
}

fn rounds() -> u64 {
    std::env::var("ROUNDS").map_or(10, |text| text.parse().unwrap())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_key_has_one_handler_at_a_time_and_loses_nothing() {
        run(Servers::single(), 1, 1, &[]).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn retained_key_has_one_handler_at_a_time_and_loses_nothing() {
        run(Servers::single(), 1, 1, &RETAINING).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn batches_per_key_keep_their_order_and_lose_nothing() {
        run(Servers::single(), 1, 1, &BATCHES_PER_KEY).await;
    }
}

/// Configured by `ROUNDS`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes several minutes: make delivery"]
async fn long_run_on_one_server() {
    run(Servers::single(), 2, rounds(), &[]).await;
}

/// Configured by `ROUNDS`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes several minutes: make delivery"]
async fn long_run_on_cluster() {
    run(Servers::cluster(), 2, rounds(), &[]).await;
}

/// Configured by `ROUNDS`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes several minutes: make delivery"]
async fn long_run_with_retained_keys() {
    run(Servers::cluster(), 2, rounds(), &RETAINING).await;
}

/// Configured by `ROUNDS`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes several minutes: make delivery"]
async fn long_run_with_batches_per_key() {
    run(Servers::cluster(), 2, rounds(), &BATCHES_PER_KEY).await;
}

/// Configured by `ROUNDS`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes several minutes: make delivery"]
async fn long_run_with_java_consumers() {
    let mut deployment = Deployment::start_on(Servers::single(), 2, 4, timing, &[]).await;
    deployment.consumers.mix_in(|| java_worker("DeliveryWorker"));
    run_on(deployment, rounds(), &[]).await;
}

/// Configured by `ROUNDS`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes several minutes: make delivery"]
async fn long_run_with_go_consumers() {
    let mut deployment = Deployment::start_on(Servers::single(), 2, 4, timing, &[]).await;
    deployment.consumers.mix_in(|| go_worker("delivery"));
    run_on(deployment, rounds(), &[]).await;
}
