//! `--forward`: one consumer per stream, whose handler posts each message to the application.

mod application;
mod connections;
mod exchange;
mod health;
mod request;
mod response;

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use hyper::Uri;
use parking_lot::Mutex;
use rsc_client::consumer::{
    BoxError, CallControl, Consumer, ConsumerBuilder, MemberRejected, Message, StopReport, Unfinished,
};
use rsc_process::args::UsageError;
use rsc_process::client::consumer_arguments::ConsumerArguments;
use rsc_process::client::consumer_log::ConsumerLog;
use rsc_process::client::start_error;
use rsc_protocol::Status;
use rsc_protocol::names::check_stream_prefix;
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use url::{Position, Url};

use self::application::{Application, WAITING};
use self::exchange::{Exchange, run_until_cancelled};
use self::health::HealthCheck;
use super::secret::{SECRET_ENV, Secret};

/// The delay before a stream whose member was rejected gets a new consumer.
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// How long the exit waits for a member to leave, after its overdue requests have been closed.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The forwarded streams.
pub(super) struct Forwarder {
    routes: Vec<Arc<Route>>,
    /// One for each host and port, because a crash affects all of its streams.
    applications: Vec<Arc<Application>>,
    health: Option<Arc<HealthCheck>>,
}

/// One `--forward`.
struct Route {
    stream: String,
    url: Url,
    /// The path and the query of `url`.
    target: Uri,
    application: Arc<Application>,
    consumer: Mutex<Option<Consumer>>,
    /// Whether `--handoff-wait` is set, with which the sidecar stays while a request retains its key.
    stays_for_retained_keys: bool,
    /// Set when the process is about to exit, which closes the open requests.
    exiting: SetOnce<()>,
}

impl Forwarder {
    /// Parses the values of `--forward` and `--health-url`, without connecting.
    pub(super) fn new(
        forwards: &[String],
        health_url: Option<&str>,
        secret: Option<&Secret>,
        options: &ConsumerArguments,
    ) -> anyhow::Result<Self> {
        let health_url = health_url.map(|url| parse_url("--health-url", url)).transpose()?;
        let forwards =
            forwards.iter().map(|forward| parse_forward(forward)).collect::<Result<Vec<_>, _>>()?;
        // A check on the host and port of one application says nothing about another.
        let health_origin = health_url.as_ref().map(Url::origin);
        let checked_origin =
            health_origin.filter(|origin| forwards.iter().any(|(_, url)| url.origin() == *origin));
        let health = health_url.map(|url| HealthCheck::new(url, secret.cloned())).transpose()?.map(Arc::new);
        let mut routes: Vec<Arc<Route>> = Vec::new();
        let mut applications = Vec::new();
        for (stream, url) in forwards {
            if routes.iter().any(|route| route.stream == stream) {
                return Err(UsageError::new(format!("--forward: the stream {stream} appears twice")).into());
            }
            let application = match routes.iter().find(|route| route.url.origin() == url.origin()) {
                Some(route) => Arc::clone(&route.application),
                None => {
                    let is_checked = checked_origin.as_ref().is_none_or(|origin| *origin == url.origin());
                    let health = health.clone().filter(|_| is_checked);
                    let application =
                        Application::new(&url, secret.cloned(), health, options.handler_timeout)?;
                    let application = Arc::new(application);
                    applications.push(Arc::clone(&application));
                    application
                }
            };
            routes.push(Arc::new(Route {
                stream: stream.to_owned(),
                target: request_target(&url)?,
                url,
                application,
                consumer: Mutex::default(),
                stays_for_retained_keys: options.handoff_wait.is_some(),
                exiting: SetOnce::new(),
            }));
        }
        Ok(Forwarder { routes, applications, health })
    }

    /// Starts the consumers, and keeps each in its group while its application is available.
    ///
    /// Returns only after an error that affects all streams, such as wrong credentials. The consumers
    /// go on when the future is dropped.
    pub(super) async fn run(
        &self,
        builder: impl Fn() -> anyhow::Result<ConsumerBuilder>,
        log: &Arc<ConsumerLog>,
    ) -> anyhow::Error {
        let mut monitors = JoinSet::new();
        for application in &self.applications {
            let application = Arc::clone(application);
            monitors.spawn(async move { application.monitor().await });
        }
        if let Some(health) = self.health.clone() {
            monitors.spawn(async move { health.poll().await });
        }
        let run_route = async |route: &Arc<Route>| -> anyhow::Result<Infallible> {
            loop {
                let Err(error) = route.run(builder()?, log).await;
                // The consumer has logged the rejection, which concerns only its own group.
                if self.routes.len() == 1 || !is_rejected_by_group(&error) {
                    return Err(error);
                }
                sleep(RESTART_DELAY).await;
            }
        };
        let mut running: FuturesUnordered<_> = self.routes.iter().map(run_route).collect();
        match running.next().await {
            Some(Err(error)) => error,
            None => anyhow::anyhow!("no stream is forwarded"),
        }
    }

    /// Lists the streams that have never been usable, or whose application is unavailable now.
    pub(super) fn not_ready_reason(&self) -> Option<String> {
        let describe = |route: &Arc<Route>| Some(format!("{}: {}", route.stream, route.not_ready_reason()?));
        let reasons: Vec<String> = self.routes.iter().filter_map(describe).collect();
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    /// Finishes the running deliveries and releases all shards.
    pub(super) async fn stop(&self) -> Vec<StopReport> {
        let reports = join_all(self.routes.iter().map(|route| route.stop())).await;
        reports.into_iter().flatten().collect()
    }
}

fn is_rejected_by_group(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(MemberRejected::Protocol { status: Status::InvalidRequest, .. }))
}

impl Route {
    async fn run(
        self: &Arc<Self>,
        builder: ConsumerBuilder,
        log: &Arc<ConsumerLog>,
    ) -> anyhow::Result<Infallible> {
        let builder =
            log.add_callbacks(builder).stream(&self.stream).suspended(WAITING).with_remote_handlers();
        let builder = builder.logged_error(response::without_body);
        let shared = Arc::new((Arc::clone(self), Arc::clone(log)));
        let handler = move |message: Message, control: CallControl| {
            let shared = Arc::clone(&shared);
            async move {
                let (route, log) = &*shared;
                route.handle(&message, &control, log).await
            }
        };
        let consumer = builder.start_unstoppable(handler).await.map_err(start_error)?;
        *self.consumer.lock() = Some(consumer.clone());
        tokio::select! {
            never = self.application.suspend_while_unavailable(&consumer) => Ok(never),
            ended = consumer.terminated() => {
                ended?;
                anyhow::bail!("the consumer of {} has stopped", self.stream)
            }
        }
    }

    /// Returns when the application has finished with the message, even if the call is cancelled before that.
    /// If the sidecar exits first, the result is [`Unfinished`].
    async fn handle(
        &self,
        message: &Message,
        control: &CallControl,
        log: &ConsumerLog,
    ) -> Result<(), BoxError> {
        let mut exchange = Exchange::new(message, self.application.handler_timeout);
        let deadline = exchange.deadline;
        let delivery = log.handle(message, self.application.deliver(&self.target, &mut exchange));
        let interruption = match run_until_cancelled(message, control, delivery).await {
            Ok(result) => return result,
            Err(interruption) => interruption,
        };
        // The application cannot be asked to stop. An expired lease shows before its cancellation arrives.
        let confirming = async {
            control.cancelled().await;
            control.confirm_cancellation();
            pending().await
        };
        let remaining_work = tokio::select! {
            biased;
            remaining = exchange.abandon() => remaining,
            () = confirming => Duration::ZERO,
            // As after a 504, nothing will show when the work ends.
            _ = self.exiting.wait() => deadline.remaining_work(),
        };
        if remaining_work.is_zero() {
            return Err(interruption.into());
        }
        Err(Unfinished { error: interruption.to_string(), remaining: remaining_work, is_failure: false }
            .into())
    }

    /// Stops the consumer, if there is one.
    async fn stop(&self) -> Option<StopReport> {
        let consumer = self.consumer()?;
        consumer.stop().await;
        // The application outlives this process, so an exit would free a retained key beside its handler.
        if self.stays_for_retained_keys {
            consumer.retained_keys_ended().await;
        }
        // An overdue request keeps its shard until the process exits. The sidecar has no will, so the
        // shard would then stay unread for a lease, unless the member leaves first.
        let _ = self.exiting.set(());
        let _ = timeout(LEAVE_TIMEOUT, join(consumer.terminated(), consumer.retained_keys_ended())).await;
        Some(consumer.stop().await)
    }

    fn consumer(&self) -> Option<Consumer> {
        self.consumer.lock().clone()
    }

    fn not_ready_reason(&self) -> Option<String> {
        let Some(consumer) = self.consumer() else { return Some("starting".to_owned()) };
        consumer.member_health().not_ready_reason().or_else(|| self.application.not_ready_reason())
    }
}

/// Splits `STREAM=URL`. Both parts may contain `=`.
pub(super) fn parse_forward(text: &str) -> Result<(&str, Url), UsageError> {
    let before_scheme = text.split_once("://").map_or(text, |(start, _)| start);
    let Some((stream, _)) = before_scheme.rsplit_once('=') else {
        let message = "--forward: expected STREAM=URL, such as orders=http://127.0.0.1:3000/orders";
        return Err(UsageError::new(message.to_owned()));
    };
    check_stream_prefix(stream).map_err(|error| UsageError::new(format!("--forward: {error}")))?;
    Ok((stream, parse_url("--forward", &text[stream.len() + 1..])?))
}

/// Parses the URL of `flag`. The error omits it, because it may contain a secret.
fn parse_url(flag: &str, text: &str) -> Result<Url, UsageError> {
    let invalid = |reason: &str| UsageError::new(format!("{flag}: {reason}"));
    let url = Url::parse(text).ok().filter(|url| url.scheme() == "http" && url.port() != Some(0));
    let url = url.ok_or_else(|| invalid("expected an http:// URL, such as http://127.0.0.1:3000/path"))?;
    if !url.username().is_empty() || url.password().is_some() {
        return Err(invalid(&format!("the URL must not contain credentials; set {SECRET_ENV} instead")));
    }
    Ok(url)
}

/// Returns the path and the query of `url`.
fn request_target(url: &Url) -> Result<Uri, UsageError> {
    let target = url[Position::BeforePath..Position::AfterQuery].parse();
    target.map_err(|error| UsageError::new(format!("--forward: invalid path or query: {error}")))
}

/// Describes a failed request.
fn root_cause(error: impl Into<anyhow::Error>) -> String {
    error.into().root_cause().to_string()
}
