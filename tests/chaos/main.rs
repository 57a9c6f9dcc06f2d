//! Chaos test with two coordinators, a Redis Sentinel deployment and ten clients.
//!
//! Processes are killed and paused at random. Afterwards, the clients' observations are checked
//! against the writes that survived in Redis.
//!
//! `make chaos` runs the long version and writes `target/chaos-report.md`.

mod checker;
mod clients;
mod faults;
mod history;
mod log;
mod plan;
mod recovery;
mod report;
mod role_monitor;
mod world;
mod write_monitor;

use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use faults::FaultInjector;
use history::History;
use plan::Plan;
use report::Outcome;
use rsc_testkit::{monitoring_path, monotonic_us};
use serde_json::json;
use world::World;

/// How far the wall clock is ahead of the monotonic one.
fn wall_us() -> u64 {
    let measure = || {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        u64::try_from(wall.as_micros()).unwrap() - monotonic_us()
    };
    // A thread that is preempted between the two readings measures too little.
    std::iter::repeat_with(measure).take(10).max().unwrap()
}

/// Runs the plan, prints the report, and panics on any violation.
async fn run(plan: &Plan, report: Option<&Path>) {
    println!("chaos: CHAOS_SEED={} for {plan:?}", plan.seed);
    let (started_at, wall_at_start_us) = (Instant::now(), wall_us());
    let (world, monitor) = World::start(plan).await;
    let (fault_log, recovery, roles) = FaultInjector::new(&world, plan.seed).run(plan).await;
    let api = world.api();
    let assignments = api.get(&format!("{}/assignments", monitoring_path(&world.group))).await.success();
    assert_eq!(assignments["invariantViolations"], json!([]), "{assignments}");
    for name in ["rsc_invariant_violation_total", "rsc_decide_panic_total", "rsc_actor_restart_total"] {
        assert!(world.metric(name).await.abs() < 0.5, "{name}");
    }
    for index in world.clients.connected() {
        world.clients.kill(index);
    }
    // Let the monitor receive the last writes.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let (commits, promotions) =
        tokio::task::spawn_blocking(|| (monitor.finish(), roles.finish())).await.unwrap();
    world.read_logs();

    let terms = promotions.iter().map(|one| (one.server, one.since_us + wall_at_start_us));
    let terms: Vec<(usize, u64)> = [(0, 0)].into_iter().chain(terms).collect();
    let wall_at_end_us = wall_us();
    let clock_drift_us = wall_at_end_us.abs_diff(wall_at_start_us);
    let log = world.log.clone();
    let observations = log.observations();
    let history = History::of(commits, &terms);
    // While the wall clock is being adjusted, a smaller offset would put replies before their writes.
    let wall_offset_us = wall_at_start_us.max(wall_at_end_us);
    let verdict = checker::check(history, &observations, wall_offset_us, &fault_log.master_kills_us);
    let outcome = Outcome {
        plan,
        elapsed: started_at.elapsed(),
        world: &world,
        fault_log: &fault_log,
        failovers: promotions.len(),
        recovery: &recovery,
        observations: &observations,
        verdict: &verdict,
        clock_drift_us,
    };
    let text = report::write(&outcome);
    println!("{text}");
    if let Some(path) = report {
        std::fs::write(path, &text).unwrap();
    }
    assert!(verdict.violations.is_empty(), "{} violations: see the report", verdict.violations.len());
    assert!(
        world.fatal_log_lines.lock().unwrap().is_empty(),
        "coordinators logged fatal errors: see the report"
    );
    assert!(verdict.acknowledged > 0 && verdict.grants > 0 && !observations.intervals.is_empty());
    if plan.allows_loss() {
        // A run without lost writes would not test recovery.
        assert!(!verdict.lost.is_empty(), "no acknowledged transition was lost");
        assert!(!verdict.history.corrections.is_empty(), "no metadata correction started");
    } else {
        // Members may see a version that no replica has, but they get no shard with it.
        let lost_grants: Vec<_> = verdict.lost.iter().filter(|lost| lost.ack.grants > 0).collect();
        assert!(lost_grants.is_empty(), "grants were lost: {lost_grants:?}");
        assert!(verdict.overlaps.is_empty(), "shards had two readers: {:?}", verdict.overlaps);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_run_with_the_defaults_loses_no_grant() {
    run(&Plan::short(None), None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes many minutes: make chaos"]
async fn long_run_has_no_violations() {
    let report = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/chaos-report.md");
    std::fs::create_dir_all(report.parent().unwrap()).unwrap();
    run(&Plan::long(), Some(&report)).await;
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn short_run_that_loses_writes_has_no_violations() {
        run(&Plan::short(Some(0)), None).await;
    }
}
