//! Builds a client and its I/O runtime from settings.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::client::RedisClient;
use crate::config::address::{Address, Endpoint};
use crate::config::login::Login;
use crate::config::settings::{ConnectionSettings, RedisMode, ResolvedSettings};
use crate::config::tls::Tls;
use crate::connection::dial::{Dialer, ServerKind};
use crate::connection::pool::Node;
use crate::connection::reconnect::{Connection, Target};
use crate::connection::runtime::IoRuntime;
use crate::connection::socket::Contact;
use crate::error::{InvalidValue, Setting, SettingsError};
use crate::topology::cluster::Cluster;
use crate::topology::sentinel::Sentinels;

/// A connection that has received nothing for this long is checked before it is used.
const CHECK_AFTER_IDLE: Duration = Duration::from_secs(5);

/// A Redis client together with the resources that it depends on.
#[derive(Debug)]
pub struct Deployment {
    /// The client for the data servers.
    pub client: RedisClient,
    /// The sentinels, in sentinel mode.
    pub sentinels: Option<Arc<Sentinels>>,
    /// Connects to any server without checking its mode. Used for diagnostics.
    pub inspection_dialer: Arc<Dialer>,
    /// The endpoints of the configured URLs.
    pub endpoints: Vec<Endpoint>,
    /// Dropping this closes all shared connections.
    pub io_runtime: IoRuntime,
    /// See [`Dialer::suppress_warnings`].
    pub suppress_warnings: Arc<AtomicBool>,
}

impl Deployment {
    /// Creates a client that connects on first use.
    ///
    /// # Errors
    /// Fails if the settings are invalid or the I/O thread cannot be started.
    pub fn new(settings: &ConnectionSettings) -> Result<Self, SettingsError> {
        Self::with_idle_check(settings, CHECK_AFTER_IDLE)
    }

    /// Like [`Self::new`], but checks a connection before its use only once it has received nothing for
    /// `check_after_idle`. That saves a round trip for a caller that can recover a lost reply.
    ///
    /// # Errors
    /// See [`Self::new`].
    pub fn with_idle_check(
        settings: &ConnectionSettings,
        check_after_idle: Duration,
    ) -> Result<Self, SettingsError> {
        let ResolvedSettings { servers: configured, login, tls, mappings } = settings.resolve()?;
        if settings.skips_verification() {
            tracing::warn!("redis certificate verification is disabled; the server is not authenticated");
        }
        let io_runtime = IoRuntime::start("rsc-redis")?;
        let runtime = io_runtime.handle().clone();
        let suppress_warnings = Arc::<AtomicBool>::default();
        let dialer = |login: Login, kind: ServerKind, tls: Option<Tls>| {
            Arc::new(Dialer {
                login,
                client_name: client_name(&settings.client_name),
                tls,
                connect_timeout: settings.connect_timeout,
                runtime: runtime.clone(),
                kind,
                scripts: settings.scripts.clone(),
                suppress_warnings: Arc::clone(&suppress_warnings),
                names: settings.names,
                check_after_idle,
                last_failure: parking_lot::Mutex::default(),
                contact: Contact::default(),
                expected_claim: parking_lot::Mutex::default(),
                probe_cache: parking_lot::Mutex::default(),
                leader: parking_lot::Mutex::default(),
                confirmed_offsets: parking_lot::Mutex::default(),
                inbox: None,
            })
        };
        let connections = settings.connections;
        let inspection_dialer = dialer(login.clone(), ServerKind::Any, tls.clone());
        let endpoints = configured.iter().map(|(endpoint, _)| endpoint.clone()).collect();
        let mut sentinel_set = None;
        let client = match &settings.mode {
            RedisMode::Standalone => {
                let Some((endpoint, _)) = configured.into_iter().next() else {
                    return Err(settings.invalid(Setting::Urls, InvalidValue::NoUrl));
                };
                RedisClient::Single(Arc::new(Node::new(
                    &dialer(login, ServerKind::Standalone, tls),
                    &Target::Server(endpoint),
                    connections,
                )))
            }
            RedisMode::Cluster => {
                let seeds = configured
                    .into_iter()
                    .map(|(endpoint, _)| tcp(settings, endpoint))
                    .collect::<Result<_, _>>()?;
                let dialer = dialer(login, ServerKind::ClusterNode, tls);
                RedisClient::Cluster(Arc::new(Cluster::new(dialer, seeds, mappings, connections)))
            }
            RedisMode::Sentinel { master } => {
                let sentinel_connections = configured
                    .into_iter()
                    .map(|(endpoint, login)| {
                        let target = Target::Server(Endpoint::Tcp(tcp(settings, endpoint)?));
                        Ok(Arc::new(Connection::new(
                            dialer(login, ServerKind::Sentinel, tls.clone()),
                            target,
                        )))
                    })
                    .collect::<Result<_, SettingsError>>()?;
                let query_timeout = settings.connect_timeout / 2;
                let master_dialer = dialer(login, ServerKind::Master, tls);
                let sentinels = Arc::new(Sentinels::new(
                    sentinel_connections,
                    master.clone(),
                    mappings,
                    query_timeout,
                    Arc::clone(&master_dialer),
                ));
                let target = Target::Master(sentinels.clone());
                sentinel_set = Some(Arc::clone(&sentinels));
                let node = Arc::new(Node::new(&master_dialer, &target, connections));
                runtime.spawn(Sentinels::watch(Arc::downgrade(&sentinels), Arc::downgrade(&node)));
                runtime.spawn(Sentinels::watch_replicas(Arc::downgrade(&sentinels)));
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

/// Rejects Unix sockets: cluster nodes and sentinels announce each other by TCP address.
fn tcp(settings: &ConnectionSettings, endpoint: Endpoint) -> Result<Address, SettingsError> {
    match endpoint {
        Endpoint::Tcp(address) => Ok(address),
        Endpoint::Unix(path) => {
            Err(settings.invalid(Setting::Urls, InvalidValue::UnsupportedAddress(path.display().to_string())))
        }
    }
}

/// Replaces the characters that `CLIENT SETNAME` rejects.
fn client_name(name: &str) -> String {
    let printable = |character: char| if character.is_ascii_graphic() { character } else { '-' };
    name.chars().map(printable).collect()
}
