//! Looks up host names for all connections of the process, to Redis and over HTTP.
//!
//! With a dead name server, a lookup takes longer than a request may. A lookup therefore outlives its
//! callers, who share it, and its answer serves later callers while the next lookup is slow.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::SetOnce;
use tokio::time::timeout;

/// Resolvers wait 5 s for each name server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// Once a lookup has run for this long, callers take the previous answer, or blame it for their timeouts.
const SLOW_AFTER: Duration = Duration::from_millis(250);

/// Indexed by process ID and name, because a forked child has none of its parent's threads.
static HOSTS: Mutex<BTreeMap<(u32, String), Host>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Host {
    running: Option<Arc<Lookup>>,
    /// `None` if the last lookup has failed.
    answer: Option<Answer>,
}

#[derive(Clone)]
struct Answer {
    addresses: Vec<SocketAddr>,
    received_at: Instant,
}

impl Host {
    fn answer_within(&self, max_age: Duration) -> Option<Answer> {
        self.answer.clone().filter(|answer| answer.received_at.elapsed() <= max_age)
    }
}

struct Lookup {
    started_at: Instant,
    result: SetOnce<Result<Answer, LookupError>>,
}

/// A failure to find the addresses of a host.
#[derive(Clone, Debug, Error)]
#[error("DNS lookup of {host} failed: {cause}")]
pub struct LookupError {
    host: String,
    cause: Arc<io::Error>,
}

impl LookupError {
    fn new(host: &str, cause: impl Into<io::Error>) -> Self {
        LookupError { host: host.to_owned(), cause: Arc::new(cause.into()) }
    }
}

/// Returns the addresses of `host`. If the lookup is slow, an answer of up to `max_age` stands in for it.
///
/// # Errors
/// Fails if the lookup cannot start, fails or times out.
pub async fn resolve(host: &str, port: u16, max_age: Duration) -> Result<Vec<SocketAddr>, LookupError> {
    // In a URL, an IPv6 address has brackets.
    if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let previous = with_host(host, |state| state.answer_within(max_age));
    let lookup = join_or_start(host);
    let time_limit = match previous {
        Some(_) => SLOW_AFTER.saturating_sub(lookup.started_at.elapsed()),
        None => LOOKUP_TIMEOUT,
    };
    let Answer { mut addresses, .. } = match timeout(time_limit, lookup.result.wait()).await {
        Ok(result) => result.clone()?,
        Err(elapsed) => previous.ok_or_else(|| LookupError::new(host, elapsed))?,
    };
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

/// Explains the timeout of a request to `host`, if [`resolve`] with this `max_age` waits for a slow lookup.
///
/// A lookup that has only just begun explains nothing: the request has spent its time on something else.
#[must_use]
pub fn explain_timeout(host: &str, max_age: Duration) -> Option<LookupError> {
    let is_waiting = with_host(host, |state| {
        let is_slow = state.running.as_ref().is_some_and(|lookup| lookup.started_at.elapsed() >= SLOW_AFTER);
        is_slow && state.answer_within(max_age).is_none()
    });
    is_waiting.then(|| LookupError::new(host, io::ErrorKind::TimedOut))
}

fn with_host<T>(host: &str, access: impl FnOnce(&mut Host) -> T) -> T {
    let key = (std::process::id(), host.to_owned());
    access(HOSTS.lock().entry(key).or_default())
}

fn join_or_start(host: &str) -> Arc<Lookup> {
    let new = Arc::new(Lookup { started_at: Instant::now(), result: SetOnce::new() });
    let running = with_host(host, |state| Arc::clone(state.running.get_or_insert(Arc::clone(&new))));
    if Arc::ptr_eq(&running, &new) {
        let name = host.to_owned();
        let look_up = move || finish(&name, (name.as_str(), 0).to_socket_addrs().map(Iterator::collect));
        // tokio's `spawn_blocking` would panic if the process cannot start a thread.
        if let Err(error) = std::thread::Builder::new().name("rsc-dns".to_owned()).spawn(look_up) {
            finish(host, Err(io::Error::other(format!("cannot start a thread: {error}"))));
        }
    }
    running
}

fn finish(host: &str, found: io::Result<Vec<SocketAddr>>) {
    let result = match found {
        Ok(addresses) => Ok(Answer { addresses, received_at: Instant::now() }),
        Err(error) => Err(LookupError::new(host, error)),
    };
    let running = with_host(host, |state| {
        state.answer = result.as_ref().ok().cloned();
        state.running.take()
    });
    if let Some(lookup) = running {
        let _ = lookup.result.set(result);
    }
}

/// Lookups whose duration and result a test decides.
#[cfg(any(test, feature = "testing"))]
pub mod testing {
    use super::{Arc, Instant, Lookup, SLOW_AFTER, SetOnce, SocketAddr, finish, with_host};

    pub(super) fn start_lookup(host: &str, started_at: Instant) {
        let lookup = Lookup { started_at, result: SetOnce::new() };
        with_host(host, |state| state.running = Some(Arc::new(lookup)));
    }

    /// Registers a lookup that is already slow, and that only [`answer`] ends.
    pub fn start_slow_lookup(host: &str) {
        start_lookup(host, Instant::now() - SLOW_AFTER);
    }

    /// Ends the running lookup of `host` with one address.
    pub fn answer(host: &str, address: SocketAddr) {
        finish(host, Ok(vec![address]));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::testing::{answer, start_lookup, start_slow_lookup};
    use super::*;

    const HOST: &str = "slow.test";

    #[test]
    fn new_lookup_explains_no_timeout() {
        // It stays new however slowly this test runs.
        start_lookup("new.test", Instant::now() + LOOKUP_TIMEOUT);
        assert!(explain_timeout("new.test", Duration::MAX).is_none());
    }

    #[tokio::test]
    async fn late_answer_serves_the_next_caller_until_a_lookup_fails() {
        let address = SocketAddr::from(([127, 0, 0, 1], 80));
        start_slow_lookup(HOST);
        assert!(resolve(HOST, 80, Duration::MAX).now_or_never().is_none());
        answer(HOST, address);

        start_slow_lookup(HOST);
        assert_eq!(resolve(HOST, 80, Duration::MAX).await.unwrap(), [address]);
        assert!(explain_timeout(HOST, Duration::MAX).is_none());
        finish(HOST, Err(io::ErrorKind::NotFound.into()));

        start_slow_lookup(HOST);
        assert_eq!(
            explain_timeout(HOST, Duration::MAX).unwrap().to_string(),
            "DNS lookup of slow.test failed: timed out"
        );
    }
}
