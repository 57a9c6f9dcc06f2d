//! What is measured, and in which order.

use std::time::Duration;

use anyhow::{Result, bail};
use rsc_protocol::auth::LoginResponse;
use serde_json::json;

use crate::Run;
use crate::http::Connection;
use crate::load::{self, Line, Outcome, Pace};
use crate::member::Member;
use crate::place::{Place, Server};
use crate::process::{cpu, cpu_of_all};
use crate::report::{Figures, Latencies, Report, Row};

/// Connections of the load generator, at most one for each member.
const CONNECTIONS: usize = 64;

/// How long one load lasts before it is the next one's turn.
const SLICE: Duration = Duration::from_millis(250);

/// Groups, and members of each.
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
    let known = SHAPES.map(|shape| shape.to_string());
    if let Some(unknown) = run.shapes.iter().find(|name| !known.contains(name)) {
        bail!("there is no shape {unknown}: {}", known.join(", "));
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
    let ours = |count| Scene::open(Server::Coordinators(&run.program.rsc, count), shape, None);
    if run.brief {
        let mut scene = ours(run.coordinators.into()).await?;
        let spent = scene.send(seconds, Pace::Saturated, f64::from(run.changing) / 100.0).await?;
        return Ok(Row::new(shape, spent.figures()));
    }
    let (two, changing, steady) = (ours(2).await?, ours(1).await?, ours(1).await?);
    // Everybody is sent the same bytes.
    let header = steady.authorization.clone();
    let other = |server| Scene::open(server, shape, header.clone());
    let mut scenes =
        vec![steady, other(Server::Wire).await?, changing, two, other(Server::Floor).await?, ours(1).await?];
    // Each has a server of its own: what that puts off until later is counted with the same load.
    let mut loads = vec![(0, 0.0), (1, 0.0), (2, 0.01), (5, 0.05), (3, 0.0), (4, 0.0)];
    if let Some(baseline) = &run.baseline {
        for changing in [0.0, 0.05] {
            loads.push((scenes.len(), changing));
            scenes.push(other(Server::Coordinators(baseline, 1)).await?);
        }
    }
    let spent = in_turns(&mut scenes, &loads, seconds).await?;
    let mut row = Row::new(shape, spent[0].figures());
    row.wire = Some(spent[1].figures());
    row.changing = vec![spent[2].figures(), spent[3].figures()];
    row.two_coordinators = Some(spent[4].figures());
    row.floor = Some(spent[5].figures());
    row.baseline = spent[6..].iter().map(Spent::figures).collect();

    scenes.truncate(2);
    let half = Pace::PerSecond(row.steady.per_second / 2.0);
    row.latencies = Some(scenes.remove(0).latencies(seconds, half).await?);
    row.wire_latencies = Some(scenes.remove(0).latencies(seconds, half).await?);

    // One of its answers can take longer than a slice.
    let mut naive = Scene::open(Server::Naive(u32::try_from(shape.members)?), shape, header).await?;
    row.naive = Some(naive.send(seconds, Pace::Saturated, 0.0).await?.figures());
    Ok(row)
}

/// What each load costs (which scene, and the part of heartbeats that change something), a slice of each in turn: a shared machine is a
/// third faster in one second than in the next, and a ratio is to say nothing about that.
async fn in_turns(scenes: &mut [Scene], loads: &[(usize, f64)], each: Duration) -> Result<Vec<Spent>> {
    // Leases may have ended while the others were set up.
    for scene in &mut *scenes {
        scene.lines = load::settle(std::mem::take(&mut scene.lines)).await?.0;
    }
    let mut sums: Vec<Spent> = Vec::new();
    for _ in 0..each.as_millis() / SLICE.as_millis() {
        for (at, (scene, changing)) in loads.iter().enumerate() {
            let spent = scenes[*scene].send(SLICE, Pace::Saturated, *changing).await?;
            match sums.get_mut(at) {
                Some(sum) => sum.add(&spent)?,
                None => sums.push(spent),
            }
        }
    }
    Ok(sums)
}

/// What a load has cost.
struct Spent {
    outcome: Outcome,
    /// Of the load generator, the servers, Redis.
    cpu: [Duration; 3],
    scripts: u64,
}

impl Spent {
    fn add(&mut self, more: &Spent) -> Result<()> {
        self.cpu = [0, 1, 2].map(|at| self.cpu[at] + more.cpu[at]);
        self.scripts += more.scripts;
        self.outcome.add(&more.outcome)
    }

    fn figures(&self) -> Figures {
        Figures::new(&self.outcome, self.cpu, self.scripts)
    }
}

/// Servers, and members that have settled with them.
pub(crate) struct Scene {
    pub(crate) place: Place,
    pub(crate) lines: Vec<Line>,
    /// The header to heartbeat with.
    pub(crate) authorization: Option<String>,
    /// Processor times after the last load: what servers put off until later counts with the next one.
    counted: Option<[Duration; 3]>,
}

impl Scene {
    /// `header`: for a server that hands out no tokens.
    async fn open(server: Server<'_>, shape: Shape, header: Option<String>) -> Result<Self> {
        Scene::with_shards(server, shape, shape.members, header).await
    }

    /// The same, with so many shards in each group.
    pub(crate) async fn with_shards(
        server: Server<'_>,
        shape: Shape,
        shards: usize,
        header: Option<String>,
    ) -> Result<Self> {
        let place = Place::start(server)?;
        let is_ours = matches!(server, Server::Coordinators(..));
        let authorization = match is_ours {
            true => Some(prepare(place.ports[0], shape.groups, shards).await?),
            false => header,
        };
        let count = CONNECTIONS.min(shape.groups * shape.members);
        let mut of_lines: Vec<Vec<Member>> = (0..count).map(|_| Vec::new()).collect();
        // Neighbours are on different lines: the members of a group heartbeat at the same time.
        let members = (0..shape.groups).flat_map(|group| {
            (0..shape.members).map(move |member| (format!("s{group}"), format!("m{member}")))
        });
        for ((stream, name), line) in members.zip((0..count).cycle()) {
            of_lines[line].push(Member::new(&stream, &name));
        }
        let mut lines = Vec::new();
        for (members, port) in of_lines.into_iter().zip(place.ports.iter().cycle()) {
            lines.push(Line::open(*port, authorization.as_deref(), members).await?);
        }
        // The naive one knows its members from the start, and would need minutes.
        if !matches!(server, Server::Naive(_)) {
            lines = load::settle(lines).await?.0;
        }
        Ok(Scene { place, lines, authorization, counted: None })
    }

    /// In one piece: a backlog has to be able to grow.
    async fn latencies(mut self, duration: Duration, pace: Pace) -> Result<Latencies> {
        Ok(Latencies::of(&self.send(duration, pace, 0.0).await?.outcome))
    }

    async fn send(&mut self, duration: Duration, pace: Pace, changing: f64) -> Result<Spent> {
        let pids = self.place.pids();
        let (redis, servers) =
            if pids.len() > self.place.ports.len() { pids.split_at(1) } else { pids.split_at(0) };
        let times = || anyhow::Ok([cpu(std::process::id())?, cpu_of_all(servers)?, cpu_of_all(redis)?]);
        let scripts = || if redis.is_empty() { Ok(0) } else { self.place.scripts() };
        let (before, scripts_before) = (times()?, scripts()?);
        let (lines, outcome) = load::send(std::mem::take(&mut self.lines), duration, pace, changing).await?;
        let (after, scripts_after) = (times()?, scripts()?);
        self.lines = lines;
        let before =
            self.counted.replace(after).map_or(before, |[_, servers, redis]| [before[0], servers, redis]);
        let cpu = [0, 1, 2].map(|at| after[at].saturating_sub(before[at]));
        Ok(Spent { outcome, cpu, scripts: scripts_after - scripts_before })
    }
}

/// Creates the streams; the header to heartbeat with.
pub(crate) async fn prepare(port: u16, groups: usize, shards: usize) -> Result<String> {
    let login = json!({"username": "bench", "password": "bench"});
    let mut connection = Connection::open(port, None).await?;
    let answer: LoginResponse = connection.post("/coord/v1/auth/login", serde_json::to_vec(&login)?).await?;
    let authorization = format!("Bearer {}", answer.access_token);
    let mut connection = Connection::open(port, Some(&authorization)).await?;
    for group in 0..groups {
        let creation = json!({"initialShardCount": shards, "requestedBy": "bench", "reason": "bench"});
        let path = format!("/coord/v1/streams/s{group}");
        let _created: serde_json::Value = connection.post(&path, serde_json::to_vec(&creation)?).await?;
    }
    Ok(authorization)
}
