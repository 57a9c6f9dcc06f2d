//! One run from its first event to its end.

use crate::check::has_converged;
use crate::plan::{FaultMix, Plan};
use crate::world::World;

/// What came of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// What was wrong, first.
    pub violation: Option<String>,
    /// What happened, if it was asked for.
    pub trace: Vec<String>,
    /// Simulated milliseconds.
    pub simulated_ms: i64,
    /// From the last fault until the group had healed, in simulated milliseconds.
    pub convergence_ms: i64,
    /// Decisions of coordinators.
    pub decisions: u64,
    /// Losses of Redis.
    pub losses: usize,
    /// Overlaps of the documented kind.
    pub allowed_overlaps: u64,
}

/// Runs `plan` to its end, or to the first violation.
#[must_use]
pub fn run(plan: Plan, with_trace: bool) -> Outcome {
    let mut world = World::new(plan, with_trace);
    rsc_core::fault::activate(world.core_mutant());
    let faults_end = world.timing.fault_period;
    advance(&mut world, faults_end);
    let mut convergence_ms = 0;
    if world.violation.is_none() {
        world.now = faults_end;
        let runs_at = world.stop_faults();
        convergence_ms = converge(&mut world, runs_at);
    }
    if world.violation.is_none() {
        check_steady_state(&mut world);
    }
    rsc_core::fault::activate(None);
    Outcome {
        violation: world.violation,
        trace: world.trace.unwrap_or_default(),
        simulated_ms: world.now,
        convergence_ms,
        decisions: world.decisions,
        losses: world.losses.len(),
        allowed_overlaps: world.allowed_overlap_count,
    }
}

/// Lets everything happen that happens before `until`.
fn advance(world: &mut World, until: i64) {
    while world.violation.is_none() && world.next_at().is_some_and(|at| at < until) {
        world.step();
    }
}

/// Within its bound the group becomes stable with every shard read.
fn converge(world: &mut World, started: i64) -> i64 {
    // The last messages of the faulty time arrive two leases later.
    let late = if world.plan.faults == FaultMix::None { 0 } else { 2 * world.timing.lease };
    // Where Redis time fell back behind the record, nothing is due before it has caught up.
    let behind = world
        .redis
        .stored
        .as_ref()
        .map_or(0, |stored| stored.group.updated_at.as_millis() - world.redis.time(world.now));
    let bound = started + late + behind.max(0) + world.timing.convergence_bound();
    let step = world.timing.heartbeat / 2;
    while world.violation.is_none() {
        let until = world.now + step;
        advance(world, until);
        world.now = until;
        let starts = world.restart_members();
        let converged = world
            .redis
            .stored
            .as_ref()
            .is_some_and(|it| has_converged(&it.group, &world.processes, world.now));
        if converged && !starts && world.now >= started + late {
            break;
        }
        if world.now >= bound {
            let group = world.redis.stored.as_ref().map(|stored| stored.group.clone());
            world.log(|_| format!("{group:#?}"));
            world.report_violation(format!(
                "converges: not healed {} ms after the last fault",
                bound - started
            ));
        }
    }
    world.now - started
}

/// A group that has healed stays so: steady heartbeats move nothing (protocol 4.1).
fn check_steady_state(world: &mut World) {
    // What a round left in somebody's hands, or an answer of it left out, is granted anew by the next heartbeat.
    let settled = world.now + 2 * world.timing.heartbeat + world.timing.request_timeout;
    advance(world, settled);
    world.now = settled;
    let version = world.redis.stored.as_ref().map(|stored| stored.group.metadata_version);
    let until = world.now + world.timing.lease;
    advance(world, until);
    let stored = world.redis.stored.as_ref().map(|stored| stored.group.metadata_version);
    if world.violation.is_none() && stored != version {
        world
            .report_violation(format!("steady-moves-nothing: {version:?} became {stored:?} without a cause"));
    }
}
