//! `--health-url`: finds out whether the application is down behind a port that is open.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};
use url::Url;

use super::application::WAITING;
use super::{http_client, root_cause};
use crate::stream::counter::Counter;
use crate::stream::sidecar::secret::Secret;

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct HealthCheck {
    client: reqwest::Client,
    url: Url,
    secret: Option<Secret>,
    /// The start of the last completed check. The lock allows one check at a time.
    checked_at: Mutex<Option<Instant>>,
    /// The running deliveries, behind which a check can wait.
    pub(super) deliveries: Counter,
    /// Whether a message was handled since the last check began.
    has_handled: AtomicBool,
    state: watch::Sender<State>,
}

struct State {
    /// Why the last check failed, if it did.
    error: Option<String>,
    /// The end of the last check that failed.
    failed_at: Option<Instant>,
}

impl HealthCheck {
    pub(super) fn new(url: Url, secret: Option<Secret>) -> anyhow::Result<Self> {
        Ok(HealthCheck {
            // A connection that stays open would block a single-threaded server.
            client: http_client(&url, |builder| builder.timeout(TIMEOUT).pool_max_idle_per_host(0))?,
            url,
            secret,
            checked_at: Mutex::default(),
            deliveries: Counter::default(),
            has_handled: AtomicBool::new(false),
            state: watch::Sender::new(State { error: Some(WAITING.to_owned()), failed_at: None }),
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

    /// Waits until a check fails, and returns the reason.
    pub(super) async fn failure(&self) -> String {
        let mut state = self.state.subscribe();
        let failed = state.wait_for(|state| state.error.is_some()).await;
        failed.ok().and_then(|state| state.error.clone()).unwrap_or_default()
    }

    pub(super) fn record_handled(&self) {
        self.has_handled.store(true, Ordering::Relaxed);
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
        let error = self.request().await.err().map(|error| format!("the health check failed: {error}"));
        self.state.send_modify(|state| {
            if error.is_some() {
                state.failed_at = Some(Instant::now());
            }
            state.error = error;
        });
        *checked_at = Some(started_at);
    }

    async fn request(&self) -> Result<(), String> {
        let mut request = self.client.get(self.url.clone());
        if let Some(secret) = &self.secret {
            request = request.bearer_auth(secret.expose());
        }
        self.has_handled.store(false, Ordering::Relaxed);
        match request.send().await {
            Ok(response) if response.status().is_success() => {
                // Closing early would put an error into the server's log.
                let _ = super::response::discard_body(response).await;
                Ok(())
            }
            Ok(response) => Err(format!("HTTP {}", response.status().as_u16())),
            Err(error) if error.is_timeout() && self.is_busy() => Ok(()),
            Err(error) => Err(root_cause(error)),
        }
    }

    /// Returns whether deliveries may have occupied every worker of the application during a check.
    ///
    /// If the application hangs instead, the check fails once those deliveries have timed out.
    fn is_busy(&self) -> bool {
        self.deliveries.get() > 0 || self.has_handled.load(Ordering::Relaxed)
    }
}
