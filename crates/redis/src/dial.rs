//! Opening one connection: socket, TLS, login, and a look at whether the server is of the configured kind.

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

/// How many requests may wait for the socket. redis-rs' default of 50 is less than the groups that share a
/// connection.
const MAX_QUEUED_REQUESTS: usize = 1024;

/// Where a server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// A TCP port, with TLS or without as the [`Dialer`] says.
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

/// What a server has to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKind {
    /// One that holds data, and no part of a cluster.
    Standalone,
    /// The same, and a master.
    Master,
    /// A node of a cluster.
    ClusterNode,
    /// A sentinel.
    Sentinel,
    /// Whatever it is: somebody wants to look at it.
    Any,
}

/// How connections to servers of one sort are opened.
#[derive(Debug)]
pub struct Dialer {
    /// User, password and database.
    pub login: RedisConnectionInfo,
    /// What `CLIENT LIST` shows.
    pub client_name: String,
    /// `None`: in clear.
    pub tls: Option<Tls>,
    /// How long one attempt may take.
    pub connect_timeout: Duration,
    /// Where connections live, whoever asked for them first.
    pub runtime: Handle,
    /// What the servers have to be.
    pub kind: ServerKind,
    /// What servers that hold data are given, so that the first call of a script is sent once, as a hash.
    pub scripts: Vec<&'static str>,
    /// Every connection asks what the server calls it, so that what blocks on it can be ended ([`Servers::unblock`]).
    ///
    /// [`Servers::unblock`]: crate::Servers::unblock
    pub fetch_client_id: bool,
    /// Failures to connect are told by whoever asks for the connection, and not on the log: while somebody looks whether
    /// everything is there, one sentence is enough.
    pub suppress_warnings: Arc<AtomicBool>,
    /// How settings are called in what people are told.
    pub name_style: SettingNameStyle,
    /// Who was found where a server hung up on us, by address, until a connection comes about there.
    pub(crate) probe_cache: Mutex<HashMap<Address, CachedProbe>>,
}

/// A connection that was opened.
pub(crate) struct Established {
    pub(crate) connection: MultiplexedConnection,
    pub(crate) driver: Driver,
    /// What the server calls it (`CLIENT ID`); unknown to a user who may not ask.
    pub(crate) client_id: Option<i64>,
}

/// The task that reads and writes a connection's socket; ends with the last user of the connection.
#[derive(Debug)]
pub(crate) struct Driver(JoinHandle<()>);

impl Driver {
    /// Whether the connection is over.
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
    /// Opens a connection. The caller bounds the time.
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
            // redis-rs hangs up on an answer that it does not understand, and does not always say so.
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

    /// Looks who it is that hangs up on us; `None`: nobody who could be told from a Redis.
    async fn diagnose_peer(&self, address: &Address, endpoint: &Endpoint) -> Option<RedisClientError> {
        let cached = self.probe_cache().get(address).filter(|probed| probed.is_fresh()).cloned();
        let result = match cached {
            Some(probed) => probed.result,
            None => {
                // The rest is for the way there.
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
        // With TLS 1.3 a server refuses our certificate after the handshake, while we are writing already: the alert that
        // says so is lost with the failed write, and is heard by reading alone, which this begins with.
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

    /// A Redis without TLS takes our greeting for the beginning of a command and waits for its end. While nothing comes it is
    /// looked at in clear.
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
        // Timeouts are set per request; redis-rs' own default would cut every answer at 500 ms.
        let config = AsyncConnectionConfig::new()
            .set_response_timeout(Some(self.connect_timeout))
            .set_connection_timeout(None)
            .set_pipeline_buffer_size(MAX_QUEUED_REQUESTS);
        let (connection, driver) =
            MultiplexedConnection::new_with_config(&self.login, socket, config).await?;
        Ok((connection, Driver(tokio::spawn(driver))))
    }

    /// Gives the connection its name and the server the scripts, so that the first commit after a restart of
    /// either is sent once, as a hash and arguments; and looks whether the server is what it has to be. What the
    /// server refuses here (it may be loading, or the user not be allowed to) shows again, and clearer, in the
    /// first call that needs it.
    ///
    /// Returns what the server calls the connection, if it tells.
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
        // A greeting that begins like Redis' OK is taken for the answer to something, and what follows knows no command at all.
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

    /// Refuses a server of another kind than the configuration says.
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

/// What a Redis says that has reached `maxclients`.
const MAX_CLIENTS_MESSAGE: &str = "max number of clients";

/// What is said of whoever does not answer like a Redis.
const NOT_REDIS: &str = "not in the language of Redis";

/// What somebody says to a command that Redis answers with `OK`: an echo of our own words, or a greeting that begins like it.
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

/// Why no connection came about.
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
