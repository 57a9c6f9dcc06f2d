//! Opens a connection: socket, TLS, authentication and a check of the server's mode.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, ErrorKind, ProtocolVersion, RedisError, RedisResult, Value};
use rsc_io::dns;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_rustls::client::TlsStream;

use crate::config::address::{Address, Endpoint};
use crate::config::login::{Login, Password};
use crate::config::tls::Tls;
use crate::connection::claim::Claim;
use crate::connection::hello::Inbox;
use crate::connection::lost_writes::ConfirmedOffsets;
use crate::connection::master_info::ServerProcess;
use crate::connection::probe;
use crate::connection::probe::{CachedProbe, ProbeResult};
use crate::connection::reconnect::Connection;
use crate::connection::socket::{self, Contact, FirstLine, LastRead, Monitored, Stage};
use crate::error::{
    Cause, ErrorDetail, Hint, RedisClientError, ReplyClass, ServerError, Setting, SettingNames,
};
use crate::values::text;

/// Send queue capacity. The redis-rs default of 50 is too small when many groups share a
/// connection.
const MAX_QUEUED_REQUESTS: usize = 1024;

/// The kind of server that a dialer accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKind {
    /// A data server outside a cluster.
    Standalone,
    /// A standalone server in the master role, as announced by sentinels.
    Master,
    /// A node of a cluster.
    ClusterNode,
    /// A sentinel.
    Sentinel,
    /// Any server.
    Any,
}

/// Opens connections to one kind of server.
#[derive(Debug)]
pub struct Dialer {
    /// User, password and database.
    pub(crate) login: Login,
    /// The name shown by `CLIENT LIST`.
    pub client_name: String,
    /// `None` for plaintext connections.
    pub tls: Option<Tls>,
    /// Time limit for each step of a connection attempt.
    pub connect_timeout: Duration,
    /// The runtime that drives shared connections.
    pub runtime: Handle,
    /// Servers of any other kind are rejected.
    pub kind: ServerKind,
    /// Lua scripts to preload on data servers.
    pub scripts: Vec<&'static str>,
    /// Suppresses the warning for failed attempts while the caller reports them itself.
    pub suppress_warnings: Arc<AtomicBool>,
    /// How errors spell setting names.
    pub names: SettingNames,
    /// A connection that has received nothing for this long is checked before it is used.
    pub(crate) check_after_idle: Duration,
    /// When one of the connections last broke or timed out. The others may have the same fault.
    pub(crate) last_failure: Mutex<Option<Instant>>,
    /// How far the attempts to connect have ever come.
    pub(crate) contact: Contact,
    /// See [`RedisClient::expect_claim`](crate::RedisClient::expect_claim).
    pub(crate) expected_claim: Mutex<Option<Claim>>,
    /// Recent probe results. A successful connection clears the entry for its address.
    pub(crate) probe_cache: Mutex<HashMap<Address, CachedProbe>>,
    /// The connection whose server all others must reach, because their address can lead to two masters.
    pub(crate) leader: Mutex<Weak<Connection>>,
    /// Shared by the masters of a cluster, which replace each other.
    pub(crate) confirmed_offsets: Mutex<ConfirmedOffsets>,
    /// Receives the messages of subscriptions. It makes connections use RESP3.
    pub(crate) inbox: Option<Inbox>,
}

/// A newly opened connection.
pub(crate) struct Established {
    pub(crate) connection: MultiplexedConnection,
    pub(crate) driver: Driver,
    pub(crate) last_read: LastRead,
    pub(crate) process: ServerProcess,
}

/// The task that performs a connection's socket I/O. Aborted on drop.
#[derive(Debug)]
pub(crate) struct Driver(JoinHandle<()>);

impl Driver {
    pub(crate) fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    /// Closes the socket. Requests in flight fail with an unknown outcome.
    pub(crate) fn abort(&self) {
        self.0.abort();
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.abort();
    }
}

impl Dialer {
    /// Returns a dialer for the same servers, whose connections deliver messages to `inbox`.
    pub(super) fn for_subscriptions(&self, inbox: Inbox) -> Self {
        Dialer { inbox: Some(inbox), ..self.for_same_servers() }
    }

    /// Returns a dialer for the same servers, whose connections select no database.
    pub(crate) fn for_database_0(&self) -> Self {
        Dialer { login: Login { database: 0, ..self.login.clone() }, ..self.for_same_servers() }
    }

    /// Copies the settings, without the scripts and without what this dialer's connections have learnt.
    fn for_same_servers(&self) -> Self {
        Dialer {
            login: self.login.clone(),
            client_name: self.client_name.clone(),
            tls: self.tls.clone(),
            runtime: self.runtime.clone(),
            scripts: Vec::new(),
            suppress_warnings: Arc::clone(&self.suppress_warnings),
            last_failure: Mutex::default(),
            contact: self.contact.clone(),
            expected_claim: Mutex::default(),
            probe_cache: Mutex::default(),
            leader: Mutex::default(),
            confirmed_offsets: Mutex::default(),
            inbox: None,
            ..*self
        }
    }

    /// Opens a connection. For TCP, `resolved` is the result of [`Self::resolve`].
    ///
    /// Once the settings have worked, a TLS error is transient: during a rotation, a server can get its
    /// new certificate before this process gets the new CA. Nor are they the likely cause of a closed connection.
    pub(crate) async fn dial(
        &self,
        endpoint: &Endpoint,
        resolved: &[SocketAddr],
    ) -> Result<Established, RedisClientError> {
        match self.open_or_diagnose(endpoint, resolved).await {
            Ok(established) => {
                self.contact.reach(Stage::Established);
                Ok(established)
            }
            Err(RedisClientError::Misconfigured(detail))
                if detail.cause.is_tls_failure() && self.contact.stage() == Stage::Established =>
            {
                Err(RedisClientError::Unavailable(detail))
            }
            Err(RedisClientError::Unavailable(mut detail)) if self.contact.stage() == Stage::Established => {
                let about_tls =
                    [Hint::CLOSED_WITHOUT_TLS, Hint::CLOSED_DURING_HANDSHAKE, Hint::ClientCertificate];
                for hint in detail.hints.iter_mut().filter(|hint| about_tls.contains(hint)) {
                    *hint = Hint::MAY_HAVE_STOPPED;
                }
                Err(RedisClientError::Unavailable(detail))
            }
            Err(error) => Err(error),
        }
    }

    async fn open_or_diagnose(
        &self,
        endpoint: &Endpoint,
        resolved: &[SocketAddr],
    ) -> Result<Established, RedisClientError> {
        let first_line = FirstLine::default();
        let opened = self.open(endpoint, resolved, &first_line).await;
        // redis-rs reports every error reply to `AUTH` as a wrong password, even the refusal of a full
        // server.
        let is_login_failure = matches!(
            &opened,
            Err(RedisClientError::Misconfigured(detail)) if matches!(detail.cause, Cause::Login(None))
        );
        let is_cause =
            |refusal: &ServerError| refusal.is_max_clients() || (is_login_failure && refusal.is_transient());
        let refusal = first_line.error().map(|message| ServerError::parse(message.to_owned(), self.names));
        if let Some(refusal) = refusal.filter(is_cause) {
            return Err(refusal.with_server(endpoint).into_error());
        }
        let Endpoint::Tcp(address) = endpoint else { return opened };
        match &opened {
            Ok(_) => {
                self.probe_cache.lock().remove(address);
            }
            // redis-rs sometimes reports a reply that it cannot parse as a closed connection.
            Err(RedisClientError::Unavailable(detail) | RedisClientError::Misconfigured(detail))
                if matches!(detail.cause, Cause::ClosedByPeer(_) | Cause::NotRedis { .. }) =>
            {
                self.diagnose_peer(address, endpoint, resolved).await?
            }
            Err(_) => {}
        }
        opened
    }

    /// Probes the peer after a failed attempt, and fails if it finds a more specific error.
    async fn diagnose_peer(
        &self,
        address: &Address,
        endpoint: &Endpoint,
        resolved: &[SocketAddr],
    ) -> Result<(), RedisClientError> {
        let cached = self.probe_cache.lock().get(address).filter(|cached| cached.is_fresh()).cloned();
        let result = match cached {
            Some(cached) => cached.result,
            None => {
                // A quarter of the limit is reserved for connecting.
                let time_limit = self.connect_timeout / 4;
                let probed = timeout(time_limit, self.probe(address, resolved, time_limit * 3 / 4)).await;
                let result = probed.unwrap_or(Ok(ProbeResult::Inconclusive))?;
                self.probe_cache.lock().insert(address.clone(), CachedProbe::now(result.clone()));
                result
            }
        };
        Err(match result {
            ProbeResult::Inconclusive => return Ok(()),
            ProbeResult::Rejected(message) => match ServerError::parse(message, self.names) {
                error if error.is_transient() => error.with_server(endpoint).into_error(),
                error => ErrorDetail::at(endpoint, Cause::Reply(error)).misconfigured(),
            },
            ProbeResult::RequiresTls => {
                self.misconfigured(endpoint, Cause::TlsRequired, Hint::UseScheme("rediss"))
            }
            ProbeResult::NotRedis(banner) => self.not_redis(endpoint, Some(banner)),
        })
    }

    async fn probe(
        &self,
        address: &Address,
        resolved: &[SocketAddr],
        time_limit: Duration,
    ) -> Result<ProbeResult, RedisClientError> {
        let Ok(socket) = socket::connect(resolved, self.connect_timeout).await else {
            return Ok(ProbeResult::Inconclusive);
        };
        let Some(tls) = &self.tls else {
            return Ok(probe::probe(socket, time_limit).await.unwrap_or(ProbeResult::Inconclusive));
        };
        // A TLS 1.3 server rejects a client certificate after the handshake, and a failed write
        // loses the alert. The probe reads first, so it receives the alert.
        let stream = tls.wrap(address, socket).await?;
        match probe::probe(stream, time_limit).await.map_err(RedisError::from) {
            Ok(result) => Ok(result),
            Err(error) => tls.late_alert(&error, address).map_or(Ok(ProbeResult::Inconclusive), Err),
        }
    }

    async fn open(
        &self,
        endpoint: &Endpoint,
        resolved: &[SocketAddr],
        first_line: &FirstLine,
    ) -> Result<Established, RedisClientError> {
        let mut established = match (endpoint, &self.tls) {
            (Endpoint::Tcp(_), None) => {
                self.log_in(self.socket(endpoint, resolved).await?, endpoint, first_line).await?
            }
            (Endpoint::Tcp(address), Some(tls)) => {
                let handshake =
                    self.handshake(tls, address, resolved, self.socket(endpoint, resolved).await?, endpoint);
                self.log_in(self.within_timeout(endpoint, handshake).await??, endpoint, first_line).await?
            }
            (Endpoint::Unix(path), _) => {
                self.log_in(self.step(endpoint, UnixStream::connect(path)).await?, endpoint, first_line)
                    .await?
            }
        };
        let connection = &mut established.connection;
        established.process = self.within_timeout(endpoint, self.initialize(connection, endpoint)).await??;
        self.within_timeout(endpoint, self.check_claim(connection, endpoint)).await??;
        // Not earlier: Redis disconnects an unauthenticated client that sends a long script, which
        // can discard its `NOAUTH` reply.
        self.step(endpoint, self.preload_scripts(connection)).await?;
        Ok(established)
    }

    /// Applies the connect timeout to one step. A limit on their sum would exclude distant servers.
    async fn within_timeout<T>(
        &self,
        endpoint: &Endpoint,
        step: impl Future<Output = T>,
    ) -> Result<T, RedisClientError> {
        timeout(self.connect_timeout, step).await.map_err(|_| self.timed_out(endpoint, Cause::ConnectTimeout))
    }

    /// Like [`Self::within_timeout`], and classifies the step's error.
    async fn step<T, E: Into<RedisError>>(
        &self,
        endpoint: &Endpoint,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, RedisClientError> {
        self.within_timeout(endpoint, step).await?.map_err(|error| self.connect_error(error.into(), endpoint))
    }

    pub(crate) fn timed_out(&self, server: impl std::fmt::Display, cause: Cause) -> RedisClientError {
        ErrorDetail::at(server, cause).hint(self.silence_hint(), self.names).unavailable()
    }

    /// Returns the advice for a timeout, whose cause can be that only one side uses TLS.
    pub(crate) fn silence_hint(&self) -> Option<Hint> {
        match self.tls {
            Some(_) => (self.contact.stage() < Stage::Established).then_some(Hint::SERVER_IS_SILENT),
            None => (self.contact.stage() == Stage::Accepted).then_some(Hint::PORT_MAY_REQUIRE_TLS),
        }
    }

    /// Ignores error replies, because a script that is not loaded is sent on first use.
    async fn preload_scripts(&self, connection: &mut MultiplexedConnection) -> RedisResult<()> {
        if self.scripts.is_empty() || matches!(self.kind, ServerKind::Sentinel | ServerKind::Any) {
            return Ok(());
        }
        let mut pipeline = redis::pipe();
        for script in &self.scripts {
            pipeline.cmd("SCRIPT").arg("LOAD").arg(*script);
        }
        pipeline.ignore_errors().query_async::<Vec<RedisResult<Value>>>(connection).await.map(drop)
    }

    /// Performs the TLS handshake, probing for a plaintext server if it is slow.
    ///
    /// A plaintext Redis treats the `ClientHello` as an incomplete command and never replies.
    async fn handshake(
        &self,
        tls: &Tls,
        address: &Address,
        resolved: &[SocketAddr],
        socket: TcpStream,
        endpoint: &Endpoint,
    ) -> Result<TlsStream<TcpStream>, RedisClientError> {
        let handshake = tls.wrap(address, socket);
        tokio::pin!(handshake);
        if let Ok(result) = timeout(self.connect_timeout / 2, &mut handshake).await {
            return result;
        }
        let probe = async {
            let Ok(socket) = socket::connect(resolved, self.connect_timeout).await else { return false };
            probe::is_plaintext_redis(socket).await
        };
        let probe = timeout(self.connect_timeout / 4, probe);
        tokio::select! {
            biased;
            result = &mut handshake => return result,
            plaintext = probe => if plaintext.unwrap_or(false) {
                return Err(self.misconfigured(endpoint, Cause::TlsUnsupported, Hint::UseScheme("redis")));
            }
        }
        handshake.await
    }

    /// Returns how old a DNS answer may be that stands in for a slow lookup.
    pub(super) fn max_address_age(&self) -> Duration {
        // An old answer could lead to a data server that has been replaced, but still accepts writes.
        if matches!(self.kind, ServerKind::Sentinel) { Duration::MAX } else { Duration::ZERO }
    }

    /// Looks up the host of `address`.
    pub(super) async fn resolve(&self, address: &Address) -> Result<Vec<SocketAddr>, RedisClientError> {
        let resolved = dns::resolve(&address.host, address.port, self.max_address_age()).await;
        resolved.map_err(|error| ErrorDetail::at(address, Cause::Lookup(error)).unavailable())
    }

    async fn socket(
        &self,
        endpoint: &Endpoint,
        resolved: &[SocketAddr],
    ) -> Result<TcpStream, RedisClientError> {
        let socket = self.step(endpoint, socket::connect(resolved, self.connect_timeout)).await?;
        self.contact.reach(Stage::Accepted);
        Ok(socket)
    }

    async fn log_in<S>(
        &self,
        socket: S,
        endpoint: &Endpoint,
        first_line: &FirstLine,
    ) -> Result<Established, RedisClientError>
    where
        S: Unpin + AsyncRead + AsyncWrite + Send + 'static,
    {
        // The file may be unreadable only while it is being replaced.
        let mut login = self
            .login
            .current()
            .map_err(|error| ErrorDetail::new(Cause::PasswordFile(error)).unavailable())?;
        // Each step of connecting and each request has its own time limit.
        let mut config = AsyncConnectionConfig::new()
            .set_response_timeout(None)
            .set_connection_timeout(None)
            .set_pipeline_buffer_size(MAX_QUEUED_REQUESTS);
        if let Some(inbox) = &self.inbox {
            login = login.set_protocol(ProtocolVersion::RESP3);
            config = config.set_push_sender(inbox.clone());
        }
        let (socket, last_read) = Monitored::new(socket, first_line.clone(), self.contact.clone());
        let (connection, driver) =
            self.step(endpoint, MultiplexedConnection::new_with_config(&login, socket, config)).await?;
        let driver = Driver(tokio::spawn(driver));
        Ok(Established { connection, driver, last_read, process: ServerProcess::default() })
    }

    /// Selects the database, names the connection and checks the server's mode.
    ///
    /// Except for `SELECT`, most error replies (`LOADING`, `NOPERM`) are ignored here. The first command that
    /// is affected reports them with more context.
    async fn initialize(
        &self,
        connection: &mut MultiplexedConnection,
        endpoint: &Endpoint,
    ) -> Result<ServerProcess, RedisClientError> {
        let mut pipeline = redis::pipe();
        let needs_select = self.login.database != 0;
        if needs_select {
            pipeline.cmd("SELECT").arg(self.login.database);
        }
        pipeline.cmd("CLIENT").arg("SETNAME").arg(&self.client_name);
        pipeline.cmd("INFO").arg("server");
        if self.kind == ServerKind::Master {
            pipeline.cmd("ROLE");
        }
        let mut replies: Vec<RedisResult<Value>> = pipeline
            .ignore_errors()
            .query_async(connection)
            .await
            .map_err(|error| self.connect_error(error, endpoint))?;
        if needs_select && !replies.is_empty() {
            replies.remove(0).map_err(|error| self.select_error(&error, endpoint))?;
        }
        // Protocols such as POP3 greet with `+OK` and reply `-ERR` to everything else. So does a
        // Redis with these commands disabled, but it quotes the command's name.
        let is_generic_error = |reply: &RedisResult<Value>| {
            reply.as_ref().is_err_and(|error| {
                let error = ServerError::from_redis(error, self.names);
                error.code == "ERR" && !error.is_max_clients() && !error.message.contains(['\'', '`'])
            })
        };
        if replies.len() > 1 && replies.iter().all(is_generic_error) {
            return Err(self.not_redis(endpoint, None));
        }
        let mut replies = replies.into_iter();
        if let Some(Ok(reply)) = replies.next()
            && reply != Value::Okay
        {
            return Err(self.not_redis(endpoint, Some(reply_text(&reply))));
        }
        let info = match replies.next() {
            Some(Ok(info)) => text(info).unwrap_or_default(),
            Some(Err(error)) if self.reply_class(&error) == Some(ReplyClass::LoggedOut) => {
                return Err(self.connect_error(error, endpoint));
            }
            Some(Err(_)) | None => String::new(),
        };
        let process = ServerProcess::parse(&info, Instant::now());
        let mut mode = parse_mode(&info);
        let needs_master = self.kind == ServerKind::Master;
        // The third reply exists only if `ROLE` was sent.
        let mut role = match replies.next() {
            Some(Ok(Value::Array(role))) => role.into_iter().next().and_then(|role| text(role).ok()),
            _ => None,
        };
        if mode.is_none() || (needs_master && role.is_none()) {
            let mut hello = self.hello(connection, endpoint).await?;
            mode = mode.or_else(|| hello.remove("mode"));
            role = role.or_else(|| hello.remove("role"));
        }
        self.check_mode(mode.as_deref(), endpoint)?;
        match role.filter(|role| needs_master && role != "master") {
            Some(role) => Err(ErrorDetail::at(endpoint, Cause::NotMaster(role)).unavailable()),
            None => Ok(process),
        }
    }

    /// Rejects a database of another deployment, to which the server's address may lead by now.
    async fn check_claim(
        &self,
        connection: &mut MultiplexedConnection,
        endpoint: &Endpoint,
    ) -> Result<(), RedisClientError> {
        let Some(claim) = self.expected_claim.lock().clone() else { return Ok(()) };
        let reply = match claim.command().query_async::<Value>(connection).await {
            Ok(reply) => reply,
            // The claim is unknown until the server has loaded its data, or has finished a script.
            Err(error)
                if matches!(self.reply_class(&error), Some(ReplyClass::Loading | ReplyClass::Busy)) =>
            {
                return Err(self.connect_error(error, endpoint));
            }
            // For example, another cluster node has the key.
            Err(error) if ServerError::is_reply(&error) => return Ok(()),
            Err(error) => return Err(self.connect_error(error, endpoint)),
        };
        let Some(found) = claim.other_owner(&reply) else { return Ok(()) };
        let cause = Cause::OtherDeployment { found, expected: claim.id };
        Err(self.misconfigured(endpoint, cause, Hint::Check(&[Setting::Urls])))
    }

    /// Returns the text fields of `HELLO`, the fallback for `INFO` and `ROLE`. No ACL can deny it,
    /// but it can be disabled, and then there are no fields.
    async fn hello(
        &self,
        connection: &mut MultiplexedConnection,
        endpoint: &Endpoint,
    ) -> Result<HashMap<String, String>, RedisClientError> {
        match redis::cmd("HELLO").query_async::<Value>(connection).await {
            Ok(reply) => {
                let fields = reply.into_map_iter().into_iter().flatten();
                Ok(fields.filter_map(|(name, value)| Some((text(name).ok()?, text(value).ok()?))).collect())
            }
            Err(error) if self.reply_class(&error).is_some_and(|class| class != ReplyClass::LoggedOut) => {
                Ok(HashMap::new())
            }
            Err(error) => Err(self.connect_error(error, endpoint)),
        }
    }

    /// Rejects a server whose mode differs from the configured one.
    fn check_mode(&self, reported: Option<&str>, endpoint: &Endpoint) -> Result<(), RedisClientError> {
        let (configured, expected) = match self.kind {
            ServerKind::Any => return Ok(()),
            ServerKind::Standalone => ("standalone", "standalone"),
            ServerKind::ClusterNode => ("cluster", "cluster"),
            ServerKind::Master => ("sentinel", "standalone"),
            ServerKind::Sentinel => ("sentinel", "sentinel"),
        };
        let found = ["standalone", "cluster", "sentinel"].into_iter().find(|mode| Some(*mode) == reported);
        let Some(found) = found.filter(|found| *found != expected) else { return Ok(()) };
        let hint = match self.kind {
            ServerKind::Master => Hint::Text("the master behind sentinels must be a standalone server"),
            _ => Hint::ChangeMode { configured, found },
        };
        Err(self.misconfigured(endpoint, Cause::WrongMode { found }, hint))
    }

    fn reply_class(&self, error: &RedisError) -> Option<ReplyClass> {
        ServerError::is_reply(error).then(|| ServerError::from_redis(error, self.names).class())
    }

    /// Classifies the error reply to `SELECT`.
    fn select_error(&self, error: &RedisError, endpoint: &Endpoint) -> RedisClientError {
        let reply = ServerError::from_redis(error, self.names);
        let hint = match reply.class() {
            class if class.is_transient() => return reply.with_server(endpoint).into_error(),
            ReplyClass::LoggedOut => return self.login_error(endpoint, Some(reply)),
            ReplyClass::Denied => Hint::Text("check the database number, or allow the user to SELECT it"),
            _ => Hint::Check(&[Setting::Database]),
        };
        self.misconfigured(endpoint, Cause::Login(Some(reply)), hint)
    }

    /// Classifies a failed connection attempt.
    fn connect_error(&self, error: RedisError, endpoint: &Endpoint) -> RedisClientError {
        if ServerError::is_reply(&error) {
            let reply = ServerError::from_redis(&error, self.names);
            if reply.is_transient() {
                return reply.with_server(endpoint).into_error();
            }
            return self.login_error(endpoint, Some(reply));
        }
        if let Some(alert) = self.tls.as_ref().and_then(|tls| tls.late_alert(&error, endpoint)) {
            return alert;
        }
        match error.kind() {
            // redis-rs discards the server's reply in this case.
            ErrorKind::AuthenticationFailed => self.login_error(endpoint, None),
            ErrorKind::Parse => self.not_redis(endpoint, None),
            _ if error.is_connection_dropped() && !error.is_connection_refusal() => {
                let hint = match (endpoint, &self.tls) {
                    (Endpoint::Tcp(_), None) => Hint::CLOSED_WITHOUT_TLS,
                    (Endpoint::Tcp(_), Some(_)) => Hint::ClientCertificate,
                    (Endpoint::Unix(_), _) => Hint::Text("it may have reached maxclients"),
                };
                ErrorDetail::at(endpoint, Cause::ClosedByPeer(error)).hint(hint, self.names).unavailable()
            }
            _ => ErrorDetail::at(endpoint, Cause::Connect(error)).unavailable(),
        }
    }

    fn login_error(&self, endpoint: &Endpoint, reply: Option<ServerError>) -> RedisClientError {
        let hint = match self.login.password {
            _ if self.kind == ServerKind::Sentinel => Hint::SentinelCredentials,
            Some(Password::File(_)) => Hint::Check(&[Setting::Username, Setting::PasswordFile]),
            _ => Hint::CREDENTIALS,
        };
        self.misconfigured(endpoint, Cause::Login(reply), hint)
    }

    fn not_redis(&self, endpoint: &Endpoint, banner: Option<String>) -> RedisClientError {
        self.misconfigured(endpoint, Cause::NotRedis { banner }, Hint::Check(&[Setting::Urls]))
    }

    fn misconfigured(&self, endpoint: &Endpoint, cause: Cause, hint: Hint) -> RedisClientError {
        ErrorDetail::at(endpoint, cause).hint(hint, self.names).misconfigured()
    }
}

/// Returns the server's mode from an `INFO` reply.
fn parse_mode(info: &str) -> Option<String> {
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name));
    field("redis_mode:").or_else(|| field("server_mode:")).map(|mode| mode.trim().to_owned())
}

/// Flattens a reply to text for an error message.
fn reply_text(reply: &Value) -> String {
    match reply {
        Value::Array(items) => items.iter().map(reply_text).collect::<Vec<_>>().join(" "),
        other => text(other.clone()).unwrap_or_default(),
    }
}
