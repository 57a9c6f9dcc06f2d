//! Delivers messages to an HTTP server, and finds out when that server is down.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use hyper::{HeaderMap, Method, Request, Uri};
use rsc_client::consumer::{BoxError, Consumer, Declined, Interrupted, Message, Permanent, Unfinished};
use rsc_process::client::counter::Counter;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use url::{Position, Url};

use super::connections::{Connections, SendError};
use super::exchange::Exchange;
use super::health::{Delivery, HealthCheck};
use super::request;
use super::response::{self, CutOff};
use super::root_cause;
use crate::secret::Secret;
use crate::trace_context;

/// The reason for which a consumer starts suspended.
pub(super) const WAITING: &str = "waiting for the application";

/// The interval at which an application without running requests is checked.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// A dying process can close a connection this much earlier than its port and its other connections.
const CRASH_CHECK_DELAY: Duration = Duration::from_millis(20);

/// The HTTP server that handles the messages of one or more streams.
pub(super) struct Application {
    connections: Arc<Connections>,
    /// The headers that every request has.
    headers: HeaderMap,
    /// The host and port. Unlike a URL, they are safe to log.
    address: String,
    secret: Option<Secret>,
    health: Option<Arc<HealthCheck>>,
    pub(super) handler_timeout: Duration,
    /// The running requests.
    running: Counter,
    /// The number of responses so far.
    responses: AtomicU64,
    /// The number of connections so far that closed without a complete response.
    breaks: AtomicU64,
    /// The running calls of [`Self::has_crashed`].
    crash_checks: Counter,
    /// The reason for which a request last failed to connect.
    connect_error: watch::Sender<String>,
    /// Why the application cannot handle messages, while that is so.
    unavailable: watch::Sender<Option<String>>,
}

impl Application {
    /// Prepares requests to the host and port of `url`, without connecting.
    pub(super) fn new(
        url: &Url,
        secret: Option<Secret>,
        health: Option<Arc<HealthCheck>>,
        handler_timeout: Duration,
    ) -> anyhow::Result<Self> {
        let mut headers = HeaderMap::new();
        headers.insert(HOST, url[Position::BeforeHost..Position::AfterPort].parse()?);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(ACCEPT, HeaderValue::from_static("*/*"));
        if let Some(secret) = &secret {
            headers.insert(AUTHORIZATION, format!("Bearer {}", secret.expose()).parse()?);
        }
        Ok(Application {
            connections: Connections::new(url.clone()),
            headers,
            address: format!("{}:{}", url.host_str().unwrap_or_default(), url.port().unwrap_or(80)),
            secret,
            health,
            handler_timeout,
            running: Counter::default(),
            responses: AtomicU64::new(0),
            breaks: AtomicU64::new(0),
            crash_checks: Counter::default(),
            connect_error: watch::Sender::default(),
            unavailable: watch::Sender::new(Some(WAITING.to_owned())),
        })
    }

    /// Posts the message to `target`, and returns the result of its handler.
    ///
    /// # Errors
    /// See [`response::interpret`]. A message that could not be sent, or that failed while the health
    /// check did, is [`struct@Declined`]. If its work may go on, it stays [`Unfinished`], but is no failure.
    pub(super) async fn deliver(&self, target: &Uri, exchange: &mut Exchange<'_>) -> Result<(), BoxError> {
        let Some(health) = &self.health else { return self.post(target, exchange, None).await };
        if health.has_hung().await {
            return Err(Declined.into());
        }
        let started_at = Instant::now();
        match self.post(target, exchange, Some(health.start_delivery())).await {
            Ok(()) => Ok(()),
            Err(error) if error.is::<Declined>() || error.is::<Permanent>() || error.is::<Interrupted>() => {
                Err(error)
            }
            Err(error) if !health.was_down_since(started_at).await => Err(error),
            Err(error) => match error.downcast::<Unfinished>() {
                Ok(unfinished) => Err(Unfinished { is_failure: false, ..*unfinished }.into()),
                Err(_) => Err(Declined.into()),
            },
        }
    }

    fn request(&self, target: &Uri, message: &Message) -> Result<Request<Vec<u8>>, BoxError> {
        let mut request = Request::new(request::to_json(message)?);
        *request.method_mut() = Method::POST;
        *request.uri_mut() = target.clone();
        let headers = request.headers_mut();
        headers.clone_from(&self.headers);
        if let Some(context) = trace_context::validate(message.traceparent(), message.tracestate()) {
            headers.insert("traceparent", context.parent.parse()?);
            if let Some(state) = context.state {
                headers.insert("tracestate", state.parse()?);
            }
        }
        Ok(request)
    }

    async fn post(
        &self,
        target: &Uri,
        exchange: &mut Exchange<'_>,
        mut delivery: Option<Delivery<'_>>,
    ) -> Result<(), BoxError> {
        let _running = self.running.increment();
        let request = self.request(target, exchange.message)?;
        let secret = self.secret.as_ref().map(Secret::expose);
        let responses_before = self.responses.load(Ordering::Relaxed);
        let deadline = exchange.deadline;
        match exchange.send(&self.connections, request).await {
            Ok(response) => {
                self.responses.fetch_add(1, Ordering::Relaxed);
                if let Some(delivery) = &mut delivery {
                    delivery.record_status(response.status());
                }
                let result = response::interpret(response, secret, deadline.remaining_work()).await;
                exchange.finish();
                match result {
                    Err(error) if error.is::<CutOff>() => Err(self.explain_break(error.to_string()).await),
                    result => result,
                }
            }
            Err(SendError::Connect(error)) => {
                // A full backlog also causes a timeout, but such an application answers other requests.
                let is_busy = error.kind() == io::ErrorKind::TimedOut
                    && self.responses.load(Ordering::Relaxed) > responses_before;
                if !is_busy {
                    self.connect_error.send_replace(error.to_string());
                }
                Err(Declined.into())
            }
            Err(SendError::NoResponse(error)) => {
                let error = format!("no response from the application: {}", root_cause(error));
                Err(self.explain_break(error).await)
            }
        }
    }

    /// Returns the result for a connection that closed without a complete response.
    async fn explain_break(&self, error: String) -> BoxError {
        if self.has_crashed().await { Interrupted::Crashed(error).into() } else { error.into() }
    }

    /// Returns whether a connection that closed early is part of a crash: the port has
    /// closed too, or other connections closed with it, as when a worker process dies.
    ///
    /// A crash ends every running request, so it says little about the message of any one of them.
    async fn has_crashed(&self) -> bool {
        let earlier_breaks = self.breaks.fetch_add(1, Ordering::Relaxed);
        let _checking = self.crash_checks.increment();
        let is_refused =
            async || self.probe().await.is_err_and(|error| error.kind() != io::ErrorKind::TimedOut);
        let is_evident = self.crash_checks.get() > 1 || is_refused().await;
        sleep(CRASH_CHECK_DELAY).await;
        is_evident || self.breaks.load(Ordering::Relaxed) > earlier_breaks + 1 || is_refused().await
    }

    /// Returns why the application cannot handle messages, unless it is only slow.
    ///
    /// An unready pod gets no web traffic, which at peak load would overload the other replicas too.
    pub(super) fn not_ready_reason(&self) -> Option<String> {
        let is_slow = self.health.as_ref().is_some_and(|health| health.is_slow());
        self.unavailable.borrow().clone().filter(|_| !is_slow)
    }

    /// Keeps `consumer`, which must start suspended, in its group only while the application is available.
    pub(super) async fn suspend_while_unavailable(&self, consumer: &Consumer) -> Infallible {
        let mut unavailable = self.unavailable.subscribe();
        loop {
            let reason = unavailable.borrow_and_update().clone();
            match reason {
                // The application may be busy, or finishing its requests, so the open ones retain their keys.
                Some(reason) => consumer.suspend(reason),
                None => consumer.resume(),
            }
            let _ = unavailable.changed().await;
        }
    }

    /// Keeps track of whether the application accepts connections and passes its health check.
    pub(super) async fn monitor(&self) -> Infallible {
        tracing::info!(address = self.address, "{WAITING}");
        loop {
            let reason = match self.check().await {
                Some(reason) => reason,
                None => self.run_until_unavailable().await,
            };
            self.unavailable.send_replace(Some(reason));
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Returns why the application is unavailable, if it is.
    async fn check(&self) -> Option<String> {
        match self.probe().await {
            Ok(()) => self.health.as_ref()?.error(),
            Err(error) => Some(self.describe_connect_error(&error.to_string())),
        }
    }

    async fn run_until_unavailable(&self) -> String {
        let mut connect_error = self.connect_error.subscribe();
        self.unavailable.send_replace(None);
        tokio::select! {
            error = self.probe_until_failure() => self.describe_connect_error(&error.to_string()),
            Ok(()) = connect_error.changed() => self.describe_connect_error(&connect_error.borrow()),
            Some(error) = async { Some(self.health.as_ref()?.failure().await) } => error,
        }
    }

    fn describe_connect_error(&self, error: &str) -> String {
        format!("cannot connect to the application at {}: {error}", self.address)
    }

    async fn probe_until_failure(&self) -> io::Error {
        loop {
            sleep(PROBE_INTERVAL).await;
            // A running request would notice a crash, and probes would fill a busy server's backlog.
            if self.running.get() == 0
                && let Err(error) = self.probe().await
            {
                return error;
            }
        }
    }

    /// Opens a connection and closes it. Keeping it open would block a single-threaded server.
    async fn probe(&self) -> io::Result<()> {
        self.connections.connect().await.map(drop)
    }
}
