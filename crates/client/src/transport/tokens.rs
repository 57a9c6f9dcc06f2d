//! Caches a bearer token and renews it in the background.

use std::io;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use rsc_io::text_input::{self, MAX_SECRET_BYTES};
use tokio::sync::oneshot;

use crate::clock::Clock;
use crate::credentials::{Provider, is_well_formed};
use crate::error::{RequestError, TokenError};

/// How often a token of unknown lifetime is fetched again.
const RELOAD_INTERVAL: Duration = Duration::from_mins(1);
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum time between renewals, however many members ask for one.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
/// The delay after a wrong password. It stays well below the coordinator's failed-login limit.
const REJECTED_INTERVAL: Duration = Duration::from_secs(30);

/// The result of a renewal.
pub(super) struct Token {
    /// `None` if the coordinator has authentication disabled.
    pub(super) value: Option<String>,
    pub(super) lifetime: Option<Duration>,
}

pub(super) type Renewal = BoxFuture<'static, Result<Token, RequestError>>;

/// The token of one client. Clones share it.
#[derive(Clone)]
pub(super) struct TokenCache {
    clock: Clock,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    token: Option<String>,
    renew_at: Duration,
    /// Zero if there is no token yet or it was rejected.
    valid_until: Duration,
    /// The earliest start of the next renewal.
    not_before: Duration,
    running: Option<Shared<BoxFuture<'static, ()>>>,
    /// The error from the last renewal, if it failed.
    error: Option<RequestError>,
}

impl TokenCache {
    pub(super) fn new() -> Self {
        TokenCache { clock: Clock::new(), state: Arc::default() }
    }

    /// Returns the token, and passes it to `renew` if a renewal is due.
    ///
    /// Waits only if there is no valid token. The renewal runs in its own task, because heartbeats
    /// are often cancelled.
    pub(super) async fn get(
        &self,
        renew: impl FnOnce(Option<String>) -> Renewal,
    ) -> Result<Option<String>, RequestError> {
        let running = {
            let mut state = self.state.lock();
            let now = self.clock.now();
            if state.running.is_none() && now >= state.renew_at.min(state.valid_until).max(state.not_before) {
                let task = tokio::spawn(self.clone().store(renew(state.token.clone())));
                state.running = Some(task.map(drop).boxed().shared());
            }
            if now < state.valid_until {
                return Ok(state.token.clone());
            }
            state.running.clone()
        };
        if let Some(running) = running {
            running.await;
        }
        let state = self.state.lock();
        state.error.clone().map_or_else(|| Ok(state.token.clone()), Err)
    }

    /// Marks `token` as invalid, unless it has been replaced already.
    pub(super) fn reject(&self, token: Option<&str>) {
        let mut state = self.state.lock();
        if state.token.as_deref() == token {
            state.valid_until = Duration::ZERO;
        }
    }

    async fn store(self, renewal: Renewal) {
        let started = self.clock.now();
        // Otherwise the renewal would count as running forever.
        let result = AssertUnwindSafe(renewal).catch_unwind().await.unwrap_or_else(|_| {
            Err(TokenError::Provider(Arc::new(io::Error::other("the renewal has panicked"))).into())
        });
        let mut state = self.state.lock();
        let delay =
            if result.as_ref().is_err_and(RequestError::is_fatal) { REJECTED_INTERVAL } else { MIN_INTERVAL };
        state.running = None;
        state.not_before = self.clock.now() + delay;
        match result {
            Ok(Token { value, lifetime }) => {
                state.renew_at =
                    started.saturating_add(lifetime.map_or(RELOAD_INTERVAL, |lifetime| lifetime / 2));
                state.valid_until = started.saturating_add(lifetime.unwrap_or(Duration::MAX));
                state.token = value;
                state.error = None;
            }
            Err(error) => {
                if state.error.is_none() {
                    tracing::warn!(%error, "failed to obtain a token");
                }
                state.error = Some(error);
            }
        }
    }
}

fn parse(text: &str) -> Result<Token, TokenError> {
    let token = Some(text.trim()).filter(|token| is_well_formed(token)).ok_or(TokenError::Malformed)?;
    Ok(Token { value: Some(token.to_owned()), lifetime: None })
}

/// Reads a token file. Blocks the thread.
pub(super) fn read_file(path: &Path) -> Result<Token, TokenError> {
    let failed = |cause: io::Error| TokenError::File { path: path.to_owned(), cause: Arc::new(cause) };
    parse(&text_input::read_file(path, MAX_SECRET_BYTES).map_err(failed)?)
}

/// Reads a token file without `spawn_blocking`, which panics if the process cannot start a thread.
pub(super) async fn read_file_on_thread(path: PathBuf) -> Result<Token, TokenError> {
    let failed = |cause: io::Error| TokenError::File { path: path.clone(), cause: Arc::new(cause) };
    let (sender, token) = oneshot::channel();
    let file = path.clone();
    let read = move || drop(sender.send(read_file(&file)));
    std::thread::Builder::new().name("rsc-token".to_owned()).spawn(read).map_err(failed)?;
    token.await.map_err(|error| failed(io::Error::other(error)))?
}

pub(super) async fn call_provider(provider: Provider) -> Result<Token, TokenError> {
    // A task of its own contains a panic.
    let task = tokio::spawn(async move { tokio::time::timeout(PROVIDER_TIMEOUT, provider()).await? });
    let token = task.await.unwrap_or_else(|panic| Err(panic.into()));
    parse(&token.map_err(|cause| TokenError::Provider(cause.into()))?)
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn token(value: &str) -> Renewal {
        ready(Ok(Token { value: Some(value.to_owned()), lifetime: Some(Duration::from_secs(100)) })).boxed()
    }

    /// Makes a renewal due, as if half the token's lifetime had passed.
    fn age(cache: &TokenCache) {
        let mut state = cache.state.lock();
        state.renew_at = Duration::ZERO;
        state.not_before = Duration::ZERO;
    }

    #[tokio::test]
    async fn keeps_valid_token_while_renewal_fails_or_hangs() {
        let cache = TokenCache::new();
        let (first, second) = tokio::join!(cache.get(|_| token("a")), cache.get(|_| unreachable!()));
        assert_eq!((first.unwrap().as_deref(), second.unwrap().as_deref()), (Some("a"), Some("a")));
        let failure = ready(Err(TokenError::Malformed.into())).boxed();
        for renewal in [failure, pending().boxed()] {
            age(&cache);
            let mut previous = None;
            let current = cache.get(|token| {
                previous = token;
                renewal
            });
            assert_eq!(current.await.unwrap().as_deref(), Some("a"));
            assert_eq!(previous.as_deref(), Some("a"));
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn late_rejection_keeps_newer_token() {
        let cache = TokenCache::new();
        cache.get(|_| token("a")).await.unwrap();
        cache.state.lock().not_before = Duration::ZERO;
        cache.reject(Some("a"));
        assert_eq!(cache.get(|_| token("b")).await.unwrap().as_deref(), Some("b"));
        cache.state.lock().not_before = Duration::ZERO;
        cache.reject(Some("a"));
        assert_eq!(cache.get(|_| token("c")).await.unwrap().as_deref(), Some("b"));
    }
}
