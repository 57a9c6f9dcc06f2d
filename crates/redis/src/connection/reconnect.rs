//! A reconnecting connection that reports whether a failed command may have been executed.
//!
//! It wraps [`MultiplexedConnection`] instead of the redis-rs `ConnectionManager`, which in version
//! 1.8.1:
//! - does not distinguish a failed connect (not sent) from a failed request (outcome unknown),
//! - caches non-I/O connect errors, such as a wrong password, forever, and
//! - keeps an unresponsive connection until TCP times out after about 15 minutes.
//!
//! A NAT or load balancer can drop a connection without notice. A write that is then sent on it has
//! an unknown outcome and cannot be resent, so a doubtful connection is checked first (ADR 0005).

use std::borrow::Cow;
use std::fmt;
use std::io;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, Pipeline, RedisError, RedisResult, Value};
use rsc_io::dns;
use rsc_protocol::backoff::jitter;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout, timeout_at};

use super::dial::{Dialer, Driver, Established};
use super::in_sync::Ranking;
use super::master_info::ServerProcess;
use super::socket::LastRead;
use super::witness::Testimony;
use crate::config::address::{Address, Endpoint};
use crate::error::{
    Cause, CommandError, ErrorDetail, Hint, RedisClientError, ReplyClass, ServerError, SettingNames,
};

/// Commands with less time left are not sent: their timeout would close a shared connection.
const MIN_SEND_BUDGET: Duration = Duration::from_millis(2);

/// Extra wait after a deadline. If the I/O thread was paused, the reply may already have arrived.
const REPLY_GRACE: Duration = Duration::from_millis(5);

/// The check gets a quarter of the connect timeout, up to this. A false alarm costs a reconnect.
const MAX_CHECK_TIME: Duration = Duration::from_millis(500);

/// How long a connect error is cached. Jittered by 50% so that clients do not reconnect together.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);

/// Awaits `request` until [`REPLY_GRACE`] after `deadline`, which may move while it waits.
async fn await_reply<T>(
    deadline: impl Fn() -> Instant,
    request: impl Future<Output = RedisResult<T>>,
) -> RedisResult<T> {
    let mut request = pin!(request);
    loop {
        if let Ok(reply) = timeout_at(deadline(), &mut request).await {
            return reply;
        }
        if let Ok(reply) = timeout(REPLY_GRACE, &mut request).await {
            return reply;
        }
        if deadline() <= Instant::now() {
            return Err(io::Error::from(io::ErrorKind::TimedOut).into());
        }
    }
}

/// Sends `commands` together, and returns their replies, which include server errors.
///
/// A redis-rs pipeline must own its commands. A single one, such as a batch of messages, needs no pipeline.
async fn send_all(
    connection: &mut MultiplexedConnection,
    commands: Cow<'_, [Cmd]>,
) -> RedisResult<Vec<Value>> {
    if let [command] = &*commands {
        return Ok(vec![connection.send_packed_command(command).await?]);
    }
    let mut pipeline = Pipeline::with_capacity(commands.len());
    for command in commands.into_owned() {
        pipeline.add_command(command);
    }
    connection.send_packed_commands(&pipeline, 0, pipeline.len()).await
}

/// The reply to one command of a pipeline.
pub type Reply = Result<Value, ServerError>;

/// Returns exactly `count` results, treating missing replies as unknown outcomes.
pub(crate) fn pad_replies(replies: Vec<Reply>, count: usize) -> Vec<Result<Value, CommandError>> {
    let missing = || Err(CommandError::missing_reply());
    let replies = replies.into_iter().map(|reply| reply.map_err(CommandError::Rejected));
    replies.chain(std::iter::repeat_with(missing)).take(count).collect()
}

/// The deadlines for sending a request and for receiving its reply.
#[derive(Clone, Copy)]
pub struct Deadlines<'a> {
    deadline: Instant,
    send_budget: Option<&'a (dyn Fn() -> Duration + Send + Sync)>,
    max_silence: Option<Duration>,
}

impl<'a> Deadlines<'a> {
    /// Sends only while `send_budget` returns more than zero, and awaits the reply until
    /// `deadline`.
    ///
    /// The budget is checked again just before sending, so it can use a clock that keeps running
    /// while the machine is suspended.
    pub fn with_send_budget(
        send_budget: &'a (dyn Fn() -> Duration + Send + Sync),
        deadline: Instant,
    ) -> Self {
        Deadlines { deadline, send_budget: Some(send_budget), max_silence: None }
    }

    /// Also gives up on the reply once the connection has received nothing for `max_silence`.
    ///
    /// This detects a dropped connection early, but leaves a large reply time to arrive.
    #[must_use]
    pub fn with_max_silence(self, max_silence: Option<Duration>) -> Self {
        Deadlines { max_silence, ..self }
    }

    /// Returns the time at which to give up on a request, unless more data arrives.
    fn reply_deadline(&self, sent_at: Instant, last_read: &LastRead) -> Instant {
        let silent_until = self.max_silence.and_then(|limit| last_read.get().max(sent_at).checked_add(limit));
        silent_until.map_or(self.deadline, |until| until.min(self.deadline))
    }

    /// Returns the deadline for the reply.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    pub(crate) fn max_silence(&self) -> Option<Duration> {
        self.max_silence
    }

    /// Returns the deadline for sending, or `None` if the send budget is exhausted.
    pub(crate) fn send_deadline(&self) -> Option<Instant> {
        let Some(send_budget) = self.send_budget else { return Some(self.deadline) };
        let remaining = send_budget();
        (!remaining.is_zero()).then(|| self.deadline.min(Instant::now() + remaining))
    }
}

impl From<Instant> for Deadlines<'_> {
    fn from(deadline: Instant) -> Self {
        Deadlines { deadline, send_budget: None, max_silence: None }
    }
}

impl fmt::Debug for Deadlines<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Deadlines").field("deadline", &self.deadline).finish_non_exhaustive()
    }
}

/// Finds the current master. `Display` identifies the master in errors.
pub trait MasterResolver: fmt::Debug + fmt::Display + Send + Sync {
    /// Returns the master's address, or fails within a limited time.
    fn resolve(&self) -> BoxFuture<'_, Result<Address, RedisClientError>>;

    /// Returns how each sentinel has last ranked the master's replicas.
    fn rankings(&self) -> Vec<Ranking>;

    /// Updates the [`Self::rankings`], or fails within a limited time.
    fn refresh_rankings(&self) -> BoxFuture<'_, Result<(), RedisClientError>>;

    /// Says when a majority last heard from `master` and named it. Ends within a limited time.
    fn testify<'a>(&'a self, master: &'a Endpoint) -> BoxFuture<'a, Testimony>;
}

/// The server to connect to.
#[derive(Clone, Debug)]
pub enum Target {
    /// A fixed endpoint.
    Server(Endpoint),
    /// The current master, resolved on every connection attempt.
    Master(Arc<dyn MasterResolver>),
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Server(endpoint) => endpoint.fmt(formatter),
            Target::Master(resolver) => fmt::Display::fmt(resolver, formatter),
        }
    }
}

/// A connection that is opened on first use and reopened after a failure.
pub struct Connection {
    runtime: Handle,
    dialer: Arc<Dialer>,
    target: Target,
    /// Whether failures to connect are left to the caller to report.
    is_quiet: bool,
    /// Whether it must reach the same server as the dialer's [leader](Dialer::leader).
    follows_leader: bool,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    state: State,
    /// Number of connections opened so far.
    generation: u64,
    /// The server of the latest of them.
    process: Arc<ServerProcess>,
    /// Limits the warning to one per outage.
    failure_logged: bool,
    /// The host for whose addresses the running attempt is waiting.
    awaited_host: Option<String>,
}

impl Inner {
    fn open(&self) -> Option<&Active> {
        match &self.state {
            State::Connected(active) if !active.driver.is_finished() => Some(active),
            _ => None,
        }
    }
}

#[derive(Default)]
enum State {
    #[default]
    Unconnected,
    /// The last attempt failed. Callers receive its error until the backoff ends.
    Failed {
        error: RedisClientError,
        until: Instant,
    },
    /// All callers share one attempt to check or open the connection, which continues if they time out.
    Connecting(Attempt),
    Connected(Active),
}

type Attempt = Shared<BoxFuture<'static, Result<Active, RedisClientError>>>;

#[derive(Clone)]
struct Active {
    connection: MultiplexedConnection,
    /// Shared with in-flight requests, so a discarded connection closes after the last of them.
    driver: Arc<Driver>,
    last_read: LastRead,
    endpoint: Endpoint,
    generation: u64,
}

/// The server at the other end of an open connection.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) endpoint: Endpoint,
    pub(super) process: Arc<ServerProcess>,
    /// See [`Connection::generation`].
    pub(super) generation: u64,
}

impl fmt::Debug for Connection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Connection").field("target", &self.target).finish_non_exhaustive()
    }
}

impl Connection {
    /// Creates a connection without opening it.
    pub fn new(dialer: Arc<Dialer>, target: Target) -> Self {
        Connection {
            runtime: dialer.runtime.clone(),
            dialer,
            target,
            is_quiet: false,
            follows_leader: true,
            inner: Mutex::default(),
        }
    }

    /// Like [`Connection::new`], but logs no outage, because hundreds of connections would repeat it.
    pub(crate) fn quiet(dialer: Arc<Dialer>, target: Target) -> Self {
        Connection { is_quiet: true, ..Connection::new(dialer, target) }
    }

    /// Like [`Connection::new`], but driven by `runtime`.
    pub(crate) fn on_runtime(runtime: Handle, dialer: Arc<Dialer>, target: Target) -> Self {
        Connection { runtime, ..Connection::new(dialer, target) }
    }

    /// Like [`Connection::new`], but may reach any master at its address.
    pub(super) fn leading(dialer: Arc<Dialer>, target: Target) -> Self {
        Connection { follows_leader: false, ..Connection::new(dialer, target) }
    }

    /// Returns a new connection to the same address, which may reach another master there.
    pub(super) fn scout(&self) -> Self {
        Connection { is_quiet: true, ..Connection::leading(Arc::clone(&self.dialer), self.target.clone()) }
    }

    /// Continues on the socket of `scout`, if that is open. No request may be in flight.
    pub(super) fn take_over(&self, scout: &Connection) {
        let State::Connected(active) = std::mem::take(&mut scout.inner.lock().state) else { return };
        let process = scout.last_process();
        let mut inner = self.inner.lock();
        if !matches!(inner.state, State::Connecting(_)) {
            inner.generation += 1;
            inner.process = process;
            inner.state = State::Connected(Active { generation: inner.generation, ..active });
        }
    }

    pub(super) fn dialer(&self) -> &Arc<Dialer> {
        &self.dialer
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    pub(crate) fn target(&self) -> &Target {
        &self.target
    }

    pub(crate) fn names(&self) -> SettingNames {
        self.dialer.names
    }

    pub(crate) fn connect_timeout(&self) -> Duration {
        self.dialer.connect_timeout
    }

    /// Returns how often the connection has been opened.
    pub(crate) fn generation(&self) -> u64 {
        self.inner.lock().generation
    }

    /// Returns `None` unless the connection is open.
    pub(super) fn peer(&self) -> Option<Peer> {
        let inner = self.inner.lock();
        let endpoint = inner.open()?.endpoint.clone();
        Some(Peer { endpoint, process: Arc::clone(&inner.process), generation: inner.generation })
    }

    /// Returns the server that the connection has last been opened to.
    pub(super) fn last_process(&self) -> Arc<ServerProcess> {
        Arc::clone(&self.inner.lock().process)
    }

    /// Returns whether this connection may use the server of `process`. Any will do while the leader has none.
    fn may_use(&self, process: &ServerProcess) -> bool {
        let leader = self.dialer.leader.lock().upgrade().filter(|_| self.follows_leader);
        leader.is_none_or(|leader| {
            let leader = leader.inner.lock();
            leader.open().is_none() || !leader.process.differs_from(process)
        })
    }

    /// Opens the connection unless it is already open.
    pub async fn connect(self: &Arc<Self>, deadline: Instant) -> Result<(), RedisClientError> {
        self.ready(deadline.into()).await.map(|_| ()).map_err(CommandError::into_error)
    }

    /// Lets the next request reconnect immediately after a failed attempt.
    pub fn reset_backoff(&self) {
        let mut inner = self.inner.lock();
        if matches!(inner.state, State::Failed { .. }) {
            inner.state = State::Unconnected;
        }
    }

    /// Disconnects if connected to anything but `endpoint`. Returns whether it disconnected.
    ///
    /// Requests in flight fail, because a replaced master would still acknowledge their writes.
    pub fn disconnect_unless(&self, endpoint: Option<&Endpoint>) -> bool {
        let mut inner = self.inner.lock();
        match &inner.state {
            State::Connected(active) if Some(&active.endpoint) != endpoint => {
                active.driver.abort();
                inner.state = State::Unconnected;
                true
            }
            _ => false,
        }
    }

    /// Sends one command and awaits its reply until `deadline`.
    pub async fn command(self: &Arc<Self>, command: &Cmd, deadline: Instant) -> Result<Value, CommandError> {
        let (active, mut connection) = self.ready(deadline.into()).await?;
        let reply = await_reply(|| deadline, command.query_async::<Value>(&mut connection)).await;
        self.classify(&active, reply)
    }

    /// Sends a pipeline and returns one reply or server error per command.
    ///
    /// Several commands are copied if they are borrowed.
    pub async fn pipeline(
        self: &Arc<Self>,
        commands: impl Into<Cow<'_, [Cmd]>>,
        deadlines: impl Into<Deadlines<'_>>,
    ) -> Result<Vec<Reply>, CommandError> {
        let deadlines = deadlines.into();
        let (active, mut connection) = self.ready(deadlines).await?;
        let request = send_all(&mut connection, commands.into());
        let sent_at = Instant::now();
        let reply = await_reply(|| deadlines.reply_deadline(sent_at, &active.last_read), request).await;
        let replies = self.classify(&active, reply)?;
        let to_reply = |value| match value {
            Value::ServerError(error) => Err(self.server_error(&active, &error.into())),
            value => Ok(value),
        };
        Ok(replies.into_iter().map(to_reply).collect())
    }

    async fn ready(
        self: &Arc<Self>,
        deadlines: Deadlines<'_>,
    ) -> Result<(Active, MultiplexedConnection), CommandError> {
        let too_late = || CommandError::NotSent(self.unavailable(Cause::SendDeadline));
        let send_deadline = deadlines.send_deadline().ok_or_else(too_late)?;
        let active = match timeout_at(send_deadline, self.active()).await {
            Ok(active) => active.map_err(CommandError::NotSent)?,
            Err(_) => return Err(CommandError::NotSent(self.timed_out())),
        };
        deadlines.send_deadline().ok_or_else(too_late)?;
        let remaining = deadlines.deadline.saturating_duration_since(Instant::now());
        if remaining < MIN_SEND_BUDGET {
            return Err(CommandError::NotSent(self.unavailable(Cause::CommandTimeout)));
        }
        let connection = active.connection.clone();
        Ok((active, connection))
    }

    fn classify<T>(&self, active: &Active, reply: RedisResult<T>) -> Result<T, CommandError> {
        let error = match reply {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        if ServerError::is_reply(&error) {
            return Err(CommandError::Rejected(self.server_error(active, &error)));
        }
        *self.dialer.last_failure.lock() = Some(Instant::now());
        self.disconnect(active);
        Err(CommandError::Unknown(self.unavailable(Cause::Request(error))))
    }

    fn server_error(&self, active: &Active, error: &RedisError) -> ServerError {
        let error = ServerError::from_redis(error, self.names());
        // Reconnecting may reach the new master, or log in with a renewed password.
        if matches!(error.class(), ReplyClass::Replica | ReplyClass::LoggedOut) {
            self.disconnect(active);
        }
        error
    }

    /// Returns the open connection, checking or opening it first if necessary.
    async fn active(self: &Arc<Self>) -> Result<Active, RedisClientError> {
        let attempt = {
            let mut inner = self.inner.lock();
            match &inner.state {
                State::Connected(active) if self.is_trusted(active) && self.may_use(&inner.process) => {
                    return Ok(active.clone());
                }
                State::Connecting(attempt) => attempt.clone(),
                State::Failed { error, until } if Instant::now() < *until => return Err(error.clone()),
                State::Connected(_) | State::Unconnected | State::Failed { .. } => {
                    let doubtful = match std::mem::take(&mut inner.state) {
                        State::Connected(active) if self.may_use(&inner.process) => Some(active),
                        _ => None,
                    };
                    let task = self.runtime.spawn(Arc::clone(self).check_or_connect(doubtful));
                    let connection = Arc::downgrade(self);
                    let attempt =
                        task.map(move |joined| joined.unwrap_or_else(|_| runtime_stopped(&connection)));
                    let attempt = attempt.boxed().shared();
                    inner.state = State::Connecting(attempt.clone());
                    attempt
                }
            }
        };
        attempt.await
    }

    /// Returns whether the connection has received data recently, and since any other one failed.
    fn is_trusted(&self, active: &Active) -> bool {
        let last_read = active.last_read.get();
        !active.driver.is_finished()
            && last_read.elapsed() < self.dialer.check_after_idle
            && self.dialer.last_failure.lock().is_none_or(|failed_at| failed_at < last_read)
    }

    /// Keeps the `doubtful` connection if it still works, and otherwise opens a new one.
    async fn check_or_connect(self: Arc<Self>, doubtful: Option<Active>) -> Result<Active, RedisClientError> {
        if let Some(active) = doubtful
            && self.responds(&active).await
        {
            self.inner.lock().state = State::Connected(active.clone());
            return Ok(active);
        }
        self.connect_once().await
    }

    /// Sends `HELLO`, which unlike `PING` needs no ACL permission. Where it is disabled, the error
    /// reply serves equally well.
    async fn responds(&self, active: &Active) -> bool {
        let deadline = Instant::now() + MAX_CHECK_TIME.min(self.dialer.connect_timeout / 4);
        let mut connection = active.connection.clone();
        let hello = redis::cmd("HELLO");
        match await_reply(|| deadline, hello.query_async::<Value>(&mut connection)).await {
            Ok(_) => true,
            Err(error) => {
                ServerError::is_reply(&error)
                    && !ServerError::from_redis(&error, self.names()).is_logged_out()
            }
        }
    }

    async fn connect_once(&self) -> Result<Active, RedisClientError> {
        let result = self.dial().await;
        let outcome = if result.is_ok() { "connected" } else { "failed" };
        metrics::counter!("rsc_redis_connect_total", "outcome" => outcome).increment(1);
        let mut inner = self.inner.lock();
        match result {
            Ok((Established { connection, driver, last_read, process }, endpoint)) => {
                if (inner.generation > 0 || inner.failure_logged) && !self.is_quiet {
                    tracing::info!(address = %endpoint, "reconnected to redis");
                } else {
                    tracing::debug!(address = %endpoint, "connected to redis");
                }
                inner.failure_logged = false;
                inner.generation += 1;
                let driver = Arc::new(driver);
                inner.process = Arc::new(process);
                let active = Active { connection, driver, last_read, endpoint, generation: inner.generation };
                inner.state = State::Connected(active.clone());
                Ok(active)
            }
            Err(error) => {
                let suppress_warnings =
                    self.is_quiet || self.dialer.suppress_warnings.load(Ordering::Relaxed);
                if !inner.failure_logged && !suppress_warnings {
                    tracing::warn!(address = %self.target, %error, "cannot connect to redis");
                }
                inner.failure_logged |= !suppress_warnings;
                let backoff = jitter(RECONNECT_BACKOFF, rand::random());
                inner.state = State::Failed { error: error.clone(), until: Instant::now() + backoff };
                Err(error)
            }
        }
    }

    async fn dial(&self) -> Result<(Established, Endpoint), RedisClientError> {
        let endpoint = match &self.target {
            Target::Server(endpoint) => endpoint.clone(),
            Target::Master(resolver) => Endpoint::Tcp(resolver.resolve().await?),
        };
        match self.resolve_and_dial(&endpoint).await {
            Ok(established) if self.may_use(&established.process) => Ok((established, endpoint)),
            Ok(_) => Err(self.unavailable(Cause::OtherMaster)),
            Err(RedisClientError::Unavailable(detail)) if matches!(self.target, Target::Master(_)) => {
                Err(detail.hint(Hint::MapAddress(endpoint.to_string()), self.names()).unavailable())
            }
            Err(error) => Err(error),
        }
    }

    async fn resolve_and_dial(&self, endpoint: &Endpoint) -> Result<Established, RedisClientError> {
        let Endpoint::Tcp(address) = endpoint else { return self.dialer.dial(endpoint, &[]).await };
        self.inner.lock().awaited_host = Some(address.host.clone());
        let resolved = self.dialer.resolve(address).await;
        self.inner.lock().awaited_host = None;
        self.dialer.dial(endpoint, &resolved?).await
    }

    /// Makes the next request reconnect. In-flight requests are unaffected.
    fn disconnect(&self, active: &Active) {
        let mut inner = self.inner.lock();
        if matches!(&inner.state, State::Connected(current) if current.generation == active.generation) {
            tracing::debug!(address = %active.endpoint, "discarding redis connection");
            inner.state = State::Unconnected;
        }
    }

    /// Returns the error for a request whose time has run out while the connection was being opened.
    fn timed_out(&self) -> RedisClientError {
        let awaited_host = self.inner.lock().awaited_host.clone();
        if let Some(host) = awaited_host
            && let Some(error) = dns::explain_timeout(&host, self.dialer.max_address_age())
        {
            return self.unavailable(Cause::Lookup(error));
        }
        self.dialer.timed_out(&self.target, Cause::CommandTimeout)
    }

    fn unavailable(&self, cause: Cause) -> RedisClientError {
        ErrorDetail::at(&self.target, cause).unavailable()
    }
}

/// Handles a connection attempt that was cancelled by the shutdown of its runtime.
fn runtime_stopped(connection: &Weak<Connection>) -> Result<Active, RedisClientError> {
    if let Some(connection) = connection.upgrade() {
        connection.inner.lock().state = State::Unconnected;
    }
    Err(ErrorDetail::new(Cause::ShuttingDown).unavailable())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rsc_io::dns::testing::{answer, start_slow_lookup};
    use tokio::net::TcpListener;

    use crate::{ConnectionSettings, Deployment};

    #[tokio::test]
    async fn connection_blames_only_the_lookup_that_it_waits_for() {
        let host = "frozen.test";
        let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = frozen.local_addr().unwrap();
        let mut settings = ConnectionSettings::new(format!("redis://{host}:{}", address.port()));
        settings.connect_timeout = Duration::from_mins(1);
        let deployment = Deployment::new(&settings).unwrap();
        let connect_error = async || {
            let deadline = tokio::time::Instant::now() + Duration::from_millis(50);
            deployment.client.connect(deadline).await.unwrap_err().to_string()
        };

        start_slow_lookup(host);
        assert!(connect_error().await.contains("DNS"));
        answer(host, address);
        let _socket = frozen.accept().await.unwrap();

        // This one belongs to another connection.
        start_slow_lookup(host);
        let error = connect_error().await;
        assert!(!error.contains("DNS"), "{error}");
    }
}
