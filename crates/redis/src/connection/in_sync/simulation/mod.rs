//! Runs the rules against a model of the servers, through generated faults.
//!
//! The invariant is that the final master has every confirmed write. The exception is the stated limit that a
//! replica is promoted that was not in sync. The plans avoid the other limits, and say where.

mod plan;
mod process;
mod servers;
mod world;

use std::collections::BTreeSet;
use std::ops::Range;

use self::plan::{Deployment, Event, Fault, Mistake, Plan, STEP_MS, Victim};
use self::process::{PUBLISH_TIMEOUT_MS, Process, Write};
use self::world::World;

/// How often a client that does not write asks the coordinator for its routing.
const ROUTING_MS: u64 = 10_000;

/// A promotion can cost the writes of this long before it, and until the former master has been demoted.
const EXPOSURE_MS: u64 = 45_000;

/// When a process writes.
enum Habit {
    Steadily { next_ms: u64, interval_ms: u64 },
    Once,
}

struct Writer {
    process: Process,
    habit: Habit,
    /// It has no connection before this time.
    awake_at_ms: u64,
}

impl Writer {
    fn steady(awake_at_ms: u64, interval_ms: u64) -> Self {
        let habit = Habit::Steadily { next_ms: awake_at_ms, interval_ms };
        Writer { process: Process::default(), habit, awake_at_ms }
    }
}

struct Outcome {
    world: World,
    writes: Vec<Write>,
}

fn run(plan: Plan) -> Outcome {
    let mut world = World::new(plan.clone());
    let mut writes = Vec::new();
    let mut coordinator = Process::default();
    let mut writers = vec![Writer::steady(1_000, plan.write_interval_ms)];
    writers.extend(plan.wakeups_ms.iter().map(|at_ms| Writer::steady(*at_ms, 5_000)));
    for now_ms in (0..plan.end_ms / STEP_MS).map(|step| step * STEP_MS) {
        let mut start_write = |process: &mut Process| {
            process.write = Some(writes.len());
            writes.push(Write { started_ms: now_ms, ended_ms: None, is_confirmed: false });
        };
        world.step(now_ms);
        let is_restart = plan.coordinator_restarts_ms.contains(&now_ms);
        if is_restart {
            coordinator = Process::default();
        }
        if coordinator.write.is_none() && (is_restart || now_ms % 4_000 == 200) {
            start_write(&mut coordinator);
        }
        let announcement = || coordinator.announce(world.instant(now_ms));
        if plan.has_short_lived_clients
            && now_ms % 1_000 == 500
            && let Some(announcement) = announcement()
        {
            let mut process = Process::default();
            process.announcement = Some(announcement);
            start_write(&mut process);
            writers.push(Writer { process, habit: Habit::Once, awake_at_ms: now_ms });
        }
        for Writer { process, habit, .. } in &mut writers {
            let Habit::Steadily { next_ms, interval_ms } = habit else { continue };
            if now_ms % ROUTING_MS == 900 {
                process.announcement = announcement().or(process.announcement.take());
            }
            if process.write.is_none() && *next_ms <= now_ms {
                *next_ms = now_ms + *interval_ms;
                start_write(process);
            }
        }
        coordinator.step(&mut world, &mut writes);
        writers.retain_mut(|writer| {
            if writer.awake_at_ms <= now_ms {
                writer.process.step(&mut world, &mut writes);
            }
            writer.process.write.is_some() || !matches!(writer.habit, Habit::Once)
        });
    }
    Outcome { world, writes }
}

impl Outcome {
    /// Returns the confirmed writes that the final master lacks, outside the stated limit.
    fn lost_writes(&self) -> Vec<Write> {
        let log = &self.world.servers.0[self.world.named].log;
        let kept: BTreeSet<usize> = log.iter().filter_map(|entry| entry.write).collect();
        let is_excused = |write: &Write| {
            let mut excuses = self.world.promotions.iter().filter(|promotion| promotion.was_out_of_sync);
            excuses.any(|promotion| promotion.at_ms.abs_diff(write.started_ms) < EXPOSURE_MS)
        };
        let lost = self
            .writes
            .iter()
            .enumerate()
            .filter(|(index, write)| write.is_confirmed && !kept.contains(index));
        lost.map(|(_, write)| *write).filter(|write| !is_excused(write)).collect()
    }

    /// Returns how long each write has taken that started within `time_ms`.
    fn durations_ms(&self, time_ms: Range<u64>) -> impl Iterator<Item = u64> {
        let writes = self.writes.iter().filter(move |write| time_ms.contains(&write.started_ms));
        writes.map(|write| write.ended_ms.unwrap_or(self.world.plan.end_ms) - write.started_ms)
    }
}

fn check(seeds: Range<u64>) {
    let mut judged_failovers = 0;
    let mut failures = Vec::new();
    for plan in seeds.clone().map(Plan::generate) {
        let outcome = run(plan.clone());
        let promotions = &outcome.world.promotions;
        judged_failovers += promotions.iter().filter(|promotion| !promotion.was_out_of_sync).count();
        if let lost @ [first, ..] = &outcome.lost_writes()[..] {
            failures.push(format!("lost {} from {first:?} through {promotions:?} in {plan:?}", lost.len()));
        }
        if outcome.durations_ms(plan.end_ms - 3_000..plan.end_ms - 1_000).any(|duration| duration > 1_000) {
            failures.push(format!("writes still wait in {plan:?}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    println!("{judged_failovers} failovers lost nothing");
    assert!(judged_failovers >= seeds.count() / 2, "the limit excuses all but {judged_failovers} failovers");
}

#[test]
fn final_master_has_every_confirmed_write_and_writes_resume() {
    check(0..150);
}

/// Returns a plan in which the first replica meets `fault` for `duration_ms` of every `period_ms`.
fn sick_replica(plan: Plan, fault: Fault, duration_ms: u64, period_ms: u64) -> Plan {
    let starts_ms = (0..plan.end_ms / period_ms).map(|number| 5_000 + number * period_ms);
    let event =
        |start_ms| Event { victim: Victim::Replica(0), fault, time_ms: start_ms..start_ms + duration_ms };
    Plan { events: starts_ms.map(event).collect(), ..plan }
}

const WITNESSES: [Deployment; 3] = [Deployment::Sentinel, Deployment::Cluster, Deployment::RoundRobinProxy];

#[test]
fn writes_outwait_a_dead_replica_within_the_publish_timeout() {
    let without_offsets = (Deployment::MovedNameWithoutOffsets, 2);
    let deployments = WITNESSES.into_iter().flat_map(|deployment| [(deployment, 2), (deployment, 3)]);
    for (deployment, servers) in deployments.chain([without_offsets]) {
        for fault in [Fault::Crash { has_snapshot: false }, Fault::Freeze, Fault::BrokenLink] {
            let plan = sick_replica(Plan::calm(1, deployment, servers, 30_000), fault, 30_000, 30_000);
            let outcome = run(plan.clone());
            let limit_ms = if deployment.is_one_address() { PUBLISH_TIMEOUT_MS } else { 5_000 };
            assert!(outcome.durations_ms(0..30_000).all(|duration| duration < limit_ms), "{plan:?}");
            assert!(outcome.durations_ms(16_000..29_000).all(|duration| duration <= STEP_MS), "{plan:?}");
        }
    }
}

#[test]
fn flapping_replica_pauses_writes_for_under_a_tenth_of_the_time_from_the_third_minute() {
    let crash = Fault::Crash { has_snapshot: false };
    let flaps = [
        (Fault::Freeze, 7_000, 11_000),
        (Fault::Freeze, 1_500, 2_000),
        (Fault::Freeze, 7_000, 30_000),
        (crash, 5_000, 15_000),
    ];
    for deployment in WITNESSES {
        for (fault, duration_ms, period_ms) in flaps {
            let calm = Plan { write_interval_ms: STEP_MS, ..Plan::calm(1, deployment, 3, 300_000) };
            let outcome = run(sick_replica(calm, fault, duration_ms, period_ms));
            let paused_ms: u64 =
                outcome.durations_ms(120_000..300_000).filter(|duration| *duration > STEP_MS).sum();
            assert!(paused_ms < 18_000, "{paused_ms} ms with {deployment:?}, {fault:?} every {period_ms} ms");
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn many_more_seeds() {
        let first = std::env::var("TEST_SEED").map_or(150, |seed| seed.parse().unwrap());
        check(first..first + 3_000);
    }

    #[test]
    fn each_missing_rule_loses_writes() {
        use Mistake::*;
        for mistake in [
            TrustsAnyNewMaster,
            IgnoresUptime,
            IgnoresAnnouncement,
            OpensNoFreshConnections,
            DoesNotListen,
            BelievesGossip,
            IgnoresWitness,
            IgnoresPriorities,
            ConfirmsByOffsetZero,
        ] {
            let loses = |seed: &u64| {
                !run(Plan { mistake: Some(mistake), ..Plan::generate(*seed) }).lost_writes().is_empty()
            };
            let seed = (0..1_000).find(loses).unwrap_or_else(|| panic!("{mistake:?} is not noticed"));
            assert!(run(Plan::generate(seed)).lost_writes().is_empty());
            println!("{mistake:?} loses writes with seed {seed}");
        }
    }
}
