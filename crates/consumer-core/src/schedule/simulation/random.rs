//! Random options, messages, results and faults. The oracle and the audit check every step.

use std::ops::Range;
use std::panic::catch_unwind;

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::workload::{random_messages, random_setup};
use super::world::World;

/// The seeds of the regular test.
pub(super) const SEEDS: Range<u64> = 0..600;
/// How many of them run outside the long tests.
const QUICK_SEEDS: u64 = 150;

fn run(seed: u64) -> World {
    let mut rng = StdRng::seed_from_u64(seed);
    let setup = random_setup(&mut rng);
    let messages = random_messages(&mut rng, &setup);
    let mut world = World::new(setup, messages, rng);
    world.run_to_end();
    world
}

pub(super) fn first_failing_seed(mut seeds: Range<u64>) -> Option<u64> {
    seeds.find(|seed| catch_unwind(|| drop(run(*seed))).is_err())
}

/// Runs `seeds`, or only `TEST_SEED` if that is set.
fn check(seeds: Range<u64>) {
    let given = std::env::var("TEST_SEED").ok().map(|text| text.parse::<u64>().unwrap());
    if let Some(seed) = first_failing_seed(given.map_or(seeds, |seed| seed..seed + 1)) {
        panic!("TEST_SEED={seed} fails with {:?}", random_setup(&mut StdRng::seed_from_u64(seed)));
    }
}

#[test]
fn random_schedules_keep_every_rule() {
    check(SEEDS.start..QUICK_SEEDS);
}

mod long {
    use super::*;

    #[test]
    fn more_random_schedules_keep_every_rule() {
        check(QUICK_SEEDS..SEEDS.end);
    }
}

#[test]
#[ignore = "takes minutes"]
fn many_random_schedules_keep_every_rule() {
    let first = u64::from(rand::random::<u32>());
    check(first..first + 50_000);
}

#[test]
fn seed_reproduces_its_schedule() {
    for seed in 0..30 {
        assert!(run(seed).calls == run(seed).calls, "TEST_SEED={seed}");
    }
}
