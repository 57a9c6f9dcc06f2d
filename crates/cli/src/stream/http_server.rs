//! The HTTP server behind `--listen` and `--status-listen`.
//!
//! actix's `HttpServer` stops accepting at its connection limit, so silent connections would keep
//! every other client waiting. This server closes them whenever it is full.

use std::collections::HashSet;
use std::net::{SocketAddr, TcpListener};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix_http::{HttpService, KeepAlive};
use actix_server::Server;
use actix_service::{Service, ServiceFactory, fn_factory, fn_service, map_config};
use actix_web::dev::AppConfig;
use actix_web::web::ServiceConfig;
use actix_web::{App, HttpRequest};
use anyhow::Context;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use super::counter::Counter;

/// The kernel closes a connection whose peer has vanished, or accepts no data, for this long.
const PEER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the rest of a rejected body is discarded, so that its sender can read the response.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const BACKLOG: i32 = 2_048;

/// Binds the `address` that was given with `flag`. Connections inherit the socket's options.
pub(super) fn bind(flag: &str, address: SocketAddr) -> anyhow::Result<TcpListener> {
    let listen = || {
        let listener = TcpListener::bind(address)?;
        let socket = SockRef::from(&listener);
        socket.set_tcp_nodelay(true)?;
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(PEER_TIMEOUT))?;
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(Some(PEER_TIMEOUT))?;
        socket.listen(BACKLOG)?;
        std::io::Result::Ok(listener)
    };
    listen().with_context(|| format!("{flag}: cannot listen on {address}"))
}

/// The open connections of one server.
pub(super) struct Connections {
    limit: usize,
    grace: Duration,
    open: Counter,
    /// The peers of the connections that are closed to make room.
    unprotected: Mutex<HashSet<SocketAddr>>,
    filled: Notify,
}

impl Connections {
    /// Allows `limit` connections. At that number, the unprotected ones older than `grace` are closed.
    pub(super) fn new(limit: usize, grace: Duration) -> Arc<Self> {
        Arc::new(Connections {
            limit,
            grace,
            open: Counter::default(),
            unprotected: Mutex::default(),
            filled: Notify::new(),
        })
    }

    pub(super) fn count(&self) -> usize {
        self.open.get()
    }

    /// Keeps the connection of `request` from being closed to make room.
    pub(super) fn protect(&self, request: &HttpRequest) {
        if let Some(peer) = request.peer_addr() {
            self.unprotected.lock().remove(&peer);
        }
    }

    /// Serves a connection until it ends or has to make room.
    async fn serve(&self, socket: TcpStream, http: &impl Service<(TcpStream, Option<SocketAddr>)>) {
        // A socket that was reset has no address.
        let Ok(peer) = socket.peer_addr() else { return };
        let _open = self.open.increment();
        self.unprotected.lock().insert(peer);
        if self.count() >= self.limit {
            self.filled.notify_waiters();
        }
        let mut serving = pin!(http.call((socket, Some(peer))));
        let has_ended = tokio::select! {
            biased;
            // An error is the client's fault, and actix has already responded to it.
            _ = &mut serving => true,
            () = self.full_after_grace() => false,
        };
        let is_protected = !self.unprotected.lock().remove(&peer);
        if is_protected && !has_ended {
            let _ = serving.await;
        }
    }

    async fn full_after_grace(&self) {
        tokio::time::sleep(self.grace).await;
        // All connections share one thread, so none can arrive between the check and the wait.
        if self.count() < self.limit {
            self.filled.notified().await;
        }
    }
}

/// Returns a server for `routes` with one thread. It runs once it is polled.
///
/// A graceful stop waits up to `shutdown_timeout` for the running requests.
pub(super) fn serve(
    socket: TcpListener,
    connections: Arc<Connections>,
    keep_alive: KeepAlive,
    shutdown_timeout: Duration,
    routes: impl Fn(&mut ServiceConfig) + Clone + Send + 'static,
) -> std::io::Result<Server> {
    let builder = Server::build()
        .workers(1)
        .max_concurrent_connections(connections.limit)
        .shutdown_timeout(shutdown_timeout.as_secs().saturating_add(1))
        .disable_signals();
    let shutdown = builder.graceful_shutdown_signal();
    let start_worker = move || {
        let shutdown = shutdown.clone();
        let connections = Arc::clone(&connections);
        let application = map_config(App::new().configure(routes.clone()), |()| AppConfig::default());
        let http = HttpService::build()
            .keep_alive(keep_alive)
            .client_disconnect_timeout(CLOSE_TIMEOUT)
            .graceful_shutdown_signal(move || {
                let shutdown = shutdown.clone();
                async move { shutdown.notified().await }
            })
            .h1(application);
        async move {
            let http = Rc::new(http.new_service(()).await?);
            let service = fn_service(move |socket: TcpStream| {
                let http = Rc::clone(&http);
                let connections = Arc::clone(&connections);
                async move {
                    connections.serve(socket, &*http).await;
                    Ok::<(), ()>(())
                }
            });
            ServiceFactory::<TcpStream>::new_service(&service, ()).await
        }
    };
    Ok(builder.listen("http", socket, move || fn_factory(start_worker.clone()))?.run())
}
