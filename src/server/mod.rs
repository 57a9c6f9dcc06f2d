//! Startup and graceful shutdown of `rsc serve` (protocol: "Shutdown").

pub(crate) mod bootstrap;
pub(crate) mod deployment;
mod listener;
mod metered_stream;
mod reload;
pub(crate) mod tls;
mod users;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_web::rt;
use actix_web::web::Data;
use anyhow::{Context, bail};
use metrics_exporter_prometheus::PrometheusHandle;
use rsc_coordinator::Coordinator;
use rsc_process::{log_writer, logging, open_files, panic};
use rsc_store::StoreError;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinHandle;
use tokio::time::error::Elapsed;

use self::deployment::Claim;
use self::listener::{Listener, listen};
pub(crate) use self::reload::RELOAD_TIME;
use self::users::ConfiguredUsers;
use crate::auth::{Authenticator, GeneratedCredentials};
use crate::config::{Config, ServerConfig, Sources};
use crate::http::{AppState, RequestPermits};
use crate::services::audit::AuditLog;
use crate::services::logouts::Logouts;
use crate::telemetry::group_metrics::GroupMetrics;
use crate::telemetry::metrics;

/// The part of the shutdown timeout that is reserved for stopping group actors.
const RESERVED_FOR_GROUPS: Duration = Duration::from_secs(1);

/// Runs the server until SIGTERM or SIGINT. `config` was loaded from `sources`.
///
/// The exit code is 0 after a graceful shutdown, and 1 after a timeout or a second signal.
///
/// # Errors
/// Fails if the server cannot start or stops unexpectedly.
pub(crate) fn run(config: Config, sources: &Sources) -> anyhow::Result<ExitCode> {
    panic::install_hook();
    open_files::raise_limit();
    let metrics = metrics::install()?;
    rt::System::new().block_on(serve(config, sources, metrics))
}

async fn serve(config: Config, sources: &Sources, metrics: PrometheusHandle) -> anyhow::Result<ExitCode> {
    // Install handlers first, so that a signal during startup is not lost.
    let mut stop = StopSignals::install()?;
    // SIGHUP must not end the process, even if there is nothing to reload.
    let _hangups = reload::hangups()?;
    let running = RunningServer::start(&config, sources, metrics).await?;
    let claim_lost = async {
        match &running.claim {
            Some(claim) => claim.lost().await,
            None => std::future::pending().await,
        }
    };
    let signal = tokio::select! {
        error = claim_lost => return Err(error),
        signal = stop.next() => signal,
        () = running.listener.stopped() => bail!("the HTTP server stopped unexpectedly"),
    };
    tracing::info!(signal, "received stop signal");
    rt::spawn(exit_on_second_signal(stop));
    let complete = running.stop(&config.server).await;
    Ok(if complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// A running coordinator with its HTTP server and background tasks.
pub(crate) struct RunningServer {
    pub(crate) coordinator: Coordinator,
    /// The bound address, with the actual port.
    pub(crate) address: SocketAddr,
    claim: Option<Claim>,
    listener: Listener,
    /// The tasks that are aborted once requests and group actors have finished.
    background: Vec<JoinHandle<()>>,
}

impl RunningServer {
    /// Starts the server. Must be called inside an actix system.
    ///
    /// An unreachable store is tolerated; a misconfigured one is an error.
    pub(crate) async fn start(
        config: &Config,
        sources: &Sources,
        metrics: PrometheusHandle,
    ) -> anyhow::Result<Self> {
        let instance_id = bootstrap::new_instance_id();
        let certificate = tls::Certificate::load(&config.server.tls)?;
        let (auth, generated) = Authenticator::new(&config.security, config.insecure)?;
        let stores = bootstrap::stores(config, &instance_id)?;
        let is_usable = match stores.groups.preflight().await {
            Ok(()) => true,
            Err(error @ StoreError::Misconfigured(_)) => return Err(error.into()),
            Err(error) => {
                tracing::warn!(%error, "Redis is unavailable; requests will fail until it recovers");
                false
            }
        };
        if let Some(claim) = stores.claim.as_ref().filter(|_| is_usable) {
            claim.check().await?;
        }
        let logouts = Logouts::new(Arc::clone(&auth.revocations), stores.revoked_tokens);
        if is_usable && let Err(error) = logouts.exchange().await {
            tracing::warn!(%error, "failed to read the revoked tokens; retrying");
        }
        let settings = bootstrap::coordinator_settings(config, &instance_id);
        if stores.groups.message_store().is_none() {
            tracing::warn!(
                hint = "resizes, seeks, retention and other requests that need them are rejected",
                "the memory store has no messages, and loses all groups on exit"
            );
        }
        let coordinator = Coordinator::start(settings, stores.groups);
        if is_usable {
            rt::spawn(warn_of_missing_permissions(coordinator.clone()));
        }
        let state = Data::new(AppState {
            coordinator: coordinator.clone(),
            instance_id: instance_id.clone(),
            max_body: bootstrap::max_body(config),
            started: Instant::now(),
            auth,
            logouts,
            permits: RequestPermits::default(),
            audit: AuditLog::new(stores.audit),
            is_https: certificate.is_some(),
            accepts_wills: config.server.wills,
            group_metrics: GroupMetrics::new(&config.telemetry),
            metrics: metrics.clone(),
        });
        let follower = state.clone();
        let mut background = vec![rt::spawn(async move { follower.logouts.follow().await })];
        if let Some(certificate) = &certificate {
            background.push(reload::spawn(Arc::clone(certificate), certificate.started_with.clone())?);
        }
        // A pipe can be read only once.
        if !config.insecure && sources.file.as_ref().is_some_and(|file| file.is_file()) {
            let users = ConfiguredUsers {
                sources: sources.clone(),
                started_with: config.clone(),
                state: state.clone(),
            };
            background.push(reload::spawn(Arc::new(users), config.clone())?);
        }
        let listener = listen(config, state, certificate.as_ref())?;
        let address = listener.address;
        let console = console_url(address, certificate.is_some());
        background.push(rt::spawn(run_upkeep(metrics)));
        background.push(rt::spawn(Arc::clone(&listener.connections).enforce_deadlines()));
        let running = RunningServer { coordinator, address, claim: stores.claim, listener, background };
        log_security_notices(config, generated.as_ref());
        tracing::info!(
            addr = %address,
            %console,
            store = running.coordinator.health().store_kind().as_str(),
            instance_id,
            version = env!("CARGO_PKG_VERSION"),
            "listening"
        );
        Ok(running)
    }

    /// Terminates the coordinator, and waits for requests and group actors to finish.
    ///
    /// Returns `false` if the shutdown timeout expired.
    pub(crate) async fn stop(self, config: &ServerConfig) -> bool {
        let started = Instant::now();
        let (groups, requests) =
            tokio::join!(self.coordinator.terminate(config.shutdown_timeout), self.finish_requests(config));
        if requests.is_err() {
            tracing::warn!("shutdown timeout expired; aborting requests");
        }
        if let Err(remaining) = groups {
            tracing::warn!(remaining, "shutdown timeout expired; aborting group actors");
        }
        self.background.iter().for_each(JoinHandle::abort);
        let complete = requests.is_ok() && groups.is_ok();
        let took_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(took_ms, complete, "stopped");
        complete
    }

    /// Serves reads for the drain delay, then stops the HTTP server.
    async fn finish_requests(&self, config: &ServerConfig) -> Result<(), Elapsed> {
        let reserved = RESERVED_FOR_GROUPS.min(config.shutdown_timeout / 4);
        let deadline = tokio::time::Instant::now() + (config.shutdown_timeout - reserved);
        tokio::time::sleep(config.shutdown_drain_delay).await;
        let stopped = async {
            // A connection that closes before terminating mode would execute its will.
            self.coordinator.terminating().await;
            self.listener.stop().await;
        };
        tokio::time::timeout_at(deadline, stopped).await
    }
}

/// Returns the URL at which a browser on this machine finds the console.
fn console_url(address: SocketAddr, is_https: bool) -> String {
    let scheme = if is_https { "https" } else { "http" };
    if address.ip().is_unspecified() {
        format!("{scheme}://localhost:{}/console", address.port())
    } else {
        format!("{scheme}://{address}/console")
    }
}

struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn install() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("failed to install signal handlers");
        Ok(StopSignals {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Exits without cleanup. Held mutexes expire through their TTL.
async fn exit_on_second_signal(mut stop: StopSignals) {
    let signal = stop.next().await;
    tracing::warn!(signal, "received second signal; exiting immediately");
    log_writer::flush();
    std::process::exit(1);
}

/// Warns about missing ACL permissions on the shards of existing groups.
async fn warn_of_missing_permissions(coordinator: Coordinator) {
    let Ok(groups) = coordinator.queries().health(&|_| true).await else { return };
    if let Some(missing) = coordinator.health().check_access(&groups.checked, false).await {
        tracing::warn!(problem = missing.message, "Redis rejects required commands");
    }
}

async fn run_upkeep(metrics: PrometheusHandle) {
    let mut interval = tokio::time::interval(metrics::UPKEEP_INTERVAL);
    let mut lost = 0;
    loop {
        interval.tick().await;
        lost = logging::report_lost_lines(lost);
        metrics.run_upkeep();
    }
}

fn log_security_notices(config: &Config, generated: Option<&GeneratedCredentials>) {
    if config.insecure {
        tracing::info!("authentication is disabled (--insecure); every local process has full access");
    }
    if let Some(GeneratedCredentials { user, password }) = generated {
        tracing::warn!(
            user,
            password,
            "no user is configured (security.users); generated a password that is valid until restart"
        );
    }
    let security = &config.security;
    if !config.insecure && !security.authenticate_member_api {
        tracing::warn!("security.authenticate-member-api is false; any caller can displace a consumer");
    }
    if !config.insecure && !security.metrics_require_auth {
        tracing::warn!("security.metrics-require-auth is false; any caller can read the names of streams");
    }
    let is_loopback = config.server.listen.ip().to_canonical().is_loopback();
    if !is_loopback && config.server.tls.certificate_file.is_none() {
        tracing::warn!("credentials are sent unencrypted; configure server.tls or a TLS proxy");
    }
}
