//! Decides which watchers get a connection, and reports why the others poll (ADR 0009).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rsc_redis::RedisClientError;

use crate::consumer::context::Context;

/// The limit per node after one has refused a connection. It leaves room for other clients.
const FALLBACK_CONNECTIONS: usize = 16;
const FALLBACK_DURATION: Duration = Duration::from_hours(1);

/// The number of [`Descriptor`]s in the process, whose consumers share one open file limit.
static DESCRIPTORS: AtomicU64 = AtomicU64::new(0);

/// The reason why a watcher cannot wait for messages.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Refused,
    OpenFiles,
    MaxConnections,
    ReadFails,
}

impl Cause {
    fn description(self) -> &'static str {
        match self {
            Cause::Refused => "Redis has refused a connection",
            Cause::OpenFiles => "connections use half of the open file limit",
            Cause::MaxConnections => "max_connections is reached",
            Cause::ReadFails => "Redis does not serve a blocking XREAD of the shards",
        }
    }

    fn hint(self) -> &'static str {
        match self {
            Cause::Refused => "raise maxclients in Redis, then restart the consumer or wait an hour",
            Cause::OpenFiles => "raise the limit (ulimit -n), or add consumers",
            Cause::MaxConnections => "raise it to the number of shards plus three, or add consumers",
            Cause::ReadFails => "use the cluster mode if the server has one; rsc doctor shows what it lacks",
        }
    }
}

/// One connection's part of the open file limit. It is freed on drop.
struct Descriptor;

impl Descriptor {
    fn acquire() -> Option<Self> {
        let is_available = DESCRIPTORS.fetch_add(1, Ordering::Relaxed) < open_file_limit() / 2;
        // Dropping it undoes the count.
        let descriptor = Descriptor;
        is_available.then_some(descriptor)
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        DESCRIPTORS.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(any(target_os = "linux", target_os = "macos"))]
fn open_file_limit() -> u64 {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX)
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn open_file_limit() -> u64 {
    u64::MAX
}

/// The limits on the watchers of the consumers that share their connections.
#[derive(Default)]
pub(super) struct WatchLimits {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The watchers that cannot wait, by the key that selects their connection.
    polled: BTreeMap<String, Cause>,
    /// [`FALLBACK_CONNECTIONS`] applies until this time.
    fallback_until: Duration,
    /// Limits the warnings to one per cause.
    logged: BTreeSet<Cause>,
}

/// One watcher's claim to a connection.
pub(super) struct Reservation<'a> {
    limits: &'a WatchLimits,
    key: &'a str,
    descriptor: Option<Descriptor>,
}

impl WatchLimits {
    /// Returns an empty reservation for the watcher of `key`.
    pub(super) fn reservation<'a>(&'a self, key: &'a str) -> Reservation<'a> {
        Reservation { limits: self, key, descriptor: None }
    }

    /// Returns why shards are polled and what to do about it, if any is.
    pub(super) fn describe_polling(&self) -> Option<String> {
        let cause = self.state.lock().polled.values().copied().min()?;
        Some(format!("{}; {}", cause.description(), cause.hint()))
    }
}

impl Reservation<'_> {
    /// Returns whether the watcher may use a connection for its next command.
    pub(super) fn renew(&mut self, context: &Context) -> bool {
        let Context { redis, options, clock, .. } = context;
        self.descriptor = self.descriptor.take().or_else(Descriptor::acquire);
        if self.descriptor.is_none() {
            self.start_polling(context, Cause::OpenFiles);
            return false;
        }
        let was_refused = clock.now() < self.limits.state.lock().fallback_until;
        let (limit, cause) = if was_refused && FALLBACK_CONNECTIONS < options.max_connections {
            (FALLBACK_CONNECTIONS, Cause::Refused)
        } else {
            (options.max_connections, Cause::MaxConnections)
        };
        let is_reserved = redis.reserve_blocking(self.key, limit);
        if !is_reserved {
            self.start_polling(context, cause);
        }
        is_reserved
    }

    /// Records that the connection works.
    pub(super) fn confirm(&self) {
        self.limits.state.lock().polled.remove(self.key);
    }

    /// Records that a working server has refused the connection, and lowers the limit.
    pub(super) fn record_refusal(&mut self, context: &Context) {
        self.limits.state.lock().fallback_until = context.clock.now() + FALLBACK_DURATION;
        self.start_polling(context, Cause::Refused);
    }

    /// Records that a working server has failed the watcher's command with `error`.
    pub(super) fn record_failed_read(&self, context: &Context, error: &RedisClientError) {
        self.report(context, Cause::ReadFails, Some(error));
    }

    fn start_polling(&mut self, context: &Context, cause: Cause) {
        self.descriptor = None;
        context.redis.close_blocking(self.key);
        self.report(context, cause, None);
    }

    fn report(&self, context: &Context, cause: Cause, error: Option<&RedisClientError>) {
        let mut state = self.limits.state.lock();
        state.polled.insert(self.key.to_owned(), cause);
        let is_new = state.logged.insert(cause);
        drop(state);
        if is_new {
            log!(
                warn,
                context.group,
                cause = cause.description(),
                error = error.map(tracing::field::display),
                hint = cause.hint(),
                "polling idle shards, which delays their messages by up to 100 ms"
            );
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.limits.state.lock().polled.remove(self.key);
    }
}
