//! Random schedules of migrations, rollbacks, two drivers, crashes, lost writes and stale
//! producers.
//!
//! After the faults stop, all groups must agree on the count and have read every message.

use std::collections::BTreeMap;

use crate::support::drivers::Driver;
use crate::support::streams::*;
use proptest::prelude::*;
use rsc_group_core::Command;
use rsc_group_core::resize::Action;
use rsc_protocol::Timestamp;
use rsc_protocol::resize::Retire;

const THREE_GROUPS: [&str; 3] = ["billing", "mail", "search"];
const PRODUCERS: usize = 3;

#[derive(Clone, Debug)]
enum Op {
    Drive {
        driver: usize,
        actions: usize,
    },
    Crash {
        driver: usize,
    },
    Advance {
        millis: i64,
    },
    Fetch {
        producer: usize,
        group: usize,
    },
    Publish {
        producer: usize,
        hash: u32,
    },
    Deliver {
        group: usize,
        from: u32,
    },
    Acknowledge {
        group: usize,
    },
    Scale {
        to: u32,
        delete: bool,
        recorded_in: usize,
    },
    Rollback,
    Lose {
        writes: usize,
        noticed: bool,
    },
    /// A producer ignores its routing lease and writes to a removed shard.
    LateWrite {
        which: usize,
    },
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        10 => (0..2_usize, 1..8_usize).prop_map(|(driver, actions)| Op::Drive { driver, actions }),
        1 => (0..2_usize).prop_map(|driver| Op::Crash { driver }),
        4 => prop_oneof![Just(500_i64), Just(5_000), Just(16_000), Just(36_000)]
            .prop_map(|millis| Op::Advance { millis }),
        3 => (0..PRODUCERS, 0..THREE_GROUPS.len()).prop_map(|(producer, group)| Op::Fetch { producer, group }),
        6 => (0..PRODUCERS, any::<u32>()).prop_map(|(producer, hash)| Op::Publish { producer, hash }),
        2 => (0..THREE_GROUPS.len(), 0..4_u32).prop_map(|(group, from)| Op::Deliver { group, from }),
        2 => (0..THREE_GROUPS.len()).prop_map(|group| Op::Acknowledge { group }),
        3 => (0..6_u32, any::<bool>(), 1..6_usize)
            .prop_map(|(to, delete, recorded_in)| Op::Scale { to, delete, recorded_in }),
        1 => Just(Op::Rollback),
        2 => (0..8_usize).prop_map(|which| Op::LateWrite { which }),
        2 => (1..9_usize, any::<bool>()).prop_map(|(writes, noticed)| Op::Lose { writes, noticed }),
    ]
}

/// A producer's cached routing.
#[derive(Clone, Copy)]
struct Cached {
    count: u32,
    until: Timestamp,
}

struct World {
    stream: Stream,
    drivers: [Driver; 2],
    producers: [Cached; PRODUCERS],
    /// The group that loses writes. If `None`, late writes are enabled instead.
    victim: Option<usize>,
    /// Whether a paused driver may delete a key after the other driver took over.
    late_deletion: bool,
}

impl World {
    fn apply(&mut self, op: &Op) {
        let stream = &mut self.stream;
        match op {
            Op::Drive { driver, actions } => {
                let deletes = |it: &Driver| matches!(it.next_action(), Some(Action::Delete(_)));
                self.late_deletion |= deletes(&self.drivers[1 - *driver]);
                for _ in 0..*actions {
                    if !matches!(self.drivers[*driver].step(stream), Ok(None)) {
                        break;
                    }
                }
            }
            Op::Crash { driver } => self.drivers[*driver] = Driver::default(),
            Op::Advance { millis } => stream.advance(*millis),
            Op::Fetch { producer, group } => {
                let group = stream.groups[*group].group();
                let routing = group.routing(stream.settings.routing_cache_ttl_ms);
                let ttl = i64::try_from(routing.routing_cache_ttl_ms).unwrap();
                let until = stream.now.plus(ttl);
                self.producers[*producer] = Cached { count: group.shard_count, until };
            }
            Op::Publish { producer, hash } => {
                let Cached { count, until } = self.producers[*producer];
                if count > 0 && stream.now < until {
                    stream.publish(hash % count);
                }
            }
            Op::Deliver { group, from } => stream.deliver(*group, *from..100),
            Op::Acknowledge { group } => stream.acknowledge(*group),
            Op::Scale { to, delete, recorded_in } => {
                let counts = stream.counts();
                let runs = stream.loaded().iter().any(|group| group.active_resharding_id.is_some());
                if runs || counts.iter().any(|count| *count != counts[0]) || counts[0] == *to {
                    return;
                }
                let mut spec = stream.spec(*to);
                spec.retire = if *delete { Retire::Delete } else { Retire::Keep };
                if *recorded_in >= THREE_GROUPS.len() {
                    stream.prepare(&spec).ok();
                    return;
                }
                // The coordinator crashes after preparing some groups.
                let mut some = stream.groups.split_off(*recorded_in);
                stream.prepare(&spec).ok();
                stream.groups.append(&mut some);
            }
            Op::Rollback => {
                let running = stream.loaded().iter().find_map(|group| group.active_resharding_id.clone());
                if let Some(id) = running {
                    stream.roll_back(&id).ok();
                }
            }
            Op::LateWrite { which } => {
                let removed: Vec<u32> = stream
                    .loaded()
                    .iter()
                    .filter_map(rsc_group_core::Group::active_migration)
                    .flat_map(|migration| migration.removed().iter().collect::<Vec<_>>())
                    .collect();
                // `KEEP` gives no guarantee for writes after the final drain check.
                if self.victim.is_none() && !removed.is_empty() && self.drivers.iter().all(Driver::is_idle) {
                    stream.publish(removed[which % removed.len()]);
                }
            }
            Op::Lose { writes, noticed } => {
                let Some(victim) = self.victim else { return };
                stream.lose_writes(victim, *writes);
                if *noticed {
                    let fixture = &mut stream.groups[victim];
                    let observed_metadata_version = fixture.group().metadata_version + 1;
                    fixture.run(&[Command::LostWrites { observed_metadata_version, longest_lease_ms: 0 }]);
                }
            }
        }
    }

    /// Runs to completion without faults.
    fn heal(&mut self) {
        for _ in 0..40 {
            if let Ok(next) = Driver::default().run(&mut self.stream)
                && next.is_settled()
            {
                return;
            }
            self.stream.consume();
            self.stream.advance(10_000);
            self.stream.groups.iter_mut().for_each(crate::support::Fixture::tick);
        }
        let next = self.stream.plan(&BTreeMap::new());
        panic!("migration did not finish: {next:#?} {:#?}", self.stream.loaded());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, max_shrink_iters: 3_000, ..ProptestConfig::default() })]

    #[test]
    fn converges_without_losing_messages(
        count in 0..5_u32,
        victim in proptest::option::weighted(0.7, 0..THREE_GROUPS.len()),
        ops in proptest::collection::vec(op(), 1..120),
    ) {
        let stream = Stream::new(count, &THREE_GROUPS);
        let producers = [Cached { count: 0, until: stream.now }; PRODUCERS];
        let drivers = [Driver::default(), Driver::default()];
        let mut world = World { stream, drivers, producers, victim, late_deletion: false };
        for op in &ops {
            world.apply(op);
        }
        world.heal();
        world.stream.consume();
        let counts = world.stream.counts();
        prop_assert!(counts.iter().all(|count| *count == counts[0]), "{:?}", counts);
        prop_assert_eq!(world.stream.unread(), []);
        prop_assert!(world.late_deletion || world.stream.is_provisioned());
    }
}
