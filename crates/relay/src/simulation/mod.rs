//! Runs the real rules of `stream` and `check` on a model of PostgreSQL and Redis, with generated faults.
//!
//! The clock is paused and every choice comes from the seed, so a failing seed fails again. The model
//! repeats what the SQL and the publish script do. `tests/relay` tests those on real servers.

mod link;
mod world;

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::sync::watch;
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, sleep};

use self::link::Link;
use self::world::{Mutant, SHARDS, ShardState, Shared, WINDOW, World};
use crate::stream::{Mode, StreamRelay};

const FAULTS_LAST: Duration = Duration::from_secs(90);
/// The relays have this long to publish everything after the last fault.
const RECOVERY: Duration = Duration::from_mins(5);

struct Process {
    link: Link,
    task: JoinHandle<anyhow::Result<()>>,
    stop: watch::Sender<bool>,
}

impl Process {
    fn start(world: &Shared) -> Self {
        let link = Link::new(world);
        let (stop, is_stopping) = watch::channel(false);
        let relay = StreamRelay::new("orders", link.clone(), link.clone(), WINDOW);
        Process { link, task: spawn_local(relay.run(Mode::Service, is_stopping)), stop }
    }
}

/// Returns the first broken guarantee, or else how many rows were sent again.
fn simulate(seed: u64, mutant: Option<Mutant>) -> Result<u64, String> {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let world = Rc::new(RefCell::new(World::new(seed, mutant)));
        let mut relays = [Process::start(&world), Process::start(&world)];
        let started = Instant::now();
        while started.elapsed() < FAULTS_LAST {
            let pause = world.borrow_mut().random.up_to(Duration::from_millis(600));
            sleep(pause).await;
            world.borrow_mut().insert_events();
            inject_fault(&world, &mut relays);
        }

        world.borrow_mut().heal();
        for relay in relays.iter_mut().filter(|relay| relay.task.is_finished() || *relay.stop.borrow()) {
            *relay = Process::start(&world);
        }
        let healed = Instant::now();
        loop {
            let Some(problem) = world.borrow().unfinished_work() else { break };
            if healed.elapsed() > RECOVERY {
                return Err(world.borrow().violation.clone().unwrap_or(problem));
            }
            sleep(Duration::from_secs(1)).await;
        }

        // A frozen relay and a late statement may still write once.
        sleep(link::MAX_DELAY * 2).await;
        let writes = world.borrow().writes;
        sleep(Duration::from_secs(3)).await;
        let world = world.borrow();
        if world.writes != writes {
            return Err("an idle relay has written".to_owned());
        }
        world.violation.clone().map_or(Ok(world.restored), Err)
    })
}

fn inject_fault(shared: &Shared, relays: &mut [Process; 2]) {
    let mut world = shared.borrow_mut();
    let relay = &mut relays[world.below(2) as usize];
    let shard = world.below(SHARDS.into()) as usize;
    let duration = world.random.up_to(WINDOW);
    match world.below(100) {
        0..12 => world.roll_back(shard, duration),
        // A standalone server takes all shards back.
        12..16 => (0..SHARDS as usize).for_each(|shard| world.roll_back(shard, duration)),
        16 => {
            world.roll_back(shard, duration);
            world.shards[shard].state = ShardState::DownUntil(Instant::now() + 3 * duration);
        }
        17 => world.lose_shard(shard, 2 * duration),
        18..21 => relay.link.freeze(duration),
        21..24 => relay.task.abort(),
        24 => drop(relay.stop.send_replace(true)),
        25..40 if relay.task.is_finished() => {
            drop(world);
            *relay = Process::start(shared);
        }
        _ => {}
    }
}

fn check_seeds(seeds: Range<u64>) {
    let run = |seed| simulate(seed, None).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    let restored: u64 = seeds.clone().map(run).sum();
    eprintln!("seeds {seeds:?} have sent {restored} rows again");
    assert!(restored > seeds.end - seeds.start);
}

#[test]
fn events_survive_generated_faults_in_order() {
    check_seeds(0..40);
}

mod long {
    use super::*;

    #[test]
    fn events_survive_more_generated_faults_in_order() {
        check_seeds(40..2_000);
    }

    #[test]
    fn every_broken_rule_is_noticed() {
        for mutant in Mutant::ALL {
            let failure = (0..2_000).find_map(|seed| Some((seed, simulate(seed, Some(mutant)).err()?)));
            let (seed, violation) = failure.unwrap_or_else(|| panic!("{mutant:?} was not noticed"));
            eprintln!("{mutant:?}: seed {seed}: {violation}");
            assert_eq!(simulate(seed, None).err(), None);
        }
    }
}
