//! Checks that monitoring many groups neither delays heartbeats nor exhausts memory.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

use crate::deployment::{Deployment, Server};
use crate::http::Connection;
use crate::load::{self, LoadConnection, Pace};
use crate::member::Member;
use crate::process::peak_memory;
use crate::throughput::prepare;
use crate::{Program, targets};

const MAX_DELAY: Duration = Duration::from_millis(100);
const MAX_MEMORY_MIB: u64 = 256;
/// The coordinator omits the group series from a scrape that takes this long.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(3);

const GROUPS_PER_STREAM: usize = 50;
const SHARDS: usize = 4;
/// Heartbeats are sent by the members of this many groups.
const ACTIVE_GROUPS: usize = 100;
const MEMBERS_PER_GROUP: usize = 3;
/// Enough that a heartbeat within the limit never delays the next one on its connection.
const CONNECTIONS: usize = 100;
const HEARTBEATS_PER_SECOND: f64 = 500.0;
/// Longer than the index refresh interval, so that the measurement includes a refresh.
const DURATION: Duration = Duration::from_secs(12);
/// The pause between the requests of one reader. Slightly longer than the scrape cache's TTL.
const READ_PAUSE: Duration = Duration::from_millis(1_100);
const ROUTING_SAMPLES: u32 = 50;

/// The requests that run concurrently with the heartbeats. A path with `limit` is paged through.
const READS: &[(&str, &str)] = &[
    ("scrape", "/metrics"),
    ("health", "/coord/v1/monitoring/health"),
    ("group list", "/coord/v1/monitoring/groups"),
    ("group list in pages", "/coord/v1/monitoring/groups?limit=1000"),
    ("stream list in pages", "/coord/v1/monitoring/streams?limit=100"),
    ("lag list", "/coord/v1/monitoring/lag"),
];

/// The coordinator under test.
#[derive(Clone, Copy)]
struct Target<'a> {
    port: u16,
    authorization: &'a str,
}

impl Target<'_> {
    async fn connect(self) -> Result<Connection> {
        Connection::open(self.port, Some(self.authorization)).await
    }

    async fn create(self, stream: &str, groups: usize) -> Result<()> {
        let names: Vec<_> =
            (0..groups).map(|at| if at == 0 { stream.to_owned() } else { format!("g{at}") }).collect();
        let body = json!({"initialShardCount": SHARDS, "requestedBy": "bench", "consumerGroups": names});
        let path = format!("/coord/v1/streams/{stream}");
        self.connect().await?.post::<Value>(&path, serde_json::to_vec(&body)?).await.map(drop)
    }

    /// Joins `members` to the first group of each stream and waits for stable assignments.
    async fn join(self, streams: &[String], members: usize) -> Result<Vec<LoadConnection>> {
        let of_stream = |stream| (0..members).map(move |at| Member::new(stream, &format!("m{at}")));
        let mut all: Vec<Member> = streams.iter().map(String::as_str).flat_map(of_stream).collect();
        let (each, mut connections) = (all.len().div_ceil(CONNECTIONS), Vec::new());
        while !all.is_empty() {
            let members = all.split_off(all.len().saturating_sub(each));
            connections.push(LoadConnection::open(self.port, Some(self.authorization), members).await?);
        }
        Ok(load::settle(connections).await?.0)
    }
}

fn runtime() -> Result<Runtime> {
    Ok(Builder::new_current_thread().enable_all().build()?)
}

pub(crate) fn run(program: &Program, groups: usize) -> Result<()> {
    let (runtime, deployment) = (runtime()?, Deployment::start(Server::Coordinators(&program.rsc, 1))?);
    let port = deployment.ports[0];
    let authorization = runtime.block_on(prepare(port, 0, SHARDS))?;
    let target = Target { port, authorization: &authorization };
    let streams: Vec<String> =
        (0..groups.div_ceil(GROUPS_PER_STREAM)).map(|at| format!("s{at:05}")).collect();
    let connections = runtime.block_on(async {
        for stream in &streams {
            target.create(stream, GROUPS_PER_STREAM).await?;
        }
        wait_until_loaded(target, &deployment, streams.last().context("--groups is 0")?).await?;
        target.join(&streams[..ACTIVE_GROUPS.min(streams.len())], MEMBERS_PER_GROUP).await
    })?;

    // Readers have their own threads, so that large responses do not delay the load generator.
    let is_done = &AtomicBool::new(false);
    let (outcome, reads) = std::thread::scope(|scope| {
        // An open console also subscribes to events. The response never ends.
        let mut subscriber = runtime.block_on(target.connect())?;
        runtime.spawn(async move { subscriber.get("/coord/v1/monitoring/events", None).await });
        let readers: Vec<_> = READS
            .iter()
            .map(|(_, path)| scope.spawn(move || read_repeatedly(target, path, is_done)))
            .collect();
        let outcome =
            runtime.block_on(load::send(connections, DURATION, Pace::PerSecond(HEARTBEATS_PER_SECOND), 0.0));
        is_done.store(true, Ordering::Relaxed);
        let reads =
            readers.into_iter().map(|reader| reader.join().map_err(|_| anyhow!("a reader panicked"))?);
        anyhow::Ok((outcome?.1, reads.collect::<Result<Vec<_>>>()?))
    })?;
    let delay = Duration::from_micros(outcome.latency.max());
    let memory = peak_memory(*deployment.server_pids().first().context("no coordinator is running")?)? >> 20;

    println!("| {} groups | |\n| --- | ---: |", streams.len() * GROUPS_PER_STREAM);
    println!("| slowest of {} heartbeats (limit: {MAX_DELAY:?}) | {delay:.1?} |", outcome.heartbeats);
    println!("| peak resident memory (limit: {MAX_MEMORY_MIB} MiB) | {memory} MiB |");
    for ((name, _), (slowest, bytes)) in READS.iter().zip(&reads) {
        println!("| slowest {name} | {slowest:.0?}, {:.1} KB |", *bytes as f64 / 1e3);
    }
    for members in [1, 1_000] {
        runtime.block_on(report_routing(target, &deployment, members))?;
    }
    ensure!(reads[0].0 < SCRAPE_TIMEOUT, "a scrape timed out and had no group series");
    targets::within("Slowest heartbeat beside monitoring", delay, MAX_DELAY);
    targets::at_most("Memory beside monitoring", memory as f64, MAX_MEMORY_MIB as f64, "MiB");
    Ok(())
}

/// Waits until the supervisor has loaded every group and the resizer has compared them.
async fn wait_until_loaded(target: Target<'_>, deployment: &Deployment, last_stream: &str) -> Result<()> {
    let path = format!("/coord/v1/monitoring/streams/{last_stream}/groups/{last_stream}/actor");
    let (mut connection, started) = (target.connect().await?, Instant::now());
    loop {
        let actor: Value = serde_json::from_slice(connection.get(&path, None).await?.body())?;
        let index_reads = deployment.redis.call_count("smembers");
        tokio::time::sleep(Duration::from_millis(500)).await;
        if actor["transactions"] != 0 && deployment.redis.call_count("smembers") <= index_reads + 1 {
            return Ok(());
        }
        ensure!(
            started.elapsed() < Duration::from_secs(300),
            "timed out waiting for the groups to be loaded"
        );
    }
}

/// Reads `path` until `is_done`. Returns the longest duration and the largest size in bytes.
fn read_repeatedly(target: Target<'_>, path: &str, is_done: &AtomicBool) -> Result<(Duration, usize)> {
    runtime()?.block_on(async {
        let (mut connection, mut slowest, mut largest) = (target.connect().await?, Duration::ZERO, 0);
        while !is_done.load(Ordering::Relaxed) {
            let (started, mut bytes, mut page) = (Instant::now(), 0, Some(path.to_owned()));
            while let Some(current) = page.take() {
                let body = connection.get(&current, None).await?.into_body();
                bytes += body.len();
                if path.contains("limit") {
                    let list: Page = serde_json::from_slice(&body)?;
                    page = list.next.map(|next| format!("{path}&after={next}"));
                }
            }
            (slowest, largest) = (slowest.max(started.elapsed()), largest.max(bytes));
            tokio::time::sleep(READ_PAUSE).await;
        }
        Ok((slowest, largest))
    })
}

#[derive(serde::Deserialize)]
struct Page {
    next: Option<String>,
}

/// Prints the cost of a routing poll for a stream whose only group has `members` members.
///
/// Reports the cheapest sample, because the others include background work.
async fn report_routing(target: Target<'_>, deployment: &Deployment, members: usize) -> Result<()> {
    let stream = format!("routed{members}");
    target.create(&stream, 1).await?;
    target.join(std::slice::from_ref(&stream), members).await?;
    let sent = || deployment.stat("total_net_output_bytes");
    let mut connection = target.connect().await?;
    for (route, group) in [("stream", String::new()), ("group", format!("/groups/{stream}"))] {
        let path = format!("/coord/v1/streams/{stream}{group}/producer-routing");
        for (status, etag) in [(200, None), (304, Some("*"))] {
            let (mut fastest, mut bytes, mut overhead) = (Duration::MAX, u64::MAX, u64::MAX);
            for _ in 0..ROUTING_SAMPLES {
                // The counter includes the reply to the previous `INFO`.
                let (first, before, started) = (sent()?, sent()?, Instant::now());
                ensure!(connection.get(&path, etag).await?.status() == status, "{path}: expected {status}");
                fastest = fastest.min(started.elapsed());
                (bytes, overhead) = (bytes.min(sent()? - before), overhead.min(before - first));
            }
            let (bytes, members) =
                (bytes.saturating_sub(overhead), rsc_protocol::pluralize(members as u64, "member"));
            println!(
                "| {status} on the {route} routing route, {members} | {fastest:.2?}, {bytes} B from Redis |"
            );
        }
    }
    Ok(())
}
