//! `rsc dev`: a self-contained demo.
//!
//! Runs a coordinator and a private Redis. A producer and three consumers use them through the
//! client library, as an application would. The consumers join, leave and crash on a schedule, and
//! the demo prints who owns each shard once per second.
//!
//! Without a Redis server, only the coordinator and its console run, on the memory store.

mod board;

mod demo;
mod pool;
mod private_redis;
mod schedule;
mod screen;
mod traffic;

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use reqwest::StatusCode;
use rsc_process::panic;
use rsc_process::signals::Signals;

use rsc_protocol::admin::CreateStreamRequest;
use tokio::time::{Instant, sleep};

use crate::config::{self, Config, CoordinationConfig, Flag, Sources};
use crate::server::RunningServer;
use crate::telemetry::{logging, metrics};

use demo::Demo;
use private_redis::PrivateRedis;
use screen::Screen;
use traffic::{EXAMPLE_KEY, Endpoints, GROUP, INITIAL_SHARDS, STREAM};

/// Time allowed for the coordinator to become ready and create the demo stream.
const SETUP_TIMEOUT: Duration = Duration::from_secs(15);

/// Aligns a line of the banner with the text of the line above.
const INDENT: &str = "             ";

/// Short timings that make rebalances and resizes quick to observe (protocol: "Timing").
const TIMING: [(&str, &str); 5] = [
    ("coordination.heartbeat-interval", "1s"),
    ("coordination.member-lease-ttl", "6s"),
    ("coordination.rebalance-timeout", "10s"),
    ("coordination.mutex-ttl", "3s"),
    ("producer.routing-cache-ttl", "3s"),
];

/// Arguments of `rsc dev`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DevArguments {
    /// Loopback address to listen on; port 0 picks a free port
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8080", value_parser = loopback_address)]
    listen: SocketAddr,
    /// Exit after this many seconds, or after a duration such as 5m
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    seconds: Option<u64>,
    /// Filter for logs on standard error (try info 2>rsc.log)
    #[arg(long, value_name = "FILTER", default_value = "error,rsc::audit=off")]
    log_filter: String,
}

fn parse_seconds(text: &str) -> Result<u64, humantime::DurationError> {
    text.parse().or_else(|_| humantime::parse_duration(text).map(|duration| duration.as_secs()))
}

fn loopback_address(text: &str) -> Result<SocketAddr, &'static str> {
    let address: SocketAddr =
        text.parse().map_err(|_| "expected an address such as 127.0.0.1:8080 or [::1]:8080")?;
    if address.ip().is_loopback() {
        return Ok(address);
    }
    Err("the demo has no authentication, so it requires a loopback address")
}

/// Runs the demo until it is interrupted or `--seconds` has elapsed.
///
/// # Errors
/// Fails if the address is in use or the coordinator does not start.
pub(crate) fn run(arguments: DevArguments) -> anyhow::Result<ExitCode> {
    check_address_free(arguments.listen)?;
    actix_rt::System::new().block_on(async {
        // Install the handlers first, so that a signal during startup still cleans up.
        let mut signals = Signals::listen()?;
        let mut store = Store::start().await;
        let result = run_coordinator(&arguments, &mut store, &mut signals).await;
        // Stop Redis last, because the coordinator writes to it during shutdown.
        if let Store::Redis(redis) = store {
            redis.stop().await;
        }
        result.map(|()| ExitCode::SUCCESS)
    })
}

/// Fails early if the address is in use. The later bind still reports any race.
fn check_address_free(listen: SocketAddr) -> anyhow::Result<()> {
    match TcpListener::bind(listen) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => bail!(
            "{listen} is already in use: choose another address with --listen (127.0.0.1:0 picks a free port)"
        ),
        _ => Ok(()),
    }
}

/// Where the demo's coordinator stores its groups.
enum Store {
    Redis(Box<PrivateRedis>),
    /// No Redis is available, so there can be no messages.
    Memory {
        reason: String,
    },
}

impl Store {
    /// Starts a private Redis if possible.
    async fn start() -> Self {
        let Some(program) = private_redis::find() else {
            return Store::Memory {
                reason: "there is no redis-server or valkey-server on the PATH".to_owned(),
            };
        };
        match PrivateRedis::start(&program).await {
            Ok(redis) => Store::Redis(Box::new(redis)),
            Err(error) => Store::Memory { reason: format!("{error:#}") },
        }
    }
}

/// Builds the configuration, ignoring files and the environment so that the demo cannot connect to
/// a real deployment.
fn configuration(arguments: &DevArguments, store: &Store) -> anyhow::Result<Config> {
    let flag = |key, value| Flag { name: "rsc dev", key, value };
    let mut flags: Vec<Flag> = TIMING.iter().map(|(key, value)| flag(key, (*value).into())).collect();
    flags.push(flag("server.listen", arguments.listen.to_string().into()));
    flags.push(flag("telemetry.log-filter", arguments.log_filter.as_str().into()));
    flags.push(match store {
        Store::Redis(redis) => flag("redis.urls", vec![redis.url()].into()),
        Store::Memory { .. } => flag("store.type", "memory".into()),
    });
    let sources = Sources { flags, insecure: true, ..Sources::default() };
    Ok(config::load(&sources)?.config)
}

/// Starts the coordinator, runs the demo against it, and stops it again.
async fn run_coordinator(
    arguments: &DevArguments,
    store: &mut Store,
    signals: &mut Signals,
) -> anyhow::Result<()> {
    let config = configuration(arguments, store)?;
    logging::init_logging(&config.telemetry)?;
    panic::install_hook();
    let running = RunningServer::start(&config, &Sources::default(), metrics::install()?).await?;
    let url = format!("http://{}", running.address);
    let result = run_demo(&url, &config.coordination, store, arguments.seconds, signals).await;
    running.coordinator.begin_termination();
    tokio::select! {
        _ = running.stop(&config.server) => {}
        () = signals.next() => {}
    }
    result
}

/// Creates the stream at the coordinator `url`, and runs until a signal arrives or `seconds` elapse.
async fn run_demo(
    url: &str,
    timing: &CoordinationConfig,
    store: &mut Store,
    seconds: Option<u64>,
    signals: &mut Signals,
) -> anyhow::Result<()> {
    rsc_client::install_crypto_provider();
    let http = reqwest::Client::builder().no_proxy().build()?;
    create_stream(&http, url).await?;

    let mut screen = Screen::new();
    screen.print(&format!(
        "console      {url}/console\n\
         coordinator  {url}, stream {STREAM} with {INITIAL_SHARDS} shards, group {GROUP}"
    ));
    match store {
        Store::Redis(redis) => {
            screen.print(&redis_banner(url, timing, redis));
            let endpoints = Endpoints { coordinator: url.to_owned(), redis: redis.url() };
            Demo::start(screen, http, endpoints).await?.run(seconds, redis, signals).await;
        }
        Store::Memory { reason } => {
            screen.print(&memory_banner(reason));
            tokio::select! {
                () = signals.next() => {}
                () = sleep(seconds.map_or(Duration::MAX, Duration::from_secs)) => {}
            }
        }
    }
    Ok(())
}

/// Creates the demo stream through the API, as an operator would.
async fn create_stream(http: &reqwest::Client, url: &str) -> anyhow::Result<()> {
    let request = CreateStreamRequest {
        initial_shard_count: Some(INITIAL_SHARDS.into()),
        requested_by: "rsc dev".to_owned(),
        reason: Some("demo".to_owned()),
        consumer_groups: Some(vec![GROUP.to_owned()]),
        ..Default::default()
    };
    let deadline = Instant::now() + SETUP_TIMEOUT;
    loop {
        let response = http.post(format!("{url}/coord/v1/streams/{STREAM}")).json(&request).send().await?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }
        let message = response.text().await.context("failed to read the create-stream response")?;
        if status != StatusCode::SERVICE_UNAVAILABLE || Instant::now() > deadline {
            bail!("failed to create the demo stream: {message}");
        }
        sleep(Duration::from_millis(100)).await;
    }
}

fn redis_banner(url: &str, timing: &CoordinationConfig, redis: &PrivateRedis) -> String {
    let heartbeat = humantime::format_duration(timing.heartbeat_interval);
    let lease = humantime::format_duration(timing.member_lease_ttl);
    format!(
        "store        {program}, private and removed on exit: {redis_url}\n\
         timing       heartbeat {heartbeat}, lease {lease} (shortened for the demo)\n\
         try          export RSC_COORDINATOR={url}\n\
         {INDENT}rsc tail {STREAM} --key {EXAMPLE_KEY} --follow\n\
         {INDENT}rsc describe {STREAM} {GROUP}\n\
         {INDENT}rsc scale {STREAM} 8\n\
         shards       A = read by consumer-a, a = draining, x = crashed, . = unowned\n",
        program = redis.program_name(),
        redis_url = redis.url(),
    )
}

fn memory_banner(reason: &str) -> String {
    let install = if cfg!(target_os = "macos") { "brew install redis" } else { "apt install redis-server" };
    format!(
        "store        memory, because {reason}\n\
         hint         the demo's producer and consumers need Redis or Valkey:\n\
         {INDENT}install one (such as with {install}) and start again\n\
         \n\
         Only the coordinator and its console are running. Press Ctrl-C to stop."
    )
}
