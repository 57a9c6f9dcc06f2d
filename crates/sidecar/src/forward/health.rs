//! `--health-url`: finds out whether the application is down behind a port that is open.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use reqwest::StatusCode;
use rsc_process::client::counter::{Counter, Guard};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};
use url::Url;

use super::application::WAITING;
use super::root_cause;
use crate::secret::Secret;

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(5);
/// An application that answers neither a check nor a delivery for this long is frozen, not busy.
const MAX_SILENCE: Duration = Duration::from_secs(20);

pub(super) struct HealthCheck {
    client: reqwest::Client,
    url: Url,
    secret: Option<Secret>,
    /// How long a check may take.
    timeout: Duration,
    /// The start of the last completed check. The lock allows one check at a time.
    checked_at: Mutex<Option<Instant>>,
    /// The running deliveries, behind which a check can wait.
    deliveries: Counter,
    /// Whether a delivery has timed out since the application last answered anything.
    is_stalled: AtomicBool,
    /// When the application last answered a check or a delivery.
    answered_at: parking_lot::Mutex<Instant>,
    state: watch::Sender<State>,
}

struct State {
    /// Why the last check failed, if it did.
    error: Option<String>,
    /// The end of the last check that failed.
    failed_at: Option<Instant>,
    /// Whether every check since one that passed has only timed out.
    is_slow: bool,
}

impl State {
    fn record_failure(&mut self, error: &str) {
        self.failed_at = Some(Instant::now());
        self.error = Some(format!("the health check failed: {error}"));
    }
}

enum Outcome {
    Up,
    Down(String),
    TimedOut,
    /// The check may have waited behind deliveries, so it says nothing.
    Busy,
}

/// A running delivery. It counts as unanswered unless [`Self::record_status`] says otherwise.
pub(super) struct Delivery<'a> {
    health: &'a HealthCheck,
    started_at: Instant,
    is_answered: bool,
    _running: Guard,
}

impl Delivery<'_> {
    pub(super) fn record_status(&mut self, status: StatusCode) {
        // These come from the proxy, whereas any other status shows that the application works.
        self.is_answered = !matches!(status, StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT);
    }
}

/// Also runs if the handler timeout cancels the delivery.
impl Drop for Delivery<'_> {
    fn drop(&mut self) {
        if self.is_answered {
            *self.health.answered_at.lock() = Instant::now();
            self.health.is_stalled.store(false, Ordering::Relaxed);
        } else if self.started_at.elapsed() >= self.health.timeout {
            self.health.is_stalled.store(true, Ordering::Relaxed);
        }
    }
}

impl HealthCheck {
    pub(super) fn new(url: Url, secret: Option<Secret>) -> anyhow::Result<Self> {
        Self::with_timeout(url, secret, TIMEOUT)
    }

    fn with_timeout(url: Url, secret: Option<Secret>, timeout: Duration) -> anyhow::Result<Self> {
        let builder = rsc_client::http::client_builder(std::slice::from_ref(&url), None)?;
        // A connection that stays open would block a single-threaded server.
        let builder = builder.timeout(timeout).pool_max_idle_per_host(0);
        Ok(HealthCheck {
            client: builder.build().context("failed to create the HTTP client")?,
            url,
            secret,
            timeout,
            checked_at: Mutex::default(),
            deliveries: Counter::default(),
            is_stalled: AtomicBool::new(false),
            answered_at: Instant::now().into(),
            state: watch::Sender::new(State {
                error: Some(WAITING.to_owned()),
                failed_at: None,
                is_slow: false,
            }),
        })
    }

    pub(super) async fn poll(&self) -> Infallible {
        loop {
            self.check().await;
            sleep(INTERVAL).await;
        }
    }

    /// Returns why the last check failed, if it did.
    pub(super) fn error(&self) -> Option<String> {
        self.state.borrow().error.clone()
    }

    /// Returns whether the check fails only by timing out, which other traffic can cause too.
    pub(super) fn is_slow(&self) -> bool {
        self.state.borrow().is_slow
    }

    /// Returns whether the application has hung. After a delivery has timed out, this waits for a check.
    pub(super) async fn has_hung(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed) && self.was_down_since(Instant::now()).await
    }

    /// Waits until a check fails, and returns the reason.
    pub(super) async fn failure(&self) -> String {
        let mut state = self.state.subscribe();
        let failed = state.wait_for(|state| state.error.is_some()).await;
        failed.ok().and_then(|state| state.error.clone()).unwrap_or_default()
    }

    pub(super) fn start_delivery(&self) -> Delivery<'_> {
        let running = self.deliveries.increment();
        Delivery { health: self, started_at: Instant::now(), is_answered: false, _running: running }
    }

    /// Returns whether the application has been down at any time since `start`.
    ///
    /// Deliveries fail before the next poll notices an outage, so this checks again.
    pub(super) async fn was_down_since(&self, start: Instant) -> bool {
        let was_down = || {
            let state = self.state.borrow();
            state.error.is_some() || state.failed_at.is_some_and(|failed_at| failed_at >= start)
        };
        if !was_down() {
            self.check().await;
        }
        was_down()
    }

    /// Updates the state from a request that starts after this call. Concurrent calls share one.
    async fn check(&self) {
        let called_at = Instant::now();
        let mut checked_at = self.checked_at.lock().await;
        if checked_at.is_some_and(|checked_at| checked_at > called_at) {
            return;
        }
        let started_at = Instant::now();
        match self.request().await {
            Outcome::Up => {
                self.is_stalled.store(false, Ordering::Relaxed);
                self.state.send_modify(|state| {
                    state.error = None;
                    state.is_slow = false;
                });
            }
            Outcome::Down(error) => self.state.send_modify(|state| {
                state.is_slow = false;
                state.record_failure(&error);
            }),
            Outcome::TimedOut => self.state.send_modify(|state| {
                state.is_slow |= state.error.is_none();
                state.record_failure("timed out");
            }),
            Outcome::Busy => {}
        }
        *checked_at = Some(started_at);
    }

    async fn request(&self) -> Outcome {
        let mut request = self.client.get(self.url.clone());
        if let Some(secret) = &self.secret {
            request = request.bearer_auth(secret.expose());
        }
        let sent_at = Instant::now();
        let result = request.send().await;
        let has_timed_out = match &result {
            // A proxy's timeout can be shorter than the check's.
            Ok(response) => response.status() == StatusCode::GATEWAY_TIMEOUT,
            Err(error) => error.is_timeout(),
        };
        if has_timed_out {
            return if self.is_busy(sent_at) { Outcome::Busy } else { Outcome::TimedOut };
        }
        if result.is_ok() {
            *self.answered_at.lock() = Instant::now();
        }
        match result {
            Ok(mut response) if response.status().is_success() => {
                // Closing early would put an error into the server's log.
                while let Ok(Some(_)) = response.chunk().await {}
                Outcome::Up
            }
            Ok(response) => Outcome::Down(format!("HTTP {}", response.status().as_u16())),
            Err(error) => Outcome::Down(root_cause(error.without_url())),
        }
    }

    /// Returns whether deliveries may have occupied every worker of the application during the check that was
    /// sent at `sent_at`.
    ///
    /// If the application hangs instead, the check fails after [`MAX_SILENCE`], or once one of those deliveries
    /// has timed out.
    fn is_busy(&self, sent_at: Instant) -> bool {
        let has_answered = *self.answered_at.lock() >= sent_at;
        let is_working = self.deliveries.get() > 0 && !self.is_stalled.load(Ordering::Relaxed);
        has_answered || (is_working && !self.is_silent())
    }

    fn is_silent(&self) -> bool {
        self.answered_at.lock().elapsed() >= MAX_SILENCE
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    const SHORT: Duration = Duration::from_millis(50);

    /// Returns a check that has passed before, of an application that now accepts connections and never
    /// answers.
    fn silent_application() -> (TcpListener, HealthCheck) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/health", listener.local_addr().unwrap());
        let health = HealthCheck::with_timeout(url.parse().unwrap(), None, SHORT).unwrap();
        health.state.send_modify(|state| state.error = None);
        (listener, health)
    }

    #[tokio::test]
    async fn application_that_is_busy_with_deliveries_stays_up() {
        let (_listener, health) = silent_application();
        let mut delivery = health.start_delivery();
        health.check().await;
        assert_eq!(health.error(), None);

        // The delivery has taken longer than a check may, but it was answered.
        delivery.record_status(StatusCode::INTERNAL_SERVER_ERROR);
        drop(delivery);
        assert!(!health.has_hung().await);
    }

    #[tokio::test]
    async fn answered_delivery_restarts_the_silence_after_which_the_application_is_frozen() {
        let (_listener, health) = silent_application();
        let _still_running = health.start_delivery();
        *health.answered_at.lock() -= MAX_SILENCE;
        health.start_delivery().record_status(StatusCode::NO_CONTENT);
        health.check().await;
        assert_eq!(health.error(), None);

        *health.answered_at.lock() -= MAX_SILENCE;
        health.check().await;
        assert!(health.error().is_some());
    }

    #[tokio::test]
    async fn timeout_of_a_proxy_is_no_answer() {
        let (listener, silent) = silent_application();
        let health = HealthCheck::with_timeout(silent.url, None, MAX_SILENCE).unwrap();
        let proxy = std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            assert_ne!(socket.read(&mut [0; 1_024]).unwrap(), 0);
            socket.write_all(b"HTTP/1.1 504 Gateway Timeout\r\ncontent-length: 0\r\n\r\n").unwrap();
        });
        let _still_running = health.start_delivery();
        *health.answered_at.lock() -= MAX_SILENCE;
        health.check().await;
        proxy.join().unwrap();
        assert_eq!(health.error().unwrap(), "the health check failed: timed out");
    }

    #[tokio::test]
    async fn application_has_hung_once_a_delivery_and_a_check_time_out() {
        let (_listener, health) = silent_application();
        let _still_running = health.start_delivery();
        let mut delivery = health.start_delivery();
        sleep(SHORT).await;
        delivery.record_status(StatusCode::GATEWAY_TIMEOUT);
        drop(delivery);

        assert!(health.has_hung().await);
        assert_eq!(health.error().unwrap(), "the health check failed: timed out");
    }

    #[tokio::test]
    async fn timeout_counts_as_slow_only_after_a_passed_check() {
        let (_listener, health) = silent_application();
        health.check().await;
        assert!(health.error().is_some());
        assert!(health.is_slow());

        let starting = HealthCheck::with_timeout(health.url.clone(), None, SHORT).unwrap();
        starting.check().await;
        assert!(starting.error().is_some());
        assert!(!starting.is_slow());
    }
}
