//! Runs the group world: inject faults, wait for convergence, then check the steady state.

use super::invariants::has_converged;
use super::plan::{Mutant, Plan};
use super::world::World;
use crate::common::actor::{ActorWorld, TxnCounts};
use crate::common::plan::FaultMix;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The first invariant violation.
    pub violation: Option<String>,
    /// The event trace, if requested.
    pub trace: Vec<String>,
    /// Simulated milliseconds.
    pub simulated_ms: i64,
    /// Simulated time from the last fault to convergence.
    pub convergence_ms: i64,
    /// Transaction counts.
    pub txns: TxnCounts,
    /// Number of times Redis lost writes.
    pub losses: usize,
    /// Number of overlaps that the specification allows.
    pub allowed_overlaps: u64,
}

/// Runs `plan` to its end, or to the first violation.
#[must_use]
pub fn run(plan: Plan, with_trace: bool) -> Outcome {
    let mut world = World::new(plan, with_trace);
    if let Some(Mutant::Core(mutant)) = plan.mutant {
        rsc_group_core::mutants::activate(Some(mutant));
    }
    let faults_end = world.timing.fault_period;
    world.run_until(faults_end);
    let mut convergence_ms = 0;
    if world.violation.is_none() {
        world.now = faults_end;
        let runs_at = world.stop_faults();
        convergence_ms = converge(&mut world, runs_at);
    }
    if world.violation.is_none() {
        check_steady_state(&mut world);
    }
    rsc_group_core::mutants::activate(None);
    Outcome {
        violation: world.violation,
        trace: world.trace.unwrap_or_default(),
        simulated_ms: world.now,
        convergence_ms,
        txns: world.txns,
        losses: world.losses.len(),
        allowed_overlaps: world.allowed_overlap_count,
    }
}

/// Runs until the group converges or exceeds its bound. Returns the elapsed time.
fn converge(world: &mut World, started: i64) -> i64 {
    // Delayed messages can arrive up to two leases after the faults stop.
    let late = if world.plan.faults == FaultMix::None { 0 } else { 2 * world.timing.lease };
    let bound = started + late + world.timing.convergence_bound();
    let step = world.timing.heartbeat / 2;
    while world.violation.is_none() {
        let until = world.now + step;
        world.run_until(until);
        world.now = until;
        let starts = world.restart_members();
        let converged = world
            .redis
            .stored
            .as_ref()
            .is_some_and(|stored| has_converged(&stored.group, &world.processes, world.now));
        if converged && !starts && world.now >= started + late {
            break;
        }
        if world.now >= bound {
            let group = world.redis.stored.as_ref().map(|stored| stored.group.clone());
            world.log(|_| format!("{group:#?}"));
            world.report_violation(format!(
                "converges: not stable {} ms after the last fault",
                bound - started
            ));
        }
    }
    world.now - started
}

/// Checks that steady-state heartbeats do not change the metadata version (protocol: "Heartbeat
/// processing").
fn check_steady_state(world: &mut World) {
    // After a correction, the next heartbeat may still grant shards again.
    let settled = world.now + 2 * world.timing.heartbeat + world.timing.request_timeout;
    world.run_until(settled);
    world.now = settled;
    let version = world.redis.stored.as_ref().map(|stored| stored.group.metadata_version);
    let until = world.now + world.timing.lease;
    world.run_until(until);
    let stored = world.redis.stored.as_ref().map(|stored| stored.group.metadata_version);
    if world.violation.is_none() && stored != version {
        world.report_violation(format!("steady-state: the version changed from {version:?} to {stored:?}"));
    }
}
