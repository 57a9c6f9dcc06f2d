//! Checks the rate of a Node application, and the takeover after its crash: behind `rsc sidecar`, and with
//! the Node package.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rsc_client::Credentials;
use rsc_client::producer::{Message, Producer};
use rsc_protocol::admin::GroupResponse;
use rsc_protocol::envelope::DATA;
use rsc_testkit::{ChildGuard, free_port};
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::time::sleep;

use crate::deployment::{Deployment, Server};
use crate::http::Connection;
use crate::throughput::prepare;
use crate::{Program, targets};

const APPLICATION: &str = include_str!("application.mjs");
const PACKAGE_APPLICATION: &str = include_str!("package.mjs");
/// `scripts/node build` writes it.
const PACKAGE_FILE: &str = "node/dist/index.js";
const GROUP: &str = "bench";
const SHARDS: usize = 12;
const CONCURRENCY: u32 = 64;
const KEYS: u64 = 5_000;
const PUBLISH_BATCH: usize = 1_000;
const SLOW_HANDLER: Duration = Duration::from_millis(20);
/// These take about six seconds.
const SLOW_MESSAGES: u64 = 18_000;
/// Enough for every shard to have some.
const TAKEOVER_KEYS: u64 = 100;
const TAKEOVERS: u32 = 5;
const MIN_SHARE_OF_POSSIBLE: f64 = 0.85;
const MIN_SHARE_OF_WRK: f64 = 0.5;
const MIN_PACKAGE_SHARE_OF_POSSIBLE: f64 = 0.9;
const MIN_PACKAGE_SHARE_OF_HTTP: f64 = 0.8;
const MAX_TAKEOVER: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(120);
/// Each poll is a request that competes with those being measured.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Makes wrk send what the sidecar sends.
const WRK_SCRIPT: &str = r#"
wrk.method = "POST"
wrk.headers["Content-Type"] = "application/json"
wrk.body = '{"id":"1767225600000-0","key":"1234","shard":3,"deliveries":1,"fencingToken":1767225000000,'
  .. '"data":{"amount":12},"fields":{},"binaryFields":{}}'
"#;

pub(crate) fn run(program: &Program, messages: u64) -> Result<()> {
    let deployment = Deployment::start(Server::Coordinators(&program.rsc, 1))?;
    let port = *deployment.ports.first().context("no coordinator is running")?;
    let benchmark = Benchmark { rsc: &program.rsc, port, redis: deployment.redis.url() };
    tokio::runtime::Runtime::new()?.block_on(benchmark.run(messages))
}

struct Benchmark<'a> {
    rsc: &'a Path,
    /// The coordinator's port.
    port: u16,
    redis: String,
}

/// The way an application gets its messages.
#[derive(Clone, Copy)]
enum Delivery {
    Http,
    Package,
}

impl Benchmark<'_> {
    async fn run(&self, messages: u64) -> Result<()> {
        let possible = f64::from(CONCURRENCY) / SLOW_HANDLER.as_secs_f64();
        let slow = self.measure_rate("slow", Delivery::Http, SLOW_HANDLER, SLOW_MESSAGES).await?;
        let empty = self.measure_rate("empty", Delivery::Http, Duration::ZERO, messages).await?;
        let plain = Application::start(Duration::ZERO).await?.measure_with_wrk()?;
        let package_slow =
            self.measure_rate("package-slow", Delivery::Package, SLOW_HANDLER, SLOW_MESSAGES).await?;
        let package_empty =
            self.measure_rate("package-empty", Delivery::Package, Duration::ZERO, messages).await?;
        let mut package_takeover = Duration::ZERO;
        let mut idle_takeover = Duration::ZERO;
        let mut busy_takeover = Duration::ZERO;
        for round in 0..TAKEOVERS {
            idle_takeover = idle_takeover.max(self.measure_idle_takeover(&format!("idle{round}")).await?);
            let busy = self.measure_busy_takeover(&format!("busy{round}"), Delivery::Http).await?;
            busy_takeover = busy_takeover.max(busy);
            let package = self.measure_busy_takeover(&format!("package{round}"), Delivery::Package).await?;
            package_takeover = package_takeover.max(package);
        }
        println!("| Handler | Sidecar | Compared with | Ratio |");
        println!("| --- | ---: | ---: | ---: |");
        println!("| {SLOW_HANDLER:?} | {slow:.0}/s | {possible:.0}/s possible | {:.2} |", slow / possible);
        println!("| Empty | {empty:.0}/s | {plain:.0}/s from wrk | {:.2} |", empty / plain);
        println!("\n| Handler | Node package | Compared with | Ratio |");
        println!("| --- | ---: | ---: | ---: |");
        let share_of_possible = package_slow / possible;
        let share_of_http = package_empty / empty;
        println!(
            "| {SLOW_HANDLER:?} | {package_slow:.0}/s | {possible:.0}/s possible | {share_of_possible:.2} |"
        );
        println!("| Empty | {package_empty:.0}/s | {empty:.0}/s over HTTP | {share_of_http:.2} |");
        println!("\n| Application | Slowest of {TAKEOVERS} takeovers after kill -9 |");
        println!("| --- | ---: |");
        println!("| Idle | {idle_takeover:.0?} |");
        println!("| Under load | {busy_takeover:.0?} |");
        println!("| Node package under load | {package_takeover:.0?} |");
        targets::at_least("Sidecar with a slow handler", slow / possible, MIN_SHARE_OF_POSSIBLE);
        targets::at_least("Sidecar with an empty handler", empty / plain, MIN_SHARE_OF_WRK);
        targets::at_least("Node with a slow handler", share_of_possible, MIN_PACKAGE_SHARE_OF_POSSIBLE);
        targets::at_least("Node with an empty handler", share_of_http, MIN_PACKAGE_SHARE_OF_HTTP);
        targets::within("Takeover from a sidecar", idle_takeover.max(busy_takeover), MAX_TAKEOVER);
        targets::within("Takeover from Node", package_takeover, MAX_TAKEOVER);
        Ok(())
    }

    /// Returns the messages per second at which a new application works through a backlog.
    async fn measure_rate(
        &self,
        stream: &str,
        delivery: Delivery,
        handler_time: Duration,
        messages: u64,
    ) -> Result<f64> {
        let producer = self.create(stream).await?;
        publish(&producer, (0..messages).map(|number| number % KEYS)).await?;
        let (application, _sidecar) = self.start_consumer(stream, delivery, handler_time).await?;
        // Leave out the warm-up, and the end, when some shards are already empty.
        let first = application.wait_for(|progress| progress.handled >= messages / 10).await?;
        let started = Instant::now();
        let last = application.wait_for(|progress| progress.handled >= messages - messages / 10).await?;
        Ok((last.handled - first.handled) as f64 / started.elapsed().as_secs_f64())
    }

    /// Kills one of two idle applications, and returns the time until the other has handled every key.
    ///
    /// The messages are published once the shards have moved. Otherwise a refused request would tell the
    /// sidecar of the crash, which is faster than its probe.
    async fn measure_idle_takeover(&self, stream: &str) -> Result<Duration> {
        let producer = self.create(stream).await?;
        let victim = Application::start(Duration::ZERO).await?;
        let survivor = Application::start(Duration::ZERO).await?;
        let _sidecars = [self.start_sidecar(stream, &victim)?, self.start_sidecar(stream, &survivor)?];
        let mut admin = self.admin().await?;
        wait_for_owners(&mut admin, stream, 2).await?;
        let killed_at = Instant::now();
        drop(victim);
        wait_for_owners(&mut admin, stream, 1).await?;
        publish(&producer, 0..TAKEOVER_KEYS).await?;
        survivor.wait_for(|progress| progress.keys == TAKEOVER_KEYS).await?;
        Ok(killed_at.elapsed())
    }

    /// Like [`Self::measure_idle_takeover`], but both applications are working through a backlog.
    async fn measure_busy_takeover(&self, stream: &str, delivery: Delivery) -> Result<Duration> {
        let producer = self.create(stream).await?;
        let (victim, _victim_sidecar) = self.start_consumer(stream, delivery, SLOW_HANDLER).await?;
        let (survivor, _survivor_sidecar) = self.start_consumer(stream, delivery, SLOW_HANDLER).await?;
        wait_for_owners(&mut self.admin().await?, stream, 2).await?;
        publish(&producer, (0..SLOW_MESSAGES).map(|number| number % TAKEOVER_KEYS)).await?;
        victim.wait_for(|progress| progress.handled >= TAKEOVER_KEYS).await?;
        let killed_at = Instant::now();
        drop(victim);
        survivor.wait_for(|progress| progress.keys == TAKEOVER_KEYS).await?;
        Ok(killed_at.elapsed())
    }

    async fn admin(&self) -> Result<Connection> {
        Connection::open(self.port, Some(&prepare(self.port, 0, 0).await?)).await
    }

    fn coordinator(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Creates a stream, and returns its producer.
    async fn create(&self, stream: &str) -> Result<Producer> {
        let creation =
            json!({"initialShardCount": SHARDS, "consumerGroups": [GROUP], "requestedBy": "bench"});
        let path = format!("/coord/v1/streams/{stream}");
        self.admin().await?.post::<Value>(&path, serde_json::to_vec(&creation)?).await?;
        let producer = Producer::builder()
            .coordinator(self.coordinator())
            .credentials(Credentials::basic("bench", "bench"));
        Ok(producer.redis(&self.redis).stream(stream).start().await?)
    }

    /// Returns an application that consumes `stream`, and its sidecar unless it starts one itself.
    async fn start_consumer(
        &self,
        stream: &str,
        delivery: Delivery,
        handler_time: Duration,
    ) -> Result<(Application, Option<ChildGuard>)> {
        if let Delivery::Http = delivery {
            let application = Application::start(handler_time).await?;
            let sidecar = self.start_sidecar(stream, &application)?;
            return Ok((application, Some(sidecar)));
        }
        let package = Path::new(PACKAGE_FILE).canonicalize().context("run `scripts/node build` first")?;
        // The package looks for `rsc` on the path.
        let rsc = self.rsc.canonicalize()?;
        let directory = rsc.parent().context("rsc has no directory")?;
        let path = format!("{}:{}", directory.display(), std::env::var("PATH")?);
        let configure = |command: &mut Command| {
            command.arg(package).args([stream, GROUP, &CONCURRENCY.to_string()]).env("PATH", path);
            command.env("RSC_COORDINATOR", self.coordinator()).env("RSC_REDIS_URL", &self.redis);
            command.env("RSC_USER", "bench").env("RSC_PASSWORD", "bench");
        };
        Ok((Application::start_script(PACKAGE_APPLICATION, handler_time, configure).await?, None))
    }

    fn start_sidecar(&self, stream: &str, application: &Application) -> Result<ChildGuard> {
        let mut command = Command::new(self.rsc);
        command.args(["sidecar", "--group", GROUP, "--forward", &format!("{stream}={}", application.url())]);
        command.args(["--concurrency", &CONCURRENCY.to_string(), "--log-filter", "off"]);
        command.args(["--coordinator", &self.coordinator(), "--redis-url", &self.redis]);
        command.args(["--user", "bench"]).env("RSC_PASSWORD", "bench");
        Ok(ChildGuard::new(command.spawn().context("failed to start the sidecar")?))
    }
}

async fn publish(producer: &Producer, mut keys: impl Iterator<Item = u64>) -> Result<()> {
    loop {
        let batch = keys.by_ref().take(PUBLISH_BATCH);
        let batch: Vec<_> =
            batch.map(|key| Message::new(key.to_string()).field(DATA, r#"{"amount":12}"#)).collect();
        if batch.is_empty() {
            return Ok(());
        }
        for result in producer.publish_batch(batch).await {
            result?;
        }
    }
}

/// Waits until `count` members each own an equal share of the shards.
async fn wait_for_owners(admin: &mut Connection, stream: &str, count: usize) -> Result<()> {
    let started = Instant::now();
    loop {
        let response = admin.get(&format!("/coord/v1/streams/{stream}/groups/{GROUP}"), None).await?;
        let group: GroupResponse = serde_json::from_slice(response.body())?;
        let owners = group.current_assignment_summary.values().filter(|shards| **shards == SHARDS / count);
        if owners.count() == count {
            return Ok(());
        }
        ensure!(started.elapsed() < TIMEOUT, "the shards of {stream} did not settle on {count} owners");
        sleep(POLL_INTERVAL).await;
    }
}

/// A Node process, which gets SIGKILL on drop.
struct Application {
    port: u16,
    _process: ChildGuard,
}

#[derive(Deserialize)]
struct Progress {
    handled: u64,
    keys: u64,
}

impl Application {
    async fn start(handler_time: Duration) -> Result<Self> {
        Self::start_script(APPLICATION, handler_time, |_| {}).await
    }

    async fn start_script(
        script: &str,
        handler_time: Duration,
        configure: impl FnOnce(&mut Command),
    ) -> Result<Self> {
        let port = free_port();
        let mut command = Command::new("node");
        command.args(["--input-type=module", "-", &port.to_string(), &handler_time.as_millis().to_string()]);
        configure(&mut command);
        // The package logs the calls that each kill cuts short.
        command.stdin(Stdio::piped()).stderr(Stdio::null());
        let mut process = ChildGuard::new(command.spawn().context("failed to start node")?);
        process.stdin().write_all(script.as_bytes())?;
        while Connection::open(port, None).await.is_err() {
            ensure!(!process.has_exited(), "the application exited");
            sleep(POLL_INTERVAL).await;
        }
        Ok(Application { port, _process: process })
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}/", self.port)
    }

    async fn wait_for(&self, condition: impl Fn(&Progress) -> bool) -> Result<Progress> {
        let mut connection = Connection::open(self.port, None).await?;
        let started = Instant::now();
        loop {
            let progress: Progress = serde_json::from_slice(connection.get("/", None).await?.body())?;
            if condition(&progress) {
                return Ok(progress);
            }
            ensure!(started.elapsed() < TIMEOUT, "only {} messages were handled", progress.handled);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the requests per second that wrk reaches with as many connections as the sidecar.
    fn measure_with_wrk(&self) -> Result<f64> {
        let mut script = NamedTempFile::new()?;
        script.write_all(WRK_SCRIPT.as_bytes())?;
        let mut command = Command::new("wrk");
        command.args(["--threads", "1", "--connections", &CONCURRENCY.to_string(), "--duration", "5s"]);
        command.arg("--script").arg(script.path()).arg(self.url());
        let report = String::from_utf8(command.output().context("failed to start wrk")?.stdout)?;
        let rate = report.lines().find_map(|line| line.strip_prefix("Requests/sec:"));
        Ok(rate.with_context(|| format!("wrk reported no rate: {report}"))?.trim().parse()?)
    }
}
