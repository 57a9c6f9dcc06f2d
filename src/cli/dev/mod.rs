//! `rsc dev`: a self-contained demo.
//!
//! Runs a coordinator, a stream and three consumers that join, leave and crash, and prints shard
//! ownership once per second.

mod board;
mod consumer;
mod demo;
mod pool;
mod private_redis;
mod screen;
mod traffic;

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use reqwest::StatusCode;
use rsc_cli::process::panic;
use rsc_cli::process::signals::Signals;
use rsc_client::state::Settings;
use rsc_protocol::admin::CreateStreamRequest;
use tokio::time::{Instant, sleep};

use crate::config::{self, Config, CoordinationConfig, Flag, Sources};
use crate::server::RunningServer;
use crate::telemetry::{logging, metrics};

use demo::Demo;
use private_redis::PrivateRedis;
use screen::Screen;
use traffic::{GROUP, SHARDS, STREAM, Traffic};

/// Time allowed for the coordinator to become ready and create the demo stream.
const SETUP_TIMEOUT: Duration = Duration::from_secs(15);

/// Short timings that make rebalances quick to observe (protocol: "Timing").
const TIMING: [(&str, &str); 4] = [
    ("coordination.heartbeat-interval", "1s"),
    ("coordination.member-lease-ttl", "6s"),
    ("coordination.rebalance-timeout", "10s"),
    ("coordination.mutex-ttl", "3s"),
];

/// Arguments of `rsc dev`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DevArguments {
    /// Loopback address to listen on; port 0 picks a free port
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8080", value_parser = loopback_address)]
    listen: SocketAddr,
    /// Exit after this many seconds
    #[arg(long, value_name = "N")]
    seconds: Option<u64>,
    /// Filter for coordinator logs on standard error (try info 2>rsc.log)
    #[arg(long, value_name = "FILTER", default_value = "error,rsc::audit=off")]
    log_filter: String,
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
        let (mut redis, store) = start_redis().await;
        let result = run_demo(&arguments, redis.as_mut(), &store, &mut signals).await;
        // Stop Redis last, because the coordinator writes to it during shutdown.
        if let Some(redis) = redis {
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

/// Starts a private Redis if possible. Also returns the store description for the banner.
async fn start_redis() -> (Option<PrivateRedis>, String) {
    let Some(program) = private_redis::find() else {
        let install =
            if cfg!(target_os = "macos") { "brew install redis" } else { "apt install redis-server" };
        let cause = "memory, because there is no redis-server on the PATH";
        return (None, format!("{cause}\nhint         install Redis to see messages flow, e.g. {install}"));
    };
    match PrivateRedis::start(&program).await {
        Ok(redis) => {
            let port = redis.port();
            let line = format!("redis, a private server removed on exit: redis-cli -p {port}");
            (Some(redis), line)
        }
        Err(error) => (None, format!("memory, because {error:#}")),
    }
}

/// Builds the configuration, ignoring files and the environment so that the demo cannot connect to
/// a real deployment.
fn configuration(arguments: &DevArguments, redis_port: Option<u16>) -> anyhow::Result<Config> {
    let flag = |key, value| Flag { name: "rsc dev", key, value };
    let mut flags: Vec<Flag> = TIMING.iter().map(|(key, value)| flag(key, (*value).into())).collect();
    flags.push(flag("server.listen", arguments.listen.to_string().into()));
    flags.push(flag("telemetry.log-filter", arguments.log_filter.as_str().into()));
    flags.push(match redis_port {
        Some(port) => flag("redis.urls", vec![format!("redis://127.0.0.1:{port}")].into()),
        None => flag("store.type", "memory".into()),
    });
    let sources = Sources { flags, insecure: true, assume_no_messages: true, ..Sources::default() };
    Ok(config::load(&sources)?.config)
}

async fn run_demo(
    arguments: &DevArguments,
    redis: Option<&mut PrivateRedis>,
    store: &str,
    signals: &mut Signals,
) -> anyhow::Result<()> {
    let port = redis.as_ref().map(|redis| redis.port());
    let config = configuration(arguments, port)?;
    logging::init_logging(&config.telemetry)?;
    panic::install_hook();
    let running = RunningServer::start(&config, metrics::install()?).await?;
    let api = format!("http://{}/coord/v1", running.address);
    rsc_client::install_crypto_provider();
    let http = reqwest::Client::builder().no_proxy().build()?;
    let result = async {
        create_stream(&http, &api).await?;
        let traffic = match port {
            Some(port) => {
                Some(Traffic::connect(port).await.context("failed to connect to the private redis-server")?)
            }
            None => None,
        };
        let mut screen = Screen::new();
        screen.print(&banner(&config.coordination, running.address, store));
        let group_url = format!("{api}/streams/{STREAM}/groups/{GROUP}");
        let settings = Settings {
            heartbeat_interval: config.coordination.heartbeat_interval,
            assumed_lease: config.coordination.member_lease_ttl / 10 * 9,
            ..Settings::default()
        };
        Demo::new(screen, http, group_url, settings, traffic).run(arguments.seconds, redis, signals).await;
        Ok(())
    }
    .await;
    running.coordinator.begin_termination();
    tokio::select! {
        _ = running.stop(&config.server) => {}
        () = signals.next() => {}
    }
    result
}

/// Creates the demo stream through the API, as an operator would.
async fn create_stream(http: &reqwest::Client, api: &str) -> anyhow::Result<()> {
    let request = CreateStreamRequest {
        initial_shard_count: Some(SHARDS.into()),
        requested_by: "rsc dev".to_owned(),
        reason: Some("demo".to_owned()),
        consumer_groups: Some(vec![GROUP.to_owned()]),
        ..Default::default()
    };
    let deadline = Instant::now() + SETUP_TIMEOUT;
    loop {
        let response = http.post(format!("{api}/streams/{STREAM}")).json(&request).send().await?;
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

fn banner(timing: &CoordinationConfig, address: SocketAddr, store: &str) -> String {
    let [heartbeat, lease] =
        [timing.heartbeat_interval, timing.member_lease_ttl].map(humantime::format_duration);
    format!(
        "console      http://{address}/console\n\
         coordinator  http://{address}, stream {STREAM} with {SHARDS} shards, group {GROUP}\n\
         store        {store}\n\
         timing       heartbeat {heartbeat}, lease {lease} (shortened for the demo)\n\
         try          rsc explain {STREAM} {GROUP} --coordinator http://{address}\n\
         shards       A = read by consumer-a, a = draining, x = crashed, . = unowned\n"
    )
}
