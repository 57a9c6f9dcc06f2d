//! Runs the set's rules against a model of a master, its replicas and a witness, through one fault.
//!
//! One writer has known the master from the start. Another one starts during the fault, with only what the
//! first would announce as a coordinator. Each has one write in flight, which is the worst case for
//! noticing a slow replica.

use std::ops::Range;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const SEEDS: Range<u64> = 0..1_500;
const STEP_MS: u64 = 50;
const END_MS: u64 = 45_000;
const PUBLISH_TIMEOUT_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deployment {
    /// A majority hears from the master at this interval, as long as it can.
    Witnessed {
        ping_interval_ms: u64,
    },
    OneAddress,
}

/// The fault that the first replica meets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// It is promoted on purpose. The clients learn that after this time.
    Promoted {
        known_after_ms: u64,
    },
    /// It and the witness lose the master, and replace it. The clients learn that after this time.
    Partitioned {
        known_after_ms: u64,
    },
    Dead,
    Slow {
        delay_ms: u64,
    },
}

#[derive(Clone, Copy, Debug)]
struct Plan {
    deployment: Deployment,
    replicas: usize,
    fault: Fault,
    fault_at_ms: u64,
    /// Whether the master sees the connection close. Otherwise it goes on listing the replica.
    closes_connection: bool,
    /// Where the once-a-second acknowledgements and the witness's pings fall.
    phase_ms: u64,
    write_interval_ms: u64,
    second_writer_at_ms: u64,
    /// The mistake of a control run: the witness is ignored, and a timer decides.
    ignores_witness: bool,
}

impl Plan {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let mut time = |range: Range<u64>| random.random_range(range) / STEP_MS * STEP_MS;
        let sentinels = Deployment::Witnessed { ping_interval_ms: 1_000 };
        let cluster = Deployment::Witnessed { ping_interval_ms: time(1_000..7_000) };
        let (deployment, planned_ms, unplanned_ms) = match seed % 3 {
            0 => (sentinels, time(0..3_000), time(1_000..30_000)),
            1 => (cluster, time(0..3_000), time(1_000..30_000)),
            _ => (Deployment::OneAddress, time(0..7_000), time(1_000..7_000)),
        };
        let fault = match seed / 3 % 4 {
            0 => Fault::Promoted { known_after_ms: planned_ms },
            1 => Fault::Partitioned { known_after_ms: unplanned_ms },
            2 => Fault::Dead,
            _ => Fault::Slow { delay_ms: time(2_600..20_000) },
        };
        let fault_at_ms = time(3_000..5_000);
        Plan {
            deployment,
            fault,
            fault_at_ms,
            phase_ms: time(0..7_000),
            write_interval_ms: time(50..2_000),
            second_writer_at_ms: fault_at_ms + time(0..12_000),
            replicas: random.random_range(1..=2),
            closes_connection: matches!(fault, Fault::Promoted { .. }) || random.random(),
            ignores_witness: false,
        }
    }

    /// Returns when the clients leave the master, if it is replaced.
    fn replaced_at_ms(&self) -> Option<u64> {
        match self.fault {
            Fault::Promoted { known_after_ms } | Fault::Partitioned { known_after_ms } => {
                Some(self.fault_at_ms + known_after_ms)
            }
            Fault::Dead | Fault::Slow { .. } => None,
        }
    }

    /// Returns the last time up to `now_ms` of something that repeats every `interval_ms`.
    fn last_tick_ms(&self, now_ms: u64, interval_ms: u64) -> u64 {
        now_ms.saturating_sub((now_ms + self.phase_ms) % interval_ms)
    }
}

struct Master {
    plan: Plan,
    start: Instant,
    /// The time of each write. Its offset is its position plus 2, so that no replica is ever at 0.
    writes_ms: Vec<u64>,
}

impl Master {
    fn instant(&self, milliseconds: u64) -> Instant {
        self.start + Duration::from_millis(milliseconds)
    }

    fn offset_before(&self, time_ms: u64) -> u64 {
        self.writes_ms.partition_point(|written_ms| *written_ms < time_ms) as u64 + 1
    }

    fn info(&self, now_ms: u64) -> MasterInfo<'static> {
        let Plan { fault, fault_at_ms, closes_connection, .. } = self.plan;
        let offset = self.offset_before(u64::MAX);
        let healthy = |port| Replica { host: "replica", port, is_online: true, offset, lag_seconds: 0 };
        let first = match fault {
            _ if now_ms < fault_at_ms => Some(healthy("1")),
            Fault::Slow { delay_ms } => {
                let offset = self.offset_before(fault_at_ms.max(now_ms.saturating_sub(delay_ms)));
                Some(Replica { offset, ..healthy("1") })
            }
            _ if closes_connection => None,
            _ => {
                // Redis subtracts whole seconds.
                let lag_seconds = now_ms / 1_000 - self.plan.last_tick_ms(fault_at_ms, 1_000) / 1_000;
                Some(Replica { offset: self.offset_before(fault_at_ms), lag_seconds, ..healthy("1") })
            }
        };
        let replicas = first.into_iter().chain((self.plan.replicas > 1).then(|| healthy("2"))).collect();
        MasterInfo { replication_id: "master", offset, has_backlog: true, replicas }
    }

    fn testimony(&self, now_ms: u64) -> Testimony {
        let plan = &self.plan;
        match plan.deployment {
            Deployment::Witnessed { ping_interval_ms } if !plan.ignores_witness => {
                let is_cut_off = matches!(plan.fault, Fault::Partitioned { .. });
                let reachable_until_ms = if is_cut_off { plan.fault_at_ms } else { now_ms };
                Testimony::HeardAt(self.instant(plan.last_tick_ms(reachable_until_ms, ping_interval_ms)))
            }
            _ => Testimony::Unavailable,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Write {
    offset: u64,
    sent_ms: u64,
}

#[derive(Default)]
struct Writer {
    set: InSyncReplicas,
    in_flight: Option<Write>,
    next_write_ms: u64,
    /// Each confirmed write, and how long it has waited.
    confirmed: Vec<(Write, u64)>,
}

impl Writer {
    fn step(&mut self, master: &mut Master, now_ms: u64) {
        let now = master.instant(now_ms);
        let is_poll = now_ms.is_multiple_of(250);
        if is_poll && self.set.needs_witness(now) {
            self.set.hear(master.testimony(now_ms), now);
        }
        if self.in_flight.is_none() && now_ms >= self.next_write_ms {
            master.writes_ms.push(now_ms);
            self.in_flight = Some(Write { offset: master.offset_before(u64::MAX), sent_ms: now_ms });
        }
        if !is_poll && self.in_flight.is_none() {
            return;
        }
        let info = master.info(now_ms);
        self.set.observe(&info, now, now);
        let is_confirmed = |write: &mut Write| self.set.members_at(write.offset) >= self.set.required();
        if let Some(write) = self.in_flight.take_if(is_confirmed) {
            self.confirmed.push((write, now_ms - write.sent_ms));
            self.next_write_ms = write.sent_ms + master.plan.write_interval_ms;
        }
    }
}

/// Returns the writes that the original master has confirmed, in the order of their writers.
fn run(plan: Plan) -> Vec<(Write, u64)> {
    let mut master = Master { plan, start: Instant::now() + MAX_LAG, writes_ms: Vec::new() };
    let mut writers = vec![Writer::default()];
    for now_ms in (0..plan.replaced_at_ms().unwrap_or(END_MS) / STEP_MS).map(|step| step * STEP_MS) {
        if now_ms == plan.second_writer_at_ms {
            let expected =
                Expected { count: writers[0].set.required(), replication_id: Some("master".into()) };
            writers.push(Writer { set: InSyncReplicas::new(expected), ..Writer::default() });
        }
        writers.iter_mut().for_each(|writer| writer.step(&mut master, now_ms));
    }
    writers.into_iter().flat_map(|writer| writer.confirmed).collect()
}

fn lost_writes(plan: Plan) -> usize {
    run(plan).iter().filter(|(write, _)| write.sent_ms >= plan.fault_at_ms).count()
}

fn failovers() -> impl Iterator<Item = Plan> {
    SEEDS.map(Plan::new).filter(|plan| plan.replaced_at_ms().is_some())
}

#[test]
fn replaced_master_confirms_no_write_that_the_new_one_lacks() {
    for plan in failovers() {
        assert_eq!(lost_writes(plan), 0, "{plan:?}");
    }
}

#[test]
fn timer_alone_would_lose_writes() {
    assert!(failovers().any(|plan| lost_writes(Plan { ignores_witness: true, ..plan }) > 0));
}

#[test]
fn writes_outwait_a_dead_replica_within_the_publish_timeout() {
    for plan in SEEDS.map(Plan::new).filter(|plan| plan.fault == Fault::Dead) {
        let confirmed = run(plan);
        let longest_wait_ms = confirmed.iter().map(|(_, waited_ms)| *waited_ms).max().unwrap();
        assert!(longest_wait_ms < PUBLISH_TIMEOUT_MS, "{longest_wait_ms} ms in {plan:?}");
        assert!(confirmed.iter().any(|(write, _)| write.sent_ms > END_MS - 3_000), "{plan:?}");
    }
}

#[test]
fn replica_that_stays_behind_stops_slowing_writes() {
    for plan in SEEDS.map(Plan::new).filter(|plan| matches!(plan.fault, Fault::Slow { .. })) {
        let confirmed = run(plan);
        let late: Vec<u64> = confirmed
            .iter()
            .filter(|(write, _)| write.sent_ms > 35_000)
            .map(|(_, waited_ms)| *waited_ms)
            .collect();
        assert_eq!(late.iter().max(), Some(&0), "{plan:?}");
        assert!(confirmed.iter().all(|(_, waited_ms)| *waited_ms < PUBLISH_TIMEOUT_MS), "{plan:?}");
    }
}
