//! Opens a connection: socket, TLS, authentication and a check of the server's mode.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ::redis::aio::MultiplexedConnection;
use ::redis::{
    AsyncConnectionConfig, ErrorKind, RedisConnectionInfo, RedisError, RedisResult, ServerErrorKind, Value,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

use super::address::Address;
use super::stranger::{self, CachedProbe, ProbeResult};
use super::tls::{self, Tls};
use super::values::text;
use crate::error::RedisClientError;
use crate::words::SettingNameStyle;

/// Send queue capacity. The redis-rs default of 50 is too small when many groups share a
/// connection.
const MAX_QUEUED_REQUESTS: usize = 1024;

/// The socket address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// A TCP address, with or without TLS.
    Tcp(Address),
    /// A Unix socket.
    Unix(PathBuf),
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Endpoint::Tcp(address) => address.fmt(formatter),
            Endpoint::Unix(path) => path.display().fmt(formatter),
        }
    }
}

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
    pub login: RedisConnectionInfo,
    /// The name shown by `CLIENT LIST`.
    pub client_name: String,
    /// `None` for plaintext connections.
    pub tls: Option<Tls>,
    /// Time limit for one connection attempt.
    pub connect_timeout: Duration,
    /// The runtime that drives shared connections.
    pub runtime: Handle,
    /// Servers of any other kind are rejected.
    pub kind: ServerKind,
    /// Lua scripts to preload on data servers.
    pub scripts: Vec<&'static str>,
    /// Whether to fetch `CLIENT ID`, which `CLIENT UNBLOCK` needs.
    pub fetch_client_id: bool,
    /// Suppresses the warning for failed attempts while the caller reports them itself.
    pub suppress_warnings: Arc<AtomicBool>,
    /// How errors spell setting names.
    pub name_style: SettingNameStyle,
    /// Recent probe results. A successful connection clears the entry for its address.
    pub(crate) probe_cache: Mutex<HashMap<Address, CachedProbe>>,
}

/// A newly opened connection.
pub(crate) struct Established {
    pub(crate) connection: MultiplexedConnection,
    pub(crate) driver: Driver,
    /// `None` if `CLIENT ID` was not requested or was denied.
    pub(crate) client_id: Option<i64>,
}

/// The task that performs a connection's socket I/O. Aborted on drop.
#[derive(Debug)]
pub(crate) struct Driver(JoinHandle<()>);

impl Driver {
    pub(crate) fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Dialer {
    /// Opens a connection. The caller must apply a timeout.
    pub(crate) async fn dial(&self, endpoint: &Endpoint) -> Result<Established, RedisClientError> {
        self.try_to_dial(endpoint).await.map_err(|error| match error {
            RedisClientError::Misconfigured(what) => {
                RedisClientError::Misconfigured(self.name_style.tell(&what))
            }
            other => other,
        })
    }

    async fn try_to_dial(&self, endpoint: &Endpoint) -> Result<Established, RedisClientError> {
        let opened = self.open(endpoint).await;
        let Endpoint::Tcp(address) = endpoint else { return opened };
        match opened {
            Ok(established) => {
                self.probe_cache().remove(address);
                Ok(established)
            }
            // redis-rs closes the connection on a reply that it cannot parse, sometimes without
            // saying so.
            Err(RedisClientError::Unavailable(reason)) if reason.contains(HUNG_UP) => Err(self
                .diagnose_peer(address, endpoint)
                .await
                .unwrap_or(RedisClientError::Unavailable(reason))),
            Err(RedisClientError::Misconfigured(reason)) if reason.contains(NOT_REDIS) => Err(self
                .diagnose_peer(address, endpoint)
                .await
                .unwrap_or(RedisClientError::Misconfigured(reason))),
            Err(error) => Err(error),
        }
    }

    /// Probes the peer to explain a failed attempt. Returns `None` if the probe is inconclusive.
    async fn diagnose_peer(&self, address: &Address, endpoint: &Endpoint) -> Option<RedisClientError> {
        let cached = self.probe_cache().get(address).filter(|probed| probed.is_fresh()).cloned();
        let result = match cached {
            Some(probed) => probed.result,
            None => {
                // A quarter of the limit is reserved for connecting.
                let time_limit = self.connect_timeout / 4;
                let probed = timeout(time_limit, self.probe(address, endpoint, time_limit * 3 / 4)).await;
                let result = match probed {
                    Ok(Ok(result)) => result,
                    Ok(Err(refused)) => return Some(refused),
                    Err(_) => ProbeResult::Inconclusive,
                };
                self.probe_cache().insert(address.clone(), CachedProbe::now(result.clone()));
                result
            }
        };
        match result {
            ProbeResult::Inconclusive => None,
            ProbeResult::Rejected(message) if message.contains(MAX_CLIENTS_MESSAGE) => {
                Some(RedisClientError::Rejected(format!("{message} ({endpoint})")))
            }
            ProbeResult::Rejected(message) => {
                Some(RedisClientError::Misconfigured(format!("{endpoint} turns everybody away: {message}")))
            }
            ProbeResult::RequiresTls => Some(RedisClientError::Misconfigured(format!(
                "{endpoint} wants TLS: its URL in redis.urls has to begin with rediss://"
            ))),
            ProbeResult::NotRedis(message) => Some(another_service(endpoint, Some(&message))),
        }
    }

    async fn probe(
        &self,
        address: &Address,
        endpoint: &Endpoint,
        time_limit: Duration,
    ) -> Result<ProbeResult, RedisClientError> {
        let Ok(socket) = self.socket(address).await else { return Ok(ProbeResult::Inconclusive) };
        let Some(tls) = &self.tls else {
            return Ok(stranger::probe(socket, time_limit).await.unwrap_or(ProbeResult::Inconclusive));
        };
        // A TLS 1.3 server rejects a client certificate after the handshake, and a failed write
        // loses the alert. The probe reads first, so it receives the alert.
        let stream = tls.wrap(&address.host, socket, endpoint).await?;
        match stranger::probe(stream, time_limit).await.map_err(RedisError::from) {
            Ok(result) => Ok(result),
            Err(error) => tls::behind(&error, endpoint).map_or(Ok(ProbeResult::Inconclusive), Err),
        }
    }

    fn probe_cache(&self) -> std::sync::MutexGuard<'_, HashMap<Address, CachedProbe>> {
        self.probe_cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn open(&self, endpoint: &Endpoint) -> Result<Established, RedisClientError> {
        let opened = match (endpoint, &self.tls) {
            (Endpoint::Tcp(address), None) => match self.socket(address).await {
                Ok(socket) => self.log_in(socket).await,
                Err(error) => Err(error),
            },
            (Endpoint::Tcp(address), Some(tls)) => {
                let socket =
                    self.socket(address).await.map_err(|error| connect_error(&error, endpoint, self))?;
                self.log_in(self.handshake(tls, address, socket, endpoint).await?).await
            }
            (Endpoint::Unix(path), _) => match UnixStream::connect(path).await {
                Ok(socket) => self.log_in(socket).await,
                Err(error) => Err(error.into()),
            },
        };
        let (mut connection, driver) = opened.map_err(|error| connect_error(&error, endpoint, self))?;
        let client_id = self.initialize(&mut connection, endpoint).await?;
        Ok(Established { connection, driver, client_id })
    }

    /// Performs the TLS handshake, probing for a plaintext server if it is slow.
    ///
    /// A plaintext Redis treats the `ClientHello` as an incomplete command and never replies.
    async fn handshake(
        &self,
        tls: &Tls,
        address: &Address,
        socket: TcpStream,
        endpoint: &Endpoint,
    ) -> Result<TlsStream<TcpStream>, RedisClientError> {
        let handshake = tls.wrap(&address.host, socket, endpoint);
        tokio::pin!(handshake);
        if let Ok(result) = timeout(self.connect_timeout / 2, &mut handshake).await {
            return result;
        }
        let probe = async {
            let Ok(socket) = self.socket(address).await else { return false };
            stranger::is_plaintext_redis(socket).await
        };
        let probe = timeout(self.connect_timeout / 4, probe);
        tokio::select! {
            biased;
            result = &mut handshake => return result,
            plaintext = probe => if plaintext.unwrap_or(false) {
                return Err(RedisClientError::Misconfigured(format!(
                    "{endpoint} is a Redis without TLS on this port: its URL in redis.urls has to begin with redis://"
                )));
            }
        }
        handshake.await
    }

    async fn socket(&self, address: &Address) -> RedisResult<TcpStream> {
        let socket = TcpStream::connect((address.host.as_str(), address.port)).await?;
        socket.set_nodelay(true)?;
        Ok(socket)
    }

    async fn log_in<S>(&self, socket: S) -> RedisResult<(MultiplexedConnection, Driver)>
    where
        S: Unpin + AsyncRead + AsyncWrite + Send + 'static,
    {
        // This timeout covers connection setup only. Requests have their own deadlines.
        let config = AsyncConnectionConfig::new()
            .set_response_timeout(Some(self.connect_timeout))
            .set_connection_timeout(None)
            .set_pipeline_buffer_size(MAX_QUEUED_REQUESTS);
        let (connection, driver) =
            MultiplexedConnection::new_with_config(&self.login, socket, config).await?;
        Ok((connection, Driver(tokio::spawn(driver))))
    }

    /// Names the connection, preloads scripts and checks the server's mode. Returns the client ID.
    ///
    /// Most error replies (`LOADING`, `NOPERM`) are ignored here. The first command that is
    /// affected reports them with more context.
    async fn initialize(
        &self,
        connection: &mut MultiplexedConnection,
        endpoint: &Endpoint,
    ) -> Result<Option<i64>, RedisClientError> {
        let mut pipeline = ::redis::pipe();
        pipeline.cmd("CLIENT").arg("SETNAME").arg(&self.client_name);
        if self.fetch_client_id {
            pipeline.cmd("CLIENT").arg("ID");
        }
        pipeline.cmd("INFO").arg("server");
        if self.kind == ServerKind::Master {
            pipeline.cmd("ROLE");
        }
        if !matches!(self.kind, ServerKind::Sentinel | ServerKind::Any) {
            for script in &self.scripts {
                pipeline.cmd("SCRIPT").arg("LOAD").arg(*script);
            }
        }
        let replies: Vec<RedisResult<Value>> = pipeline
            .ignore_errors()
            .query_async(connection)
            .await
            .map_err(|error| connect_error(&error, endpoint, self))?;
        // Protocols such as POP3 greet with `+OK` and reply `-ERR` to everything else.
        let is_generic_error = |reply: &RedisResult<Value>| {
            reply.as_ref().is_err_and(|error| {
                server_code(error).as_deref() == Some("ERR")
                    && !server_text(error).contains(MAX_CLIENTS_MESSAGE)
            })
        };
        if replies.len() > 1 && replies.iter().all(is_generic_error) {
            return Err(another_service(endpoint, None));
        }
        let mut replies = replies.into_iter();
        if let Some(Ok(named)) = replies.next()
            && named != Value::Okay
        {
            return Err(another_service(endpoint, Some(&reply_text(&named))));
        }
        let client_id = match self.fetch_client_id.then(|| replies.next()) {
            Some(Some(Ok(Value::Int(id)))) => Some(id),
            _ => None,
        };
        match replies.next() {
            Some(Ok(info)) => self.check_mode(&text(info).unwrap_or_default(), endpoint)?,
            Some(Err(error)) if server_code(&error).as_deref() == Some("NOAUTH") => {
                return Err(connect_error(&error, endpoint, self));
            }
            Some(Err(_)) | None => {}
        }
        if self.kind == ServerKind::Master
            && let Some(Ok(Value::Array(role))) = replies.next()
            && let Some(role) = role.into_iter().next().and_then(|role| text(role).ok())
            && role != "master"
        {
            let what = format!("the sentinels name {endpoint} as master, but it is a {role}");
            return Err(RedisClientError::Unavailable(what));
        }
        Ok(client_id)
    }

    /// Rejects a server whose mode differs from the configured one.
    fn check_mode(&self, info: &str, endpoint: &Endpoint) -> Result<(), RedisClientError> {
        let field = |name: &str| {
            info.lines().find_map(|line| line.strip_prefix(name)).and_then(|rest| rest.strip_prefix(':'))
        };
        let Some(found) = field("redis_mode").or_else(|| field("server_mode")).map(str::trim) else {
            return Ok(());
        };
        let (configured, wanted) = match self.kind {
            ServerKind::Any => return Ok(()),
            ServerKind::Standalone => ("standalone", "standalone"),
            ServerKind::ClusterNode => ("cluster", "cluster"),
            ServerKind::Master => ("sentinel", "standalone"),
            ServerKind::Sentinel => ("sentinel", "sentinel"),
        };
        if found == wanted || !matches!(found, "standalone" | "cluster" | "sentinel") {
            return Ok(());
        }
        let is = match found {
            "cluster" => "a node of a Redis Cluster",
            "sentinel" => "a sentinel",
            _ => "a standalone server",
        };
        let hint = match (self.kind, found) {
            (ServerKind::Master, _) => {
                "the master that the sentinels name must be a standalone server".to_owned()
            }
            (ServerKind::Sentinel, "standalone") => {
                "redis.urls must name the sentinels, or redis.mode be standalone".to_owned()
            }
            (_, "sentinel") => "set redis.mode = \"sentinel\" and redis.sentinel-master".to_owned(),
            (_, found) => format!("set redis.mode = \"{found}\""),
        };
        Err(RedisClientError::Misconfigured(format!(
            "redis.mode is {configured}, but {endpoint} is {is}: {hint}"
        )))
    }
}

/// What is said of a connection that ended before anything was understood.
const HUNG_UP: &str = ": it hung up";

/// Part of the error reply of a server that has reached `maxclients`.
const MAX_CLIENTS_MESSAGE: &str = "max number of clients";

/// What is said of whoever does not answer like a Redis.
const NOT_REDIS: &str = "not in the language of Redis";

/// Flattens a reply to text for an error message.
fn reply_text(reply: &Value) -> String {
    match reply {
        Value::Array(items) => items.iter().map(reply_text).collect::<Vec<_>>().join(" "),
        other => text(other.clone()).unwrap_or_default(),
    }
}

/// Something is there, and it is no Redis. `said`: what it said first, as far as it could be shown.
fn another_service(endpoint: &Endpoint, message: Option<&str>) -> RedisClientError {
    let message = match message {
        None => String::new(),
        Some("") => ", but with bytes that are no text".to_owned(),
        Some(message) => format!(" {message:?}"),
    };
    RedisClientError::Misconfigured(format!(
        "{endpoint} answers{message}, {NOT_REDIS}: is it a web server, or another service? See redis.urls"
    ))
}

/// Classifies a failed connection attempt.
fn connect_error(error: &RedisError, endpoint: &Endpoint, dialer: &Dialer) -> RedisClientError {
    let code = server_code(error);
    if code.is_none() && error.kind() != ErrorKind::AuthenticationFailed {
        if let Some(refused) = tls::behind(error, endpoint) {
            return refused;
        }
        if error.kind() == ErrorKind::Parse {
            return another_service(endpoint, None);
        }
        let hint = if error.is_connection_dropped() && !error.is_connection_refusal() {
            let hint = match (endpoint, &dialer.tls) {
                (Endpoint::Tcp(_), None) => "if it wants TLS, the URL begins with rediss://; or it",
                (Endpoint::Tcp(_), Some(_)) => {
                    "perhaps it wants a certificate (redis.tls.certificate-file), or it"
                }
                (Endpoint::Unix(_), _) => "perhaps it",
            };
            format!("{HUNG_UP}; {hint} has reached maxclients")
        } else {
            String::new()
        };
        return RedisClientError::Unavailable(format!("cannot connect: {error} ({endpoint}){hint}"));
    }
    // redis-rs keeps the server's own words to itself here.
    let message = if code.is_some() { server_text(error) } else { "wrong user or password".to_owned() };
    match code.as_deref() {
        Some("LOADING" | "BUSY" | "MASTERDOWN" | "TRYAGAIN" | "CLUSTERDOWN") => {
            RedisClientError::Rejected(format!("{message} ({endpoint})"))
        }
        Some("ERR") if message.contains(MAX_CLIENTS_MESSAGE) => {
            RedisClientError::Rejected(format!("{message} ({endpoint})"))
        }
        _ => RedisClientError::Misconfigured(format!(
            "{endpoint} refuses the login: {message}: {}",
            login_remedy(&message, dialer.kind)
        )),
    }
}

/// What to do about a login that is refused.
fn login_remedy(message: &str, kind: ServerKind) -> &'static str {
    if kind == ServerKind::Sentinel {
        "write the sentinels' user and password into redis.urls; redis.password is for the servers they name"
    } else if message.contains("DB index") {
        "see redis.database and the server's \"databases\""
    } else if message.starts_with("NOAUTH") {
        "set redis.password, and redis.username where ACLs are used"
    } else {
        "see redis.username and redis.password"
    }
}

/// The first word of a server's error answer; `None` for every error of another origin.
pub(crate) fn server_code(error: &RedisError) -> Option<String> {
    match error.kind() {
        ErrorKind::Server(_) | ErrorKind::Extension => Some(error.code().unwrap_or("ERR").to_owned()),
        _ => None,
    }
}

/// A server's error answer as it was sent.
pub(crate) fn server_text(error: &RedisError) -> String {
    match (error.code(), error.detail()) {
        (Some(code), Some(detail)) => format!("{code} {detail}"),
        _ => error.to_string(),
    }
}

/// Whether a server says that it takes no writes; Redis 6.2 wraps what a script's command was refused with into an
/// error of the script.
pub(crate) fn is_read_only(error: &RedisError) -> bool {
    error.kind() == ErrorKind::Server(ServerErrorKind::ReadOnly) || server_text(error).contains("-READONLY")
}
