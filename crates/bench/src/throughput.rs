//! The main benchmark: runs every load against each combination of group count and size.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use rsc_protocol::auth::LoginResponse;
use rsc_protocol::hash::affinity_score;
use serde_json::json;

use crate::Run;
use crate::deployment::{Deployment, Server};
use crate::http::Connection;
use crate::load::{self, LoadConnection, Outcome, Pace};
use crate::member::Member;
use crate::process::{cpu, total_cpu};
use crate::report::{Latencies, Measurement, Report, Row};

/// Connections of the load generator, at most one for each member.
const CONNECTIONS: usize = 64;

/// How long one load runs before the next takes over.
const SLICE: Duration = Duration::from_millis(250);

/// The number of groups and of members per group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shape {
    pub(crate) groups: usize,
    pub(crate) members: usize,
}

const SHAPES: [Shape; 6] = [
    Shape { groups: 1, members: 10 },
    // The smallest group that keeps all connections busy.
    Shape { groups: 1, members: CONNECTIONS },
    Shape { groups: 50, members: 10 },
    Shape { groups: 1, members: 1_000 },
    Shape { groups: 1, members: 5_000 },
    Shape { groups: 1_000, members: 3 },
];

impl std::fmt::Display for Shape {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}x{}", self.groups, self.members)
    }
}

pub(crate) fn run(run: &Run) -> Result<()> {
    let names = SHAPES.map(|shape| shape.to_string());
    if let Some(unknown) = run.shapes.iter().find(|name| !names.contains(name)) {
        bail!("unknown shape {unknown}; expected one of {}", names.join(", "));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut report = Report::new(run.seconds);
        for shape in SHAPES {
            if run.shapes.is_empty() || run.shapes.contains(&shape.to_string()) {
                report.rows.push(measure(run, shape).await?);
                eprintln!("{}", report.rows.last().map(Row::to_line).unwrap_or_default());
            }
        }
        if !run.brief {
            report.write(&run.out)?;
        }
        println!("{}", report.to_markdown());
        Ok(())
    })
}

async fn measure(run: &Run, shape: Shape) -> Result<Row> {
    let seconds = Duration::from_secs(run.seconds);
    let coordinator = |count| Testbed::open(Server::Coordinators(&run.program.rsc, count), shape, None);
    let round_robin = |count| Testbed::open(Server::RoundRobin(&run.program.rsc, count), shape, None);
    if run.brief {
        let count = run.coordinators.into();
        let mut testbed =
            if run.round_robin { round_robin(count).await? } else { coordinator(count).await? };
        let usage = testbed.send(seconds, Pace::Saturated, f64::from(run.changing) / 100.0).await?;
        return Ok(Row::new(shape, usage.measurement()));
    }
    let (two, changing, steady) = (coordinator(2).await?, coordinator(1).await?, coordinator(1).await?);
    // Send the same bytes to every server.
    let header = steady.authorization.clone();
    let other = |server| Testbed::open(server, shape, header.clone());
    let mut testbeds = vec![
        steady,
        other(Server::HttpOnly).await?,
        changing,
        two,
        other(Server::PersistOnly).await?,
        coordinator(1).await?,
        round_robin(2).await?,
    ];
    // Each load has its own server, so deferred work is attributed to the load that caused it.
    let mut loads = vec![(0, 0.0), (1, 0.0), (2, 0.01), (5, 0.05), (3, 0.0), (4, 0.0), (6, 0.0)];
    if let Some(baseline) = &run.baseline {
        for changing in [0.0, 0.05] {
            loads.push((testbeds.len(), changing));
            testbeds.push(other(Server::Coordinators(baseline, 1)).await?);
        }
    }
    let usage = measure_interleaved(&mut testbeds, &loads, seconds).await?;
    let mut row = Row::new(shape, usage[0].measurement());
    row.http_only = Some(usage[1].measurement());
    row.changing = vec![usage[2].measurement(), usage[3].measurement()];
    row.two_coordinators = Some(usage[4].measurement());
    row.persist_only = Some(usage[5].measurement());
    row.round_robin = Some(usage[6].measurement());
    row.baseline = usage[7..].iter().map(Usage::measurement).collect();

    testbeds.truncate(2);
    let half = Pace::PerSecond(row.steady.per_second / 2.0);
    row.latencies = Some(testbeds.remove(0).latencies(seconds, half).await?);
    row.http_only_latencies = Some(testbeds.remove(0).latencies(seconds, half).await?);

    // Not interleaved, because one response can take longer than a slice.
    let mut naive = Testbed::open(Server::Naive(u32::try_from(shape.members)?), shape, header).await?;
    row.naive = Some(naive.send(seconds, Pace::Saturated, 0.0).await?.measurement());
    Ok(row)
}

/// Runs the loads in alternating slices, so that variations in machine speed affect all equally.
///
/// Each load is a testbed index and the fraction of heartbeats that change metadata.
async fn measure_interleaved(
    testbeds: &mut [Testbed],
    loads: &[(usize, f64)],
    each: Duration,
) -> Result<Vec<Usage>> {
    // Leases may have expired while the other testbeds started.
    for testbed in &mut *testbeds {
        testbed.connections = load::settle(std::mem::take(&mut testbed.connections)).await?.0;
    }
    let mut sums: Vec<Usage> = Vec::new();
    for _ in 0..each.as_millis() / SLICE.as_millis() {
        for (at, (testbed, changing)) in loads.iter().enumerate() {
            let usage = testbeds[*testbed].send(SLICE, Pace::Saturated, *changing).await?;
            match sums.get_mut(at) {
                Some(sum) => sum.add(&usage)?,
                None => sums.push(usage),
            }
        }
    }
    Ok(sums)
}

/// The resources used by a load.
pub(crate) struct Usage {
    outcome: Outcome,
    /// CPU time of the load generator, the servers and Redis.
    cpu: [Duration; 3],
    scripts: u64,
}

impl Usage {
    fn add(&mut self, more: &Usage) -> Result<()> {
        self.cpu = [0, 1, 2].map(|at| self.cpu[at] + more.cpu[at]);
        self.scripts += more.scripts;
        self.outcome.add(&more.outcome)
    }

    pub(crate) fn measurement(&self) -> Measurement {
        Measurement::new(&self.outcome, self.cpu, self.scripts)
    }
}

/// Running servers and connected members with stable assignments.
pub(crate) struct Testbed {
    pub(crate) deployment: Deployment,
    pub(crate) connections: Vec<LoadConnection>,
    /// The `Authorization` header for heartbeats.
    pub(crate) authorization: Option<String>,
    /// CPU times after the previous slice, so that deferred work counts towards the next one.
    last_cpu: Option<[Duration; 3]>,
}

impl Testbed {
    /// `header` is the `Authorization` header for baselines, which issue no tokens.
    async fn open(server: Server<'_>, shape: Shape, header: Option<String>) -> Result<Self> {
        Testbed::with_shards(server, shape, shape.members, header).await
    }

    pub(crate) async fn with_shards(
        server: Server<'_>,
        shape: Shape,
        shards: usize,
        header: Option<String>,
    ) -> Result<Self> {
        let deployment = Deployment::start(server)?;
        let is_coordinator = matches!(server, Server::Coordinators(..) | Server::RoundRobin(..));
        let authorization = match is_coordinator {
            true => Some(prepare(deployment.ports[0], shape.groups, shards).await?),
            false => header,
        };
        let mut connections = Vec::new();
        for (port, members) in members_by_port(server, shape, &deployment.ports) {
            let count =
                (CONNECTIONS * members.len()).div_ceil(shape.groups * shape.members).min(members.len());
            let mut members_by_connection: Vec<Vec<Member>> = (0..count).map(|_| Vec::new()).collect();
            // Spread each group over the connections, so that its members send concurrently.
            for (member, index) in members.into_iter().zip((0..count).cycle()) {
                members_by_connection[index].push(member);
            }
            for members in members_by_connection {
                connections.push(LoadConnection::open(port, authorization.as_deref(), members).await?);
            }
        }
        // The naive baseline starts with its members assigned, and settling would take minutes.
        if !matches!(server, Server::Naive(_)) {
            connections = load::settle(connections).await?.0;
        }
        Ok(Testbed { deployment, connections, authorization, last_cpu: None })
    }

    /// Measures latency in one uninterrupted run, so that a backlog can build up.
    async fn latencies(mut self, duration: Duration, pace: Pace) -> Result<Latencies> {
        Ok(Latencies::of(&self.send(duration, pace, 0.0).await?.outcome))
    }

    pub(crate) async fn send(&mut self, duration: Duration, pace: Pace, changing: f64) -> Result<Usage> {
        let (redis, servers) = (self.deployment.redis_pid(), self.deployment.server_pids());
        let times =
            || anyhow::Ok([cpu(std::process::id())?, total_cpu(&servers)?, total_cpu(redis.as_slice())?]);
        let scripts = || if redis.is_none() { Ok(0) } else { self.deployment.scripts() };
        let (before, scripts_before) = (times()?, scripts()?);
        let (connections, outcome) =
            load::send(std::mem::take(&mut self.connections), duration, pace, changing).await?;
        let (after, scripts_after) = (times()?, scripts()?);
        self.connections = connections;
        let before =
            self.last_cpu.replace(after).map_or(before, |[_, servers, redis]| [before[0], servers, redis]);
        let cpu = [0, 1, 2].map(|at| after[at].saturating_sub(before[at]));
        Ok(Usage { outcome, cpu, scripts: scripts_after - scripts_before })
    }
}

/// Creates the members and decides which server each one uses.
fn members_by_port(server: Server<'_>, shape: Shape, ports: &[u16]) -> BTreeMap<u16, Vec<Member>> {
    let mut by_port: BTreeMap<u16, Vec<Member>> = BTreeMap::new();
    for index in 0..shape.groups * shape.members {
        // Each stream has one group, with the same name.
        let stream = format!("s{}", index / shape.members);
        let port = match server {
            Server::RoundRobin(..) => ports.get(index % ports.len()),
            _ => ports.iter().max_by_key(|port| affinity_score("127.0.0.1", **port, &stream, &stream)),
        };
        let member = Member::new(&stream, &format!("m{}", index % shape.members));
        by_port.entry(port.copied().unwrap_or_default()).or_default().push(member);
    }
    by_port
}

/// Logs in and creates the streams. Returns the `Authorization` header.
pub(crate) async fn prepare(port: u16, groups: usize, shards: usize) -> Result<String> {
    let login = json!({"username": "bench", "password": "bench"});
    let mut connection = Connection::open(port, None).await?;
    let response: LoginResponse =
        connection.post("/coord/v1/auth/login", serde_json::to_vec(&login)?).await?;
    let authorization = format!("Bearer {}", response.access_token);
    let mut connection = Connection::open(port, Some(&authorization)).await?;
    for group in 0..groups {
        let creation = json!({"initialShardCount": shards, "requestedBy": "bench", "reason": "bench"});
        let path = format!("/coord/v1/streams/s{group}");
        let _created: serde_json::Value = connection.post(&path, serde_json::to_vec(&creation)?).await?;
    }
    Ok(authorization)
}
