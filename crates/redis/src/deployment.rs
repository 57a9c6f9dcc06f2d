//! From settings to connections: what is dialled how, and on which thread connections live.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use ::redis::RedisConnectionInfo;
use tokio::runtime::{Handle, Runtime};

use super::address::Address;
use super::cluster::Cluster;
use super::dial::{Dialer, Endpoint, ServerKind};
use super::link::{Connection, Target};
use super::sentinel::Sentinels;
use super::servers::{Node, RedisClient, fixed};
use super::settings::{ConnectionSettings, RedisMode, ResolvedSettings, SettingsError};
use super::tls::Tls;

/// The thread on which connections live, but for those of threads that [keep their own](crate::keep_connections_here). Were they on the runtime of whoever called first, they would
/// end with it (an HTTP worker that is stopped at shutdown, say) while an actor elsewhere waits for its
/// commit, and answers would wait while that caller computes.
#[derive(Debug)]
pub struct IoRuntime(Option<Runtime>);

impl IoRuntime {
    fn start() -> Result<(Self, Handle), SettingsError> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("rsc-redis")
            .enable_all()
            .build()
            .map_err(|error| SettingsError::Thread(error.to_string()))?;
        let handle = runtime.handle().clone();
        Ok((IoRuntime(Some(runtime)), handle))
    }
}

impl Drop for IoRuntime {
    fn drop(&mut self) {
        // Waiting for the thread is forbidden where other tasks run.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Servers, and the thread of their connections.
#[derive(Debug)]
pub struct Deployment {
    /// The servers that hold the data.
    pub client: RedisClient,
    /// Who knows the master, in mode `sentinel`.
    pub sentinels: Option<Arc<Sentinels>>,
    /// For a look at any server, whatever it is.
    pub inspection_dialer: Arc<Dialer>,
    /// What the URLs name.
    pub endpoints: Vec<Endpoint>,
    /// Ends all connections with it.
    pub io_runtime: IoRuntime,
    /// See [`Dialer::is_quiet`].
    pub suppress_warnings: Arc<AtomicBool>,
}

impl Deployment {
    /// Nothing is connected yet.
    ///
    /// # Errors
    /// When the settings cannot work with any server.
    pub fn new(settings: &ConnectionSettings) -> Result<Self, SettingsError> {
        let ResolvedSettings { servers: configured, login, tls, mappings } = settings.resolve()?;
        let (io_runtime, runtime) = IoRuntime::start()?;
        let suppress_warnings = Arc::<AtomicBool>::default();
        let dialer = |login: RedisConnectionInfo, kind: ServerKind, tls: Option<Tls>| {
            Arc::new(Dialer {
                // `CLIENT SETINFO` (Redis 7.2) is of no use to us, and one right more that its log would miss.
                login: login.set_skip_set_lib_name(),
                client_name: client_name(&settings.client_name),
                tls,
                connect_timeout: settings.connect_timeout,
                runtime: runtime.clone(),
                kind,
                scripts: settings.scripts.clone(),
                fetch_client_id: settings.enable_unblock,
                suppress_warnings: Arc::clone(&suppress_warnings),
                name_style: settings.name_style,
                probe_cache: std::sync::Mutex::default(),
            })
        };
        let connections = settings.connections;
        let inspection_dialer = dialer(login.clone(), ServerKind::Any, tls.clone());
        let endpoints = configured.iter().map(|(endpoint, _)| endpoint.clone()).collect();
        let mut sentinel_set = None;
        let client = match &settings.mode {
            RedisMode::Standalone => {
                let Some((endpoint, _)) = configured.into_iter().next() else {
                    return Err(SettingsError::NoUrl);
                };
                RedisClient::Single(Arc::new(fixed(
                    &dialer(login, ServerKind::Standalone, tls),
                    endpoint,
                    connections,
                )))
            }
            RedisMode::Cluster => {
                let seeds =
                    configured.into_iter().map(|(endpoint, _)| tcp(endpoint)).collect::<Result<_, _>>()?;
                let dialer = dialer(login, ServerKind::ClusterNode, tls);
                RedisClient::Cluster(Arc::new(Cluster::new(dialer, seeds, mappings, connections)))
            }
            RedisMode::Sentinel { master } => {
                let sentinel_connections = configured
                    .into_iter()
                    .map(|(endpoint, login)| {
                        let target = Target::Server(Endpoint::Tcp(tcp(endpoint)?));
                        Ok(Arc::new(Connection::new(
                            dialer(login, ServerKind::Sentinel, tls.clone()),
                            target,
                        )))
                    })
                    .collect::<Result<_, SettingsError>>()?;
                let query_timeout = settings.connect_timeout / 2;
                let sentinels =
                    Arc::new(Sentinels::new(sentinel_connections, master.clone(), mappings, query_timeout));
                let target = Target::Master(Arc::clone(&sentinels));
                sentinel_set = Some(Arc::clone(&sentinels));
                let node = Arc::new(Node::new(&dialer(login, ServerKind::Master, tls), &target, connections));
                runtime.spawn(Sentinels::watch(Arc::downgrade(&sentinels), Arc::downgrade(&node)));
                RedisClient::Single(node)
            }
        };
        Ok(Deployment {
            client,
            sentinels: sentinel_set,
            inspection_dialer,
            endpoints,
            io_runtime,
            suppress_warnings,
        })
    }
}

/// Nodes of a cluster and sentinels tell of each other by address.
fn tcp(endpoint: Endpoint) -> Result<Address, SettingsError> {
    match endpoint {
        Endpoint::Tcp(address) => Ok(address),
        Endpoint::Unix(path) => {
            Err(SettingsError::Url(format!("{} is a socket of one server", path.display())))
        }
    }
}

/// A name that `CLIENT SETNAME` takes: printable ASCII without spaces.
fn client_name(name: &str) -> String {
    let printable = |character: char| if character.is_ascii_graphic() { character } else { '-' };
    name.chars().map(printable).collect()
}
