//! `rsc sidecar`: the client library behind HTTP, for applications in any language.
//!
//! `docs/reference/sidecar.openapi.json` describes the requests and responses.
//!
//! The sidecar shares its flags, logs and status server with `rsc consume` and `rsc produce`, through
//! [`rsc_process::client`]. It depends neither on those commands nor on the coordinator's code.
//!
//! Each module imports only from those before it: `secret`, `trace_context`, `forward`, `publish`,
//! `child`.

pub mod child;
mod forward;
mod publish;
mod secret;
mod trace_context;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context;
use clap::{ArgGroup, Args};
use rsc_client::consumer::DEFAULT_CONCURRENCY;
use rsc_process::args::UsageError;
use rsc_process::client::consumer_arguments::{CONSUMING, ConsumerArguments};
use rsc_process::client::consumer_log::{ConsumerLog, LogArguments};
use rsc_process::client::producer_arguments::ProducerArguments;
use rsc_process::client::start_error;
use rsc_process::client::status::{MONITORING, StatusArguments};
use rsc_process::connection::{CONNECTION, ConnectionArguments};
use rsc_process::signals::Signals;

use self::forward::Forwarder;
use self::publish::Publisher;
use self::secret::{SECRET_ENV, Secret};

const APPLICATION: &str = "Application";
/// The name of the sidecar's connections in `CLIENT LIST`.
const CLIENT_NAME: &str = "rsc-sidecar";

/// Consume and publish over HTTP, for applications in any language.
///
/// Each message of a --forward stream is posted to your application as JSON. A complete 2xx response
/// acknowledges it, 422 with the header Rsc-Dead-Letter: true makes it a dead letter, and 429 or 503
/// with Retry-After delays its key. Anything else is a failure, and is retried. After a 504, the retry
/// waits for --handler-timeout. While the application refuses connections or fails --health-url, other
/// consumers get the shards. The options for consuming and failures apply to each stream separately.
///
/// With --listen, your application publishes to any stream by posting to /publish/STREAM. If
/// RSC_SIDECAR_SECRET is set, requests in both directions carry it as a bearer token. A sidecar that
/// has credentials does not listen without it.
///
/// SIGTERM or SIGINT finishes the running deliveries, releases all shards, and only then stops
/// publishing; a second signal exits immediately. SIGHUP is ignored unless it runs on a terminal.
///
/// Exit codes: 0 clean shutdown; 1 error; 2 invalid arguments; 3 unclean shutdown, as for rsc consume.
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("work").args(["forward", "listen"]).multiple(true).required(true))]
#[command(override_usage = "rsc sidecar [OPTIONS] <--forward <STREAM=URL>...|--listen <ADDRESS>>")]
#[command(after_help = "Example:\n  rsc sidecar --group billing --listen 127.0.0.1:9000 \\\n    \
    --forward order-events=http://127.0.0.1:3000/orders")]
#[command(mut_arg("log", |option| option.hide_short_help(true)))]
pub struct SidecarArguments {
    /// Consumer group of the forwarded streams
    #[arg(long, help_heading = APPLICATION)]
    group: Option<String>,
    /// Post each message of STREAM to this http:// URL; repeat for several streams. Without
    /// --group, write STREAM/GROUP=URL
    #[arg(long, value_name = "STREAM=URL", help_heading = APPLICATION)]
    forward: Vec<String>,
    /// Accept POST /publish/STREAM at this address, such as 127.0.0.1:9000; it needs a secret in
    /// RSC_SIDECAR_SECRET, unless the address is a loopback address and the sidecar has no credentials
    #[arg(long, value_name = "ADDRESS", help_heading = APPLICATION)]
    listen: Option<SocketAddr>,
    /// Release the shards while this http:// URL is unhealthy; it is if a GET gives no 2xx within 5 s,
    /// and no failure is counted then. Set it if a proxy such as nginx is in front of the application
    #[arg(long, value_name = "URL", requires = "forward", help_heading = APPLICATION)]
    health_url: Option<String>,
    /// Number of requests at the same time, per stream
    #[arg(long, value_name = "N", default_value_t = DEFAULT_CONCURRENCY, help_heading = CONSUMING)]
    concurrency: u32,
    #[command(flatten)]
    consumer: ConsumerArguments,
    #[command(flatten, next_help_heading = "Publishing")]
    producer: ProducerArguments,
    #[command(flatten, next_help_heading = MONITORING)]
    status: StatusArguments,
    #[command(flatten)]
    log: LogArguments,
    /// Where the coordinators and Redis are.
    #[command(flatten, next_help_heading = CONNECTION)]
    connection: ConnectionArguments,
}

impl SidecarArguments {
    /// Returns the group, and the values of `--forward` as `STREAM=URL`.
    fn group_and_forwards(&self) -> Result<(&str, Vec<String>), UsageError> {
        if let Some(group) = &self.group {
            return Ok((group, self.forward.clone()));
        }
        let mut common_group = None;
        let mut forwards = Vec::new();
        for forward in &self.forward {
            let (name, url) = forward::parse_forward(forward)?;
            let Some((stream, group)) = name.rsplit_once('/') else {
                let message =
                    format!("--forward: {name} has no group; add --group, or write {name}/GROUP=URL");
                return Err(UsageError::new(message));
            };
            if *common_group.get_or_insert(group) != group {
                return Err(UsageError::new("--forward: all streams must have the same group".to_owned()));
            }
            forwards.push(format!("{stream}={url}"));
        }
        Ok((common_group.unwrap_or_default(), forwards))
    }
}

/// Runs `rsc sidecar` and returns its exit code.
///
/// # Errors
/// Fails if the arguments are invalid or the command cannot continue.
pub fn run(arguments: &SidecarArguments) -> anyhow::Result<ExitCode> {
    // A delivery and its connection then share a thread. Redis and `--listen` have threads of their own.
    let runtime = tokio::runtime::Builder::new_current_thread();
    rsc_process::client::block_on_runtime(
        runtime,
        arguments.log.log_format,
        &arguments.log.log_filter,
        serve(arguments),
    )
}

async fn serve(arguments: &SidecarArguments) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::listen_as_service().context("failed to install signal handlers")?;
    let secret = Secret::from_env()?;
    let health_url = arguments.health_url.as_deref();
    let (group, forwards) = arguments.group_and_forwards()?;
    let forwarder = Forwarder::new(&forwards, health_url, secret.as_ref(), &arguments.consumer)?;
    let forwarder = Arc::new(forwarder);
    let readiness = arguments.status.serve()?;
    let log = tokio::select! {
        log = ConsumerLog::open(&arguments.log) => Arc::new(log?),
        () = signals.next() => return Ok(ExitCode::SUCCESS),
    };
    let publisher = start_publisher(arguments, secret)?;

    let consumers = async {
        let builder = || {
            let builder = arguments.consumer.builder(&arguments.connection, CLIENT_NAME)?;
            Ok(builder.group(group).concurrency(arguments.concurrency))
        };
        let checked = Arc::clone(&forwarder);
        readiness.set_check(move || checked.not_ready_reason());
        forwarder.run(builder, &log).await
    };
    let ended = tokio::select! {
        () = signals.next() => Ok(()),
        // The error is reported after the summary.
        () = log.failed() => Ok(()),
        error = consumers, if !arguments.forward.is_empty() => Err(error),
        // The consumers use the same servers, so their readiness covers the publisher.
        Some(error) = async {
            let publisher = publisher.as_ref()?;
            Some(publisher.run(arguments.forward.is_empty().then_some(&readiness)).await)
        } => Err(error),
    };

    readiness.set_check(|| Some("shutting down".to_owned()));
    log.begin_shutdown();
    let stopping = async {
        // A running delivery may still publish.
        let reports = forwarder.stop().await;
        if let Some(publisher) = &publisher {
            publisher.stop().await;
        }
        reports
    };
    let reports = tokio::select! {
        reports = stopping => reports,
        () = signals.next() => anyhow::bail!(
            "aborted by a second signal; shards are reassigned when this consumer times out, and \
             running requests may have been published"
        ),
    };
    if reports.is_empty() {
        return ended.map(|()| ExitCode::SUCCESS);
    }
    let exit_code = log.summarize(&reports);
    ended?;
    Ok(exit_code?)
}

/// Refuses a listener through which a caller could publish although it cannot reach or log in to the servers.
fn check_listening_without_secret(
    address: SocketAddr,
    connection: &ConnectionArguments,
) -> anyhow::Result<()> {
    let reason = if !address.ip().to_canonical().is_loopback() {
        format!("{address} is not a loopback address")
    } else if connection.has_credentials().map_err(start_error)? {
        "every local process could publish with the sidecar's credentials".to_owned()
    } else {
        return Ok(());
    };
    let message = format!(
        "--listen: {reason}, so {SECRET_ENV} must be set; generate a secret with `openssl rand -hex 32`, and \
         give it to the application too"
    );
    Err(UsageError::new(message).into())
}

fn start_publisher(
    arguments: &SidecarArguments,
    secret: Option<Secret>,
) -> anyhow::Result<Option<Publisher>> {
    let Some(address) = arguments.listen else { return Ok(None) };
    if secret.is_none() {
        check_listening_without_secret(address, &arguments.connection)?;
    }
    let command_timeout = arguments.consumer.command_timeout;
    let builder = arguments.producer.builder(&arguments.connection, CLIENT_NAME);
    // The longest call: see `ProducerBuilder::publish_timeout`.
    let publish_time = arguments.producer.publish_timeout.saturating_mul(2).saturating_add(command_timeout);
    Publisher::start(address, secret, builder.command_timeout(command_timeout), publish_time).map(Some)
}
