//! `rsc relay`: publishes the rows of a PostgreSQL outbox.
//!
//! `docs/internals/relay.md` describes the steps. The relay is an ordinary producer, and the coordinator
//! knows nothing of it.
//!
//! Each module imports only from those before it: `error`, `warnings`, `verifier`, `tls`, `login`, `url`,
//! `connection`, `event`, `pass`, `storage`, `check`, `stream`, `shards`, `statements`, `database`,
//! `outbox`, `age`.

mod age;
mod check;
mod connection;
mod database;
mod error;
mod event;
mod login;
mod outbox;
mod pass;
mod shards;
#[cfg(test)]
mod simulation;
mod statements;
mod storage;
mod stream;
mod tls;
mod url;
mod verifier;
mod warnings;

use std::collections::BTreeSet;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use futures_util::future::{join_all, select_all, try_join_all};
use rsc_client::producer::Producer;
use rsc_process::args::UsageError;
use rsc_process::client::producer_arguments::ProducerArguments;
use rsc_process::client::status::{MONITORING, Readiness, StatusArguments};
use rsc_process::client::{block_on_runtime, start_error};
use rsc_process::connection::{CONNECTION, ConnectionArguments};
use rsc_process::logging::{LogFormat, parse_filter};
use rsc_process::signals::Signals;
use rsc_process::stdio::print;
use tokio::runtime::Builder;
use tokio::sync::watch;

use self::database::Database;
use self::outbox::{Outbox, SharedConnections};
use self::stream::{Mode, StreamRelay};
use self::url::DatabaseUrl;

const SCHEMA: &str = include_str!("../schema.sql");
/// The name of the relay's connections in Redis's `CLIENT LIST`.
const CLIENT_NAME: &str = "rsc-relay";
/// The bytes that all streams together read at a time. Publishing holds a few copies of them.
const READ_BYTES: usize = 2 * 1024 * 1024;
const MAX_RESEND_WINDOW: Duration = Duration::from_hours(30 * 24);

type Relay = StreamRelay<Outbox, Producer>;

/// Publish the rows of a PostgreSQL outbox table.
///
/// Your application inserts each event into the table outbox, in the transaction that causes it. The
/// relay publishes each row at least once, those of a key in order. It keeps the row in outbox_sent for
/// a while, and sends it again if Redis loses it. Rows of outbox_scheduled enter the outbox when they are
/// due. Several relays may run: one at a time publishes a stream's rows. It creates and alters no table.
///
/// A wrong setup fails at the start. After that, the relay waits through outages. SIGTERM or SIGINT
/// finishes the running batch; a second signal exits immediately. SIGHUP is ignored unless it runs on a
/// terminal.
///
/// Exit codes: 0 clean shutdown; 1 error, or rows remain after --once; 2 invalid arguments or setup.
#[derive(Args, Clone, Debug)]
#[command(override_usage = "rsc relay [OPTIONS] <STREAM>...\n       rsc relay --print-schema")]
pub struct RelayArguments {
    /// Publish the rows of these streams
    #[arg(value_name = "STREAM", required_unless_present = "print_schema")]
    streams: Vec<String>,
    /// The database, such as postgresql://user:password@host/shop; DATABASE_URL is never used
    #[arg(long, value_name = "URL", env = "RSC_DATABASE_URL")]
    database_url: Option<String>,
    /// Exit as soon as the streams have no rows; for tests and scripts. Exits with 1 if a row cannot be
    /// published, or if the database fails
    #[arg(long)]
    once: bool,
    /// Keep published rows for this long, to send them again if Redis loses them; at most 30d
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_resend_window)]
    resend_window: Duration,
    /// Print the SQL that creates or upgrades the tables, and exit
    #[arg(long, conflicts_with_all = ["streams", "once"])]
    print_schema: bool,
    #[command(flatten, next_help_heading = "Publishing")]
    producer: ProducerArguments,
    #[command(flatten, next_help_heading = MONITORING)]
    status: StatusArguments,
    /// Filter for logs on standard error, such as info or rsc_client=debug
    #[arg(long, value_name = "FILTER", default_value = "info,actix_server=warn", value_parser = parse_filter, help_heading = MONITORING)]
    log_filter: String,
    /// Format of the logs on standard error
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t = LogFormat::Text, help_heading = MONITORING)]
    log_format: LogFormat,
    #[command(flatten, next_help_heading = CONNECTION)]
    connection: ConnectionArguments,
}

impl RelayArguments {
    fn database(&self) -> Result<DatabaseUrl, UsageError> {
        let Some(url) = self.database_url.as_deref().filter(|url| !url.is_empty()) else {
            let message = "no database is set; set RSC_DATABASE_URL, or pass --database-url";
            return Err(UsageError::new(message.to_owned()));
        };
        DatabaseUrl::parse(url).map_err(|error| UsageError::new(format!("invalid database URL: {error}")))
    }

    fn distinct_streams(&self) -> Result<BTreeSet<&str>, UsageError> {
        // The error for an unknown stream would print the URL's password.
        if self.streams.iter().any(|stream| stream.contains("://")) {
            let message = "a URL is not a stream; pass the database with --database-url";
            return Err(UsageError::new(message.to_owned()));
        }
        Ok(self.streams.iter().map(String::as_str).collect())
    }
}

fn parse_resend_window(text: &str) -> Result<Duration, String> {
    let window = rsc_protocol::duration::parse(text).map_err(|error| error.to_string())?;
    if window > MAX_RESEND_WINDOW { Err("must be at most 30d".to_owned()) } else { Ok(window) }
}

/// Runs `rsc relay` and returns its exit code.
///
/// # Errors
/// Fails if the arguments or the setup are wrong, or if the command cannot continue.
pub fn run(arguments: &RelayArguments) -> anyhow::Result<ExitCode> {
    if arguments.print_schema {
        print(SCHEMA)?;
        return Ok(ExitCode::SUCCESS);
    }
    // The allocator keeps freed batches for each thread, so more threads would multiply the memory.
    block_on_runtime(
        Builder::new_current_thread(),
        arguments.log_format,
        &arguments.log_filter,
        serve(arguments),
    )
}

async fn serve(arguments: &RelayArguments) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::listen_as_service().context("failed to install signal handlers")?;
    let streams = arguments.distinct_streams()?;
    let database = arguments.database()?;
    let readiness = arguments.status.serve()?;
    let mode = if arguments.once { Mode::Once } else { Mode::Service };

    let (relays, age_connection) = tokio::select! {
        started = start(arguments, &database, &streams) => started?,
        () = signals.next() => return mode.after_signal().map(|()| ExitCode::SUCCESS),
    };
    if mode == Mode::Service {
        tokio::spawn(age::watch(age_connection));
    }
    let logins = database.logins.clone();
    readiness.set_check(move || logins.lasting_refusal());
    tracing::info!(?streams, %database, "relay started");
    run_relays(relays, mode, &mut signals, &readiness).await.map(|()| ExitCode::SUCCESS)
}

/// Checks that the tables and the streams can be used. Also returns a connection for the age metric.
async fn start(
    arguments: &RelayArguments,
    url: &DatabaseUrl,
    streams: &BTreeSet<&str>,
) -> anyhow::Result<(Vec<Relay>, Database)> {
    let connected = Database::connect(url).await;
    let database =
        connected.map_err(|error| UsageError::new(format!("cannot use the database {url}: {error}")))?;
    let age_connection = database.another();
    let shared = SharedConnections::new(database);

    let start_stream = async |stream: &str| {
        let builder = arguments.producer.builder(&arguments.connection, CLIENT_NAME).stream(stream);
        let producer = builder.start().await.map_err(start_error)?;
        producer.wait_until_ready().await.map_err(start_error)?;
        let outbox = Outbox::new(stream, &shared, READ_BYTES / streams.len());
        anyhow::Ok(StreamRelay::new(stream, outbox, producer, arguments.resend_window))
    };
    let relays = try_join_all(streams.iter().copied().map(start_stream)).await?;
    Ok((relays, age_connection))
}

/// Runs the relays until all have ended, which a signal or a producer's fatal error asks them to do.
async fn run_relays(
    relays: Vec<Relay>,
    mode: Mode,
    signals: &mut Signals,
    readiness: &Readiness,
) -> anyhow::Result<()> {
    let producers: Vec<Producer> = relays.iter().map(|relay| relay.shards().clone()).collect();
    let fatal_errors = select_all(producers.iter().map(|producer| Box::pin(producer.fatal_error())));
    let (stop, is_stopping) = watch::channel(false);
    let runs = join_all(relays.into_iter().map(|relay| relay.run(mode, is_stopping.clone())));
    let mut runs = pin!(runs);

    let ended = tokio::select! {
        results = &mut runs => return results.into_iter().collect(),
        () = signals.next() => mode.after_signal(),
        (error, _, _) = fatal_errors => Err(error.into()),
    };
    readiness.set_check(|| Some("shutting down".to_owned()));
    tracing::info!("relay is stopping");
    stop.send_replace(true);
    tokio::select! {
        _ = runs => ended,
        () = signals.next() => bail!("aborted by a second signal; the running batch may be published again"),
    }
}
