//! Checks that a coordinator with too little CPU time, or with a flood of heartbeats, keeps its members.

mod consumers;
mod throttle;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use rsc_protocol::HeartbeatResponse;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::consumers::Consumers;
use self::throttle::Throttle;
use crate::deployment::{Deployment, Server};
use crate::fleet::{Counts, Fleet, INTERVAL};
use crate::http::Connection;
use crate::member::Member;
use crate::process::{cpu, peak_memory};
use crate::targets;
use crate::throughput::{create_stream, prepare};

/// The small groups beside the large one, and the members of each.
const SMALL_GROUPS: usize = 10;
const SMALL_GROUP_SIZE: usize = 10;
const LARGE_GROUP: &str = "large";
const LARGE_GROUP_SIZE: usize = 2_000;
const FLOODING_MEMBERS: usize = 5_000;
/// That of the Helm chart's readiness probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Case {
    /// The coordinator gets half of the CPU time that it was using.
    Half,
    /// It gets a quarter.
    Quarter,
    /// It gets a twentieth.
    Twentieth,
    /// One of two coordinators gets half.
    HalfOfOne,
    /// One group's members send heartbeats without a pause, whatever the response.
    Flood,
}

/// Prints a row for each of `cases`, or for all if that is empty. `consumer` runs `rsc consume`.
pub(crate) fn run(rsc: &Path, consumer: &Path, cases: &[Case], duration: Duration) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    println!("The rate per CPU second and the peak memory are relative to the healthy coordinator.\n");
    println!(
        "| case | answered | shed | failed | lost leases | of consumers | late probes | failures end | \
         per CPU second | memory | owners after |"
    );
    println!("| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
    for &case in if cases.is_empty() { Case::value_variants() } else { cases } {
        runtime.block_on(measure(rsc, consumer, case, duration))?;
    }
    Ok(())
}

async fn measure(rsc: &Path, consumer: &Path, case: Case, duration: Duration) -> Result<()> {
    let deployment =
        Deployment::start_persistent(Server::Coordinators(rsc, if case == Case::HalfOfOne { 2 } else { 1 }))?;
    let ports = &deployment.ports;
    let pid = deployment.server_pids()[0];
    let authorization = prepare(ports[0], SMALL_GROUPS, SMALL_GROUP_SIZE).await?;
    let large_size = if case == Case::Flood { FLOODING_MEMBERS } else { LARGE_GROUP_SIZE };
    create_stream(&mut Connection::open(ports[0], Some(&authorization)).await?, LARGE_GROUP, large_size)
        .await?;
    let consumers = Consumers::start(consumer, &deployment)?;
    let mut fleet = Fleet::new(&authorization);
    for index in 0..SMALL_GROUPS * SMALL_GROUP_SIZE {
        fleet.add(&format!("s{}", index / SMALL_GROUP_SIZE), index % SMALL_GROUP_SIZE, ports);
    }
    if case != Case::Flood {
        (0..large_size).for_each(|index| fleet.add(LARGE_GROUP, index, ports));
    }
    fleet.settle().await?;
    sleep(INTERVAL).await;
    let healthy = Period::measure(&fleet, pid, INTERVAL * 4).await?;
    let healthy_memory = peak_memory(pid)?;

    let share = |divisor: f64| Throttle::start(pid, healthy.cores() / divisor);
    let throttle = match case {
        Case::Half | Case::HalfOfOne => Some(share(2.0)?),
        Case::Quarter => Some(share(4.0)?),
        Case::Twentieth => Some(share(20.0)?),
        Case::Flood => None,
    };
    let flooding = if case == Case::Flood { 0..large_size } else { 0..0 };
    let flood: JoinSet<_> = flooding.map(|index| flood(ports[0], authorization.clone(), index)).collect();
    let (overloaded, (late_probes, probes), last_failure) = tokio::join!(
        Period::measure(&fleet, pid, duration),
        probe(ports[0], duration),
        last_failure(&fleet, duration)
    );
    let overloaded = overloaded?;
    drop((throttle, flood));
    let ended = Instant::now();
    fleet.wait_for_owners().await?;
    let recovery = ended.elapsed();

    let Counts { answered, shed, failed, lost_leases } = overloaded.counts;
    let lost_shards = consumers.lost_shards()?;
    let efficiency = overloaded.answered_per_cpu_second() / healthy.answered_per_cpu_second();
    let memory = peak_memory(pid)? as f64 / healthy_memory as f64;
    let name = format!("{case:?}");
    // The flood's own heartbeats and connections are not part of the healthy figures.
    let relative =
        |ratio: f64| if case == Case::Flood { String::new() } else { format!("{:.0}%", ratio * 100.0) };
    println!(
        "| {name} | {answered} | {shed} | {failed} | {lost_leases} | {lost_shards} | \
         {late_probes} of {probes} | {} s | {} | {} | {recovery:.1?} |",
        last_failure.as_secs(),
        relative(efficiency),
        relative(memory)
    );
    if case == Case::Quarter {
        targets::at_most("memory at a quarter", memory, 2.0, "times the usual");
    }
    targets::within(&format!("{name}: every shard has an owner"), recovery, Duration::from_mins(1));
    let has_kept_leases = lost_leases == 0 && lost_shards == 0;
    ensure!(has_kept_leases || matches!(case, Case::Quarter | Case::Twentieth), "{name}: leases were lost");
    Ok(())
}

/// Returns the end of the last second in which a heartbeat failed, or zero.
async fn last_failure(fleet: &Fleet, duration: Duration) -> Duration {
    let started = Instant::now();
    let mut last = Duration::ZERO;
    for elapsed in (1..=duration.as_secs()).map(Duration::from_secs) {
        let before = fleet.counts();
        sleep_until(started + elapsed).await;
        if fleet.counts().since(before).failed > 0 {
            last = elapsed;
        }
    }
    last
}

/// Requests `/livez` on a new connection each second. Returns how many requests failed, and their total.
async fn probe(port: u16, duration: Duration) -> (usize, usize) {
    let probes: JoinSet<bool> = (0..duration.saturating_sub(PROBE_TIMEOUT).as_secs())
        .map(|second| async move {
            sleep(Duration::from_secs(second)).await;
            let request = async { Connection::open(port, None).await?.get("/livez", None).await };
            matches!(timeout(PROBE_TIMEOUT, request).await, Ok(Ok(_)))
        })
        .collect();
    let answered = probes.join_all().await;
    (answered.iter().filter(|is_answered| !**is_answered).count(), answered.len())
}

/// Sends one member's heartbeats without a pause, until the task is dropped.
async fn flood(port: u16, authorization: String, index: usize) {
    let mut member = Member::new(LARGE_GROUP, &format!("m{index}"));
    let mut send_all = async || -> Result<()> {
        let mut connection = Connection::open(port, Some(&authorization)).await?;
        loop {
            let json = member.next(false)?;
            let response = connection.try_post(&member.path, json).await?;
            if let Ok(response) = serde_json::from_slice::<HeartbeatResponse>(response.body()) {
                member.handle_response(&response)?;
            }
        }
    };
    while send_all().await.is_err() {
        sleep(Duration::from_millis(100)).await;
    }
}

/// The fleet's outcomes and the coordinator's CPU time during some time.
struct Period {
    counts: Counts,
    cpu: Duration,
    length: Duration,
}

impl Period {
    async fn measure(fleet: &Fleet, pid: u32, length: Duration) -> Result<Self> {
        let counts_before = fleet.counts();
        let cpu_before = cpu(pid)?;
        sleep(length).await;
        Ok(Period {
            counts: fleet.counts().since(counts_before),
            cpu: cpu(pid)?.saturating_sub(cpu_before),
            length,
        })
    }

    fn cores(&self) -> f64 {
        self.cpu.div_duration_f64(self.length)
    }

    fn answered_per_cpu_second(&self) -> f64 {
        self.counts.answered as f64 / self.cpu.as_secs_f64()
    }
}
