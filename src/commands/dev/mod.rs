//! `rsc dev`: a temporary Redis and coordinator, for the user's command or for a demo.
//!
//! Each part stops before the one that it needs: the command, then the coordinator, then Redis.

mod command;
mod demo;
mod endpoints;
mod for_tests;
mod ports;
mod private_redis;
mod stop;
mod terminal;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use reqwest::StatusCode;
use rsc_process::args::UsageError;
use rsc_process::{log_writer, panic, stdio};
use rsc_protocol::GroupKey;
use rsc_protocol::admin::CreateStreamRequest;
use tokio::time::{Instant, sleep};

use crate::config::{self, Config, Flag, Sources};
use crate::server::RunningServer;
use crate::telemetry::{logging, metrics};

use endpoints::{Endpoints, path_segment};
use ports::Ports;
use private_redis::PrivateRedis;
use stop::StopRequests;

/// Time allowed for the coordinator to become ready and create the group.
const SETUP_TIMEOUT: Duration = Duration::from_secs(15);

/// Run your program, or a demo, with temporary servers.
///
/// Starts Redis and a coordinator, creates the group, and runs the command with RSC_COORDINATOR and
/// RSC_REDIS_URL set. The command inherits no other connection settings of rsc. Without a command, the
/// servers run until Ctrl-C. Without a stream, a demo runs. All data is lost at the end.
///
/// Needs redis-server or valkey-server on the PATH, and never uses a Redis that is already running. The
/// ports are 6379 and 8080 if both are free. Otherwise it uses neither, and prints the variables to set.
///
/// Ctrl-C and SIGTERM are passed to the command and its child processes, and a second signal kills them.
/// The servers stop after the command. The exit code is that of the command.
#[derive(Args, Clone, Debug)]
pub(crate) struct DevArguments {
    /// The stream, or STREAM/GROUP
    #[arg(value_name = "STREAM")]
    stream: Option<String>,
    /// The consumer group [default: one named after the stream]
    #[arg(value_name = "GROUP")]
    group: Option<String>,
    /// The program to run, and its arguments
    #[arg(value_name = "COMMAND", last = true, requires = "stream")]
    command: Vec<OsString>,
    /// Loopback address of the coordinator; port 0 picks a free port. Redis then gets a free port
    #[arg(long, value_name = "ADDRESS", value_parser = loopback_address)]
    listen: Option<SocketAddr>,
    /// Stop after this many seconds, or after a duration such as 5m
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    seconds: Option<Duration>,
    /// Filter for logs on standard error (try info 2>rsc.log)
    #[arg(long, value_name = "FILTER", default_value = "error,rsc::audit=off")]
    log_filter: String,
    /// Run empty servers for a test helper, with this configuration
    #[arg(long, value_name = "TOML", hide = true, conflicts_with_all = ["stream", "listen"])]
    for_tests: Option<String>,
    /// The Redis program that the test helper has chosen
    #[arg(long, value_name = "PROGRAM", hide = true, requires = "for_tests")]
    redis_server: Option<PathBuf>,
}

impl DevArguments {
    fn group_to_create(&self) -> Result<GroupKey, UsageError> {
        let group = match &self.stream {
            Some(stream) => GroupKey::new(stream, self.group.as_ref().unwrap_or(stream)),
            None => GroupKey::new(demo::STREAM, demo::GROUP),
        };
        group
            .and_then(|group| group.check_addressable().map(|()| group))
            .map_err(|error| UsageError::new(error.to_string()))
    }
}

fn parse_seconds(text: &str) -> Result<Duration, rsc_protocol::duration::DurationError> {
    text.parse().map(Duration::from_secs).or_else(|_| rsc_protocol::duration::parse(text))
}

fn loopback_address(text: &str) -> Result<SocketAddr, &'static str> {
    let address: SocketAddr =
        text.parse().map_err(|_| "expected an address such as 127.0.0.1:9000 or [::1]:9000")?;
    if !address.ip().is_loopback() {
        return Err("rsc dev has no authentication, so it requires a loopback address");
    }
    // A client without settings would use this coordinator together with someone else's Redis.
    if address.port() == Ports::DEFAULT.coordinator {
        return Err("rsc dev uses the default port only together with that of Redis, so leave out --listen");
    }
    Ok(address)
}

/// Runs until the command exits or, without a command, until a signal arrives or `--seconds` elapse.
///
/// # Errors
/// Fails if a name is invalid, a server does not start, or Redis exits.
pub(crate) fn run(arguments: DevArguments) -> anyhow::Result<ExitCode> {
    let group = arguments.group_to_create()?;
    let program = match &arguments.redis_server {
        // Redis runs in another directory.
        Some(path) if path.components().count() > 1 => std::path::absolute(path)?,
        Some(name) => name.clone(),
        None => private_redis::find()?,
    };
    actix_rt::System::new().block_on(async {
        // Install the handlers first, so that a signal during startup still cleans up.
        let mut stop = StopRequests::listen(arguments.seconds)?;
        if let Some(config) = &arguments.for_tests {
            return for_tests::run(&program, config, &mut stop).await;
        }
        let (mut redis, listen) = ports::start_redis(&program, arguments.listen, Ports::DEFAULT).await?;
        let result = run_coordinator(&arguments, &group, listen, &mut redis, &mut stop).await;
        redis.stop().await;
        result
    })
}

/// Starts the coordinator. It ignores the environment, which may name a real deployment.
async fn start_coordinator(
    listen: SocketAddr,
    redis: &PrivateRedis,
    log_filter: &str,
    config_file: Option<&Path>,
) -> anyhow::Result<(RunningServer, Config)> {
    let flag = |key, value| Flag { name: "rsc dev", key, value };
    let flags = vec![
        flag("server.listen", listen.to_string().into()),
        flag("redis.urls", vec![format!("redis://{}", redis.address())].into()),
        flag("redis.allow-data-loss", true.into()),
        flag("telemetry.log-filter", log_filter.into()),
    ];
    let file = config_file.map(Path::to_owned);
    let sources = Sources { file, flags, insecure: true, ..Sources::default() };
    let config = config::load(&sources)?.config;
    logging::init_logging(&config.telemetry)?;
    let running = RunningServer::start(&config, &Sources::default(), metrics::install()?).await?;
    Ok((running, config))
}

/// Starts the coordinator, runs the clients against it, and stops it again.
async fn run_coordinator(
    arguments: &DevArguments,
    group: &GroupKey,
    listen: SocketAddr,
    redis: &mut PrivateRedis,
    stop: &mut StopRequests,
) -> anyhow::Result<ExitCode> {
    let (running, config) = start_coordinator(listen, redis, &arguments.log_filter, None).await?;
    panic::install_hook();
    let endpoints = Endpoints { coordinator: running.address, redis: redis.address() };
    let result = tokio::select! {
        result = run_clients(arguments, group, &endpoints, stop) => result,
        // Nothing may keep running, because another Redis could take the port.
        status = redis.wait_for_exit() => bail!("the temporary Redis exited ({status})"),
    };
    tokio::select! {
        _ = running.stop(&config.server) => {}
        _ = stop.next() => {}
    }
    result
}

/// Creates the group. Then runs the command or the demo, or waits.
async fn run_clients(
    arguments: &DevArguments,
    group: &GroupKey,
    endpoints: &Endpoints,
    stop: &mut StopRequests,
) -> anyhow::Result<ExitCode> {
    create_group(endpoints, group).await?;
    let banner = endpoints.banner(group);
    if let Some((program, program_arguments)) = arguments.command.split_first() {
        // Standard output belongs to the command.
        log_writer::print_line(&banner);
        return command::run(program, program_arguments, endpoints, stop).await;
    }

    stdio::print(&format!("{banner}\nPress Ctrl-C to stop.\n"))?;
    if arguments.stream.is_some() {
        stop.next().await;
    } else {
        demo::run(endpoints, stop).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Creates the stream and its group through the API, as an operator would.
async fn create_group(endpoints: &Endpoints, group: &GroupKey) -> anyhow::Result<()> {
    rsc_client::install_crypto_provider();
    let http = reqwest::Client::builder().no_proxy().timeout(SETUP_TIMEOUT).build()?;
    let url =
        format!("{}/coord/v1/streams/{}", endpoints.coordinator_url(), path_segment(group.stream_prefix()));
    let request = CreateStreamRequest {
        requested_by: "rsc dev".to_owned(),
        consumer_groups: Some(vec![group.consumer_group().to_owned()]),
        ..Default::default()
    };
    let deadline = Instant::now() + SETUP_TIMEOUT;
    loop {
        let response = http.post(&url).json(&request).send().await?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }
        let error: serde_json::Value = response.json().await.context("failed to create the group")?;
        if status != StatusCode::SERVICE_UNAVAILABLE || Instant::now() > deadline {
            bail!("failed to create the group: {}", error["message"].as_str().unwrap_or(status.as_str()));
        }
        sleep(Duration::from_millis(100)).await;
    }
}
