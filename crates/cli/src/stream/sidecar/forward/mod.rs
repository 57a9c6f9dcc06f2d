//! `rsc consume --forward`: delivers messages to an application over HTTP (ADR 0049).

mod request;
mod response;

use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use reqwest::header::CONTENT_TYPE;
use rsc_client::consumer::{BoxError, Consumer, Declined, Interrupted, Message};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use url::Url;

use self::request::Body;
use super::counter::Counter;
use super::secret::Secret;
use super::trace_context;
use crate::args::UsageError;

/// The reason for which the consumer starts suspended.
pub(crate) const WAITING: &str = "waiting for the application";

/// The interval at which an application without running requests is checked.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// A dying process can close a connection this much earlier than its port and its other connections.
const CRASH_CHECK_DELAY: Duration = Duration::from_millis(20);
/// Allows two SYN retransmissions, which occur when the application's accept queue is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Far below any server's keep-alive timeout. A request that crosses the server's closing of an idle
/// connection could not be told from one that crashed its handler.
const IDLE_TIMEOUT: Duration = Duration::from_millis(250);

/// The HTTP server that handles the messages.
pub(crate) struct Application {
    client: reqwest::Client,
    url: Url,
    /// The host and port. Unlike the URL, they are safe to log.
    address: String,
    secret: Option<Secret>,
    /// The running requests.
    running: Counter,
    /// The number of responses so far.
    responses: AtomicU64,
    /// The number of connections so far that closed without a response.
    breaks: AtomicU64,
    /// The running calls of [`Self::has_crashed`].
    crash_checks: Counter,
    /// The reason for which a request last failed to connect.
    connect_error: watch::Sender<String>,
}

impl Application {
    /// Prepares requests to `url`, without connecting.
    ///
    /// # Errors
    /// Fails with a [`UsageError`] if the URL or the secret is invalid.
    pub(crate) fn new(url: &str) -> anyhow::Result<Self> {
        let url = parse_url(url)?;
        // This client uses no proxy and follows no redirect.
        let client = rsc_client::http::client_builder(std::slice::from_ref(&url), None)?
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build()
            .context("failed to create the HTTP client")?;
        Ok(Application {
            client,
            address: format!("{}:{}", url.host_str().unwrap_or_default(), url.port().unwrap_or(80)),
            url,
            secret: Secret::from_env()?,
            running: Counter::default(),
            responses: AtomicU64::new(0),
            breaks: AtomicU64::new(0),
            crash_checks: Counter::default(),
            connect_error: watch::Sender::default(),
        })
    }

    /// Posts `message`, and returns the result of its handler.
    ///
    /// # Errors
    /// See [`response::interpret`]. A message that could not be sent is [`struct@Declined`].
    pub(crate) async fn deliver(&self, message: &Message) -> Result<(), BoxError> {
        let _running = self.running.increment();
        let secret = self.secret.as_ref().map(Secret::expose);
        let mut request = self.client.post(self.url.clone()).header(CONTENT_TYPE, "application/json");
        if let Some(context) = trace_context::validate(message.traceparent(), message.tracestate()) {
            request = request.header("traceparent", context.parent);
            if let Some(state) = context.state {
                request = request.header("tracestate", state);
            }
        }
        if let Some(secret) = secret {
            request = request.bearer_auth(secret);
        }
        let responses_before = self.responses.load(Ordering::Relaxed);
        match request.body(serde_json::to_vec(&Body::new(message))?).send().await {
            Ok(response) => {
                self.responses.fetch_add(1, Ordering::Relaxed);
                response::interpret(response, secret).await
            }
            Err(error) if error.is_connect() => {
                // A full backlog also causes a timeout, but such an application answers other requests.
                let is_busy = error.is_timeout() && self.responses.load(Ordering::Relaxed) > responses_before;
                if !is_busy {
                    self.connect_error.send_replace(root_cause(error));
                }
                Err(Declined.into())
            }
            Err(error) => {
                let error = format!("no response from the application: {}", root_cause(error));
                Err(if self.has_crashed().await { Interrupted::Crashed(error).into() } else { error.into() })
            }
        }
    }

    /// Returns whether a connection that closed without a response is part of a crash: the port has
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

    /// Keeps `consumer` in its group only while the application accepts connections.
    ///
    /// The consumer must start suspended.
    pub(crate) async fn suspend_while_unreachable(&self, consumer: &Consumer) -> Infallible {
        let address = &self.address;
        tracing::info!(address, "{WAITING}");
        loop {
            while let Err(error) = self.probe().await {
                self.suspend(consumer, &error.to_string());
                sleep(PROBE_INTERVAL).await;
            }
            let mut connect_error = self.connect_error.subscribe();
            consumer.resume();
            let error = tokio::select! {
                error = self.probe_until_failure() => error.to_string(),
                Ok(()) = connect_error.changed() => connect_error.borrow().clone(),
            };
            self.suspend(consumer, &error);
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Releases the shards, or updates the reason if that has already happened.
    ///
    /// An application that shuts down closes its port but finishes its requests, and the next owner
    /// must not run beside them. The requests to one that crashed have already ended.
    fn suspend(&self, consumer: &Consumer, error: &str) {
        consumer.drain_and_suspend(format!("cannot connect to the application at {}: {error}", self.address));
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
        timeout(CONNECT_TIMEOUT, TcpStream::connect(&self.address)).await??;
        Ok(())
    }
}

/// Parses the value of `--forward`. The error omits it, because it may contain a secret.
fn parse_url(text: &str) -> Result<Url, UsageError> {
    let invalid = |reason: &str| UsageError::new(format!("--forward: {reason}"));
    let url = Url::parse(text).ok().filter(|url| url.scheme() == "http" && url.port() != Some(0));
    let url = url.ok_or_else(|| invalid("expected an http:// URL, such as http://127.0.0.1:3000/orders"))?;
    if !url.username().is_empty() || url.password().is_some() {
        return Err(invalid("the URL must not contain credentials; set RSC_SIDECAR_SECRET instead"));
    }
    Ok(url)
}

/// Describes a failed request without its URL.
fn root_cause(error: reqwest::Error) -> String {
    if error.is_timeout() {
        return io::ErrorKind::TimedOut.to_string();
    }
    anyhow::Error::new(error.without_url()).root_cause().to_string()
}
