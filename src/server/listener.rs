//! Accepts connections and runs HTTP/1.1 on them.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix_http::{HttpService, KeepAlive};
use actix_rt::Arbiter;
use actix_service::{Service, ServiceFactory, map_config};
use actix_web::dev::AppConfig;
use actix_web::web::Data;
use anyhow::Context;
use futures_util::FutureExt;
use rsc_process::listener::{self, CLOSE_TIMEOUT};
use rustix::process::{Resource, getrlimit};
use socket2::Socket;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::metered_stream::{MeteredStream, Transport};
use super::{bootstrap, tls};
use crate::auth::Connection;
use crate::config::Config;
use crate::http::{self, AppState};
use crate::services::connections::{ConnectionTable, WatchedSocket};

/// File descriptors that are kept for Redis connections and files, up to a quarter of the limit.
const RESERVED_DESCRIPTORS: u64 = 512;
/// How many connections a worker accepts before its other tasks get a turn.
///
/// With more, new connections would delay the open ones. With fewer, a flood on the open ones would keep
/// new ones out.
const BATCH_SIZE: usize = 128;
/// The pause after the process has run out of descriptors or memory.
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// The running HTTP server. Dropping it stops the worker threads.
///
/// actix-server cannot be used, because it accepts connections faster than busy workers serve them.
pub(super) struct Listener {
    /// The bound address, with the actual port.
    pub(super) address: SocketAddr,
    pub(super) connections: Arc<ConnectionTable>,
    /// Also cancelled if a worker fails.
    stopping: CancellationToken,
    /// The tasks that use the listening socket, and the connections.
    tasks: TaskTracker,
    threads: Vec<Arbiter>,
}

impl Listener {
    /// Stops accepting, closes idle connections, and waits for the active ones.
    pub(super) async fn stop(&self) {
        self.stopping.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Returns once a worker has stopped accepting connections.
    pub(super) async fn stopped(&self) {
        self.stopping.cancelled().await;
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        for thread in &self.threads {
            let _was_running = thread.stop();
        }
    }
}

/// Binds `server.listen`, and starts the workers.
pub(super) fn listen(
    config: &Config,
    state: Data<AppState>,
    certificate: Option<&Arc<tls::Certificate>>,
) -> anyhow::Result<Listener> {
    let requested = config.server.listen;
    let failed = || format!("server.listen: cannot listen on {requested}");
    let socket = listener::bind(requested, limit_unsent_data).with_context(failed)?;
    let address = socket.local_addr().with_context(failed)?;
    socket.set_nonblocking(true).with_context(failed)?;
    // The lock is fair, so connections are spread over the workers.
    let socket = Arc::new(Mutex::new(TcpListener::from_std(socket).with_context(failed)?));
    let tls_config = certificate.map(tls::Certificate::server_config).transpose()?;
    let worker = Worker {
        state,
        connections: ConnectionTable::new(max_connections(config)),
        tls: tls_config.map(|config| TlsAcceptor::from(Arc::new(config))),
        stopping: CancellationToken::new(),
        tasks: TaskTracker::new(),
    };
    let threads = (0..bootstrap::http_workers(config)).map(|_| worker.start(Arc::clone(&socket))).collect();
    let Worker { connections, stopping, tasks, .. } = worker;
    Ok(Listener { address, connections, stopping, tasks, threads })
}

/// Returns `server.max-connections`, lowered to fit the open file limit.
fn max_connections(config: &Config) -> usize {
    let configured = u64::from(config.server.max_connections);
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let available = descriptors - RESERVED_DESCRIPTORS.min(descriptors / 4);
    if available < configured {
        tracing::info!(max_connections = available, "the open file limit is below server.max-connections");
    }
    usize::try_from(configured.min(available)).unwrap_or(usize::MAX)
}

/// Limits the unsent data per socket. The kernel would take megabytes, charged to our container.
#[cfg(target_os = "linux")]
fn limit_unsent_data(socket: &Socket) -> std::io::Result<()> {
    const MAX_UNSENT_BYTES: u32 = 64 << 10;

    socket.set_tcp_notsent_lowat(MAX_UNSENT_BYTES)
}

#[cfg(not(target_os = "linux"))]
fn limit_unsent_data(_socket: &Socket) -> std::io::Result<()> {
    Ok(())
}

/// Waits for a connection, and returns it with some of those that are queued behind it.
async fn accept_batch(listener: &TcpListener) -> Vec<(TcpStream, SocketAddr)> {
    let first = loop {
        match listener.accept().await {
            Ok(connection) => break connection,
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::error!(%error, "cannot accept a connection");
                tokio::time::sleep(ERROR_DELAY).await;
            }
        }
    };
    let queued = std::iter::from_fn(|| listener.accept().now_or_never()?.ok());
    std::iter::once(first).chain(queued).take(BATCH_SIZE).collect()
}

/// The state that each HTTP worker thread needs to serve connections.
#[derive(Clone)]
struct Worker {
    state: Data<AppState>,
    connections: Arc<ConnectionTable>,
    tls: Option<TlsAcceptor>,
    stopping: CancellationToken,
    tasks: TaskTracker,
}

impl Worker {
    /// Starts a thread that serves connections from `listener`.
    fn start(&self, listener: Arc<Mutex<TcpListener>>) -> Arbiter {
        let worker = self.clone();
        let running = self.tasks.token();
        let thread = Arbiter::new();
        thread.spawn_fn(move || {
            actix_rt::spawn(async move {
                let _running = running;
                let stopping = worker.stopping.clone();
                let _stop_all_on_failure = stopping.drop_guard_ref();
                stopping.run_until_cancelled(worker.accept(listener)).await;
            });
        });
        thread
    }

    /// Starts a task for each connection. Returns only if the application cannot be built.
    async fn accept(self, listener: Arc<Mutex<TcpListener>>) {
        let Ok(http) = self.http_service().await else { return };
        let shared = Rc::new((self, http));
        loop {
            let batch = accept_batch(&*listener.lock().await).await;
            for (socket, peer) in batch {
                let shared = Rc::clone(&shared);
                let running = shared.0.tasks.token();
                actix_rt::spawn(async move {
                    let _running = running;
                    let (worker, http) = &*shared;
                    worker.serve(socket, peer, http).await;
                });
            }
            // A new task runs after those that are ready now. `yield_now` would not wait for them all.
            let _turn = actix_rt::spawn(async {}).await;
        }
    }

    async fn http_service(&self) -> Result<impl Service<(MeteredStream, Option<SocketAddr>)> + use<>, ()> {
        self.state.coordinator.register_request_thread();
        // Each connection registers with its token, so the threads must not share one lock.
        let stopping = self.stopping.child_token();
        let application = map_config(http::application(self.state.clone()), |()| AppConfig::default());
        let factory = HttpService::build()
            // The connection table enforces these two time limits.
            .keep_alive(KeepAlive::Os)
            .client_request_timeout(Duration::ZERO)
            .client_disconnect_timeout(CLOSE_TIMEOUT)
            .graceful_shutdown_signal(move || stopping.clone().cancelled_owned())
            .on_connect_ext(|stream: &MeteredStream, data| {
                data.insert(Connection::default());
                data.insert(Arc::clone(&stream.connection));
                if let Some(watch) = &stream.fin_watch {
                    data.insert(Rc::clone(watch));
                }
            })
            .h1(application);
        factory.new_service(()).await
    }

    /// Serves a connection until it ends or the table closes it.
    async fn serve(
        &self,
        socket: TcpStream,
        peer: SocketAddr,
        http: &impl Service<(MeteredStream, Option<SocketAddr>)>,
    ) {
        let registration = self.connections.admit(self.tls.is_some());
        let connection = &registration.connection;
        let socket = WatchedSocket::new(socket);
        let fin_watch = socket.watch();
        let serving = async {
            // Let tokio poll the socket first. It would otherwise read the request, and miss that the client
            // has gone since.
            tokio::task::yield_now().await;
            // Boxed because every connection would otherwise reserve space for a handshake.
            let Some(transport) = Box::pin(self.handshake(socket)).await else { return };
            let stream = MeteredStream::new(transport, Arc::clone(connection), fin_watch);
            // An error is the client's fault, and actix has already responded to it.
            let _ended = http.call((stream, Some(peer))).await;
        };
        tokio::select! {
            biased;
            () = connection.closed() => {}
            () = serving => {}
        }
    }

    /// Negotiates TLS if it is configured. Returns `None` if that fails or the server stops.
    async fn handshake(&self, socket: WatchedSocket) -> Option<Box<dyn Transport>> {
        let Some(tls) = &self.tls else { return Some(Box::new(socket)) };
        tokio::select! {
            stream = tls.accept(socket) => Some(Box::new(stream.ok()?)),
            () = self.stopping.cancelled() => None,
        }
    }
}
