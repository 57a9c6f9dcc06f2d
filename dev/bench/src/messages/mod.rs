//! Compares the client library's consumer with a plain `XREADGROUP` and `XACK` loop.
//!
//! Both read the same messages and only count them. The coordinator has its own Redis, so that the
//! measured servers see nothing but messages.

pub(crate) mod drain;
pub(crate) mod network;
pub(crate) mod paths;
mod publishing;
pub(crate) mod replicas;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use redis::aio::MultiplexedConnection;
use rsc_client::Credentials;
use rsc_client::consumer::{BoxError, Consumer, Message};
use rsc_client::producer::Producer;
use rsc_client::{ConnectionSettings, RedisMode};
use rsc_protocol::envelope;
use rsc_protocol::keys::shard_key;
use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::routing::ProducerRouting;
use rsc_testkit::{RedisCluster, RedisServer};
use tokio::task::JoinSet;

use crate::deployment::{Deployment, Server};
use crate::http::Connection;
use crate::throughput::prepare;
use crate::{Program, targets};

const GROUP: &str = "bench";
/// The consumer's default read size.
const READ_SIZE: usize = 128;
const KEYS: u64 = 5_000;
const PUBLISH_BATCH: u64 = 1_000;
/// Throughput is the median of this many alternating runs.
const ROUNDS: usize = 3;
/// Latency is measured over this many messages, published at 500 per second.
const LATENCY_SAMPLES: u64 = 2_000;
const LATENCY_INTERVAL: Duration = Duration::from_millis(2);
/// The longest acceptable median latency, as a multiple of the plain loop's.
const MAX_LATENCY_RATIO: f64 = 3.0;
const TIMEOUT: Duration = Duration::from_mins(2);

type Entries = Vec<(String, Vec<(Vec<u8>, Vec<u8>)>)>;

/// Counts handled messages, and records the latency of those that carry their publish time.
struct Recorder {
    origin: Instant,
    handled: AtomicU64,
    first_us: AtomicU64,
    latencies_us: Mutex<Vec<u64>>,
}

/// A stream on one deployment.
struct Target {
    stream: String,
    layout: ShardLayout,
    redis: ConnectionSettings,
    /// The server and keys of each plain loop: one loop for a single server, one per shard in a
    /// cluster.
    loops: Vec<(String, Vec<String>)>,
    coordinator: String,
    producer: Producer,
}

/// Dropping this stops the plain loops.
enum Reader {
    Plain { _loops: JoinSet<Result<()>> },
    Library(Consumer),
}

pub(crate) fn run(program: &Program, messages: u64) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    println!(
        "| Redis | Shards | Backlog: plain/s, client/s | Ratio | End to end: plain/s, client/s | Ratio \
         | Plain p50, p99 | Client p50, p99 | Ratio of p50 |\n| --- |{}",
        " ---: |".repeat(8)
    );
    let mut publishing_rows = Vec::new();
    for (name, is_cluster) in [("single", false), ("cluster", true)] {
        let (server, cluster) = (RedisServer::start(), is_cluster.then(RedisCluster::start));
        let mut redis = ConnectionSettings::new(server.url());
        if let Some(cluster) = &cluster {
            (redis.mode, redis.urls) = (RedisMode::Cluster, cluster.urls());
        }
        for shards in [12, 256] {
            let stream = format!("{name}-{shards}");
            let mut loops = BTreeMap::<u32, (String, Vec<String>)>::new();
            for shard in 0..shards {
                let key = shard_key(&stream, shard);
                let owner = cluster.as_ref().map_or(&server, |cluster| cluster.node(cluster.master_of(&key)));
                owner.exec(&["XGROUP", "CREATE", &key, GROUP, "0", "MKSTREAM"]);
                loops
                    .entry(if is_cluster { shard } else { 0 })
                    .or_insert((owner.url(), Vec::new()))
                    .1
                    .push(key);
            }
            let (row, publishing) = runtime.block_on(async {
                let loops = loops.into_values().collect();
                let target =
                    Target::create(deployment.ports[0], stream, shards, redis.clone(), loops).await?;
                anyhow::Ok((target.measure(messages).await?, publishing::measure(&target, messages).await?))
            })?;
            println!("| {name} | {shards} | {row} |");
            publishing_rows.extend(publishing.iter().map(|row| format!("| {name} | {shards} | {row} |")));
        }
    }
    println!("\n{}\n{}", publishing::HEADER, publishing_rows.join("\n"));
    Ok(())
}

impl Target {
    async fn create(
        port: u16,
        stream: String,
        shards: u32,
        redis: ConnectionSettings,
        loops: Vec<(String, Vec<String>)>,
    ) -> Result<Self> {
        let mut admin = Connection::open(port, Some(&prepare(port, 0, 0).await?)).await?;
        let body = serde_json::json!({"initialShardCount": shards, "consumerGroups": [GROUP], "requestedBy": "bench"});
        admin
            .post::<serde_json::Value>(&format!("/coord/v1/streams/{stream}"), serde_json::to_vec(&body)?)
            .await?;
        let routing = admin.get(&format!("/coord/v1/streams/{stream}/producer-routing"), None).await?;
        let routing: ProducerRouting = serde_json::from_slice(routing.body())?;
        let layout = routing.layout;
        let coordinator = format!("http://127.0.0.1:{port}");
        let producer =
            Producer::builder().coordinator(&coordinator).credentials(Credentials::basic("bench", "bench"));
        let producer = producer.redis(redis.clone()).stream(&stream).start().await?;
        Ok(Target { stream, layout, redis, loops, coordinator, producer })
    }

    /// Returns the table cells for this target.
    async fn measure(&self, messages: u64) -> Result<String> {
        let mut cells = Vec::new();
        for is_backlog in [true, false] {
            let mut rates = [Vec::new(), Vec::new()];
            for _ in 0..ROUNDS {
                for (rates, is_plain) in rates.iter_mut().zip([true, false]) {
                    rates.push(self.throughput(is_plain, is_backlog, messages).await?);
                }
            }
            let [plain, client] = rates.map(|rates| percentile(rates, 50));
            cells.push(format!("{plain}, {client} | {}%", client * 100 / plain.max(1)));
        }
        let plain = self.latencies(true).await?;
        let client = self.latencies(false).await?;
        for latencies in [&plain, &client] {
            let [median, tail] = [50, 99].map(|rank| percentile(latencies.clone(), rank) as f64 / 1_000.0);
            cells.push(format!("{median:.2}, {tail:.2} ms"));
        }
        let ratio = percentile(client, 50) as f64 / percentile(plain, 50).max(1) as f64;
        cells.push(format!("{ratio:.1}"));
        let scenario = format!("Median latency of {}", self.stream);
        targets::at_most(&scenario, ratio, MAX_LATENCY_RATIO, "times the loop");
        Ok(cells.join(" | "))
    }

    /// Returns messages per second, for a prepared backlog or while the messages are published.
    async fn throughput(&self, is_plain: bool, is_backlog: bool, messages: u64) -> Result<u64> {
        let recorder = Recorder::new();
        if is_backlog {
            self.publish(messages).await?;
        }
        let reader = self.start(is_plain, &recorder).await?;
        if !is_backlog {
            self.publish(messages).await?;
        }
        recorder.wait_for(messages).await?;
        let elapsed_us = recorder.now_us() - recorder.first_us.load(Ordering::Relaxed);
        self.finish(reader).await?;
        Ok(messages * 1_000_000 / elapsed_us.max(1))
    }

    async fn latencies(&self, is_plain: bool) -> Result<Vec<u64>> {
        let recorder = Recorder::new();
        let reader = self.start(is_plain, &recorder).await?;
        // Start once every shard is being read.
        self.publish(KEYS).await?;
        recorder.wait_for(KEYS).await?;
        let mut ticks = tokio::time::interval(LATENCY_INTERVAL);
        for number in 0..LATENCY_SAMPLES {
            ticks.tick().await;
            self.producer
                .publish_fields(number.to_string(), [("sent", recorder.now_us().to_string())])
                .await?;
        }
        recorder.wait_for(KEYS + LATENCY_SAMPLES).await?;
        self.finish(reader).await?;
        Ok(recorder.latencies_us())
    }

    async fn publish(&self, messages: u64) -> Result<()> {
        publishing::publish_batches(&self.producer, messages, KEYS).await
    }

    async fn start(&self, is_plain: bool, recorder: &Arc<Recorder>) -> Result<Reader> {
        if is_plain {
            let mut loops = JoinSet::new();
            for (url, keys) in &self.loops {
                loops.spawn(plain_loop(connect(url).await?, keys.clone(), Arc::clone(recorder)));
            }
            return Ok(Reader::Plain { _loops: loops });
        }
        let recorder = Arc::clone(recorder);
        let builder = Consumer::builder()
            .coordinator(&self.coordinator)
            .credentials(Credentials::basic("bench", "bench"));
        let builder = builder.redis(self.redis.clone()).stream(&self.stream).group(GROUP);
        let builder = builder.concurrency(1).retry_for(Duration::from_hours(1));
        let handler = move |message: Message| {
            recorder.count(message.field("sent"));
            std::future::ready(Ok::<(), BoxError>(()))
        };
        Ok(Reader::Library(builder.start(handler).await?))
    }

    /// Stops the reader and empties the shards.
    async fn finish(&self, reader: Reader) -> Result<()> {
        if let Reader::Library(consumer) = &reader {
            consumer.stop().await;
        }
        drop(reader);
        self.reset().await
    }

    async fn reset(&self) -> Result<()> {
        for (url, keys) in &self.loops {
            let mut reset = redis::pipe();
            for key in keys {
                reset.del(key).xgroup_create_mkstream(key, GROUP, "0");
            }
            reset.exec_async(&mut connect(url).await?).await?;
        }
        Ok(())
    }
}

async fn connect(url: &str) -> Result<MultiplexedConnection> {
    let mut connection = redis::Client::open(url)?.get_multiplexed_async_connection().await?;
    connection.set_response_timeout(TIMEOUT);
    Ok(connection)
}

async fn plain_loop(
    mut connection: MultiplexedConnection,
    keys: Vec<String>,
    recorder: Arc<Recorder>,
) -> Result<()> {
    let mut read = redis::cmd("XREADGROUP");
    read.arg(&["GROUP", GROUP, "plain", "BLOCK", "5000", "COUNT"]).arg(READ_SIZE);
    read.arg("STREAMS").arg(&keys).arg(vec![">"; keys.len()]);
    loop {
        let streams: Option<Vec<(String, Entries)>> = read.query_async(&mut connection).await?;
        let Some(streams) = streams else { continue };
        let mut acks = redis::pipe();
        for (key, entries) in streams {
            acks.cmd("XACK").arg(key).arg(GROUP);
            for (id, fields) in entries {
                recorder.count(envelope::field(&fields, "sent"));
                acks.arg(id);
            }
        }
        acks.exec_async(&mut connection).await?;
    }
}

impl Recorder {
    fn new() -> Arc<Self> {
        Arc::new(Recorder {
            origin: Instant::now(),
            handled: 0.into(),
            first_us: 0.into(),
            latencies_us: Mutex::default(),
        })
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Counts a message that has this value in the field `sent`.
    fn count(&self, sent: Option<&[u8]>) {
        if let Some(sent) = sent
            && let Ok(sent) = String::from_utf8_lossy(sent).parse()
            && let Ok(mut latencies) = self.latencies_us.lock()
        {
            latencies.push(self.now_us().saturating_sub(sent));
        }
        if self.handled.fetch_add(1, Ordering::Relaxed) == 0 {
            self.first_us.store(self.now_us(), Ordering::Relaxed);
        }
    }

    fn latencies_us(&self) -> Vec<u64> {
        self.latencies_us.lock().map(|latencies| latencies.clone()).unwrap_or_default()
    }

    async fn wait_for(&self, messages: u64) -> Result<()> {
        while self.handled.load(Ordering::Relaxed) < messages {
            ensure!(self.origin.elapsed() < TIMEOUT, "timed out waiting for {messages} messages");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(())
    }
}

pub(crate) fn percentile(mut values: Vec<u64>, rank: usize) -> u64 {
    values.sort_unstable();
    values.get(values.len() * rank / 100).copied().unwrap_or_default()
}
