//! The HTTP server behind `--listen` and `--status-listen`.
//!
//! Whenever the server is full, it closes the connections that have sent no acceptable request. Unlike
//! the coordinator, it closes no other: the caller of an interrupted publish cannot tell whether its
//! messages were written. New connections wait instead.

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
use socket2::{Socket, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use super::counter::Counter;
use crate::listener::{self, CLOSE_TIMEOUT, PEER_TIMEOUT};

/// Binds the `address` that was given with `flag`.
pub fn bind(flag: &str, address: SocketAddr) -> anyhow::Result<TcpListener> {
    // A protected connection is never closed to make room, so the kernel must notice a vanished peer.
    let probe_peers =
        |socket: &Socket| socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(PEER_TIMEOUT));
    listener::bind(address, probe_peers).with_context(|| format!("{flag}: cannot listen on {address}"))
}

/// The open connections of one server.
pub struct Connections {
    limit: usize,
    grace: Duration,
    open: Counter,
    /// The peers of the connections that are closed to make room.
    unprotected: Mutex<HashSet<SocketAddr>>,
    filled: Notify,
}

impl Connections {
    /// Allows `limit` connections. At that number, the unprotected ones older than `grace` are closed.
    pub fn new(limit: usize, grace: Duration) -> Arc<Self> {
        Arc::new(Connections {
            limit,
            grace,
            open: Counter::default(),
            unprotected: Mutex::default(),
            filled: Notify::new(),
        })
    }

    /// Returns the number of open connections.
    pub fn count(&self) -> usize {
        self.open.get()
    }

    /// Keeps the connection of `request` from being closed to make room.
    pub fn protect(&self, request: &HttpRequest) {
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
pub fn serve(
    socket: TcpListener,
    connections: Arc<Connections>,
    keep_alive: KeepAlive,
    shutdown_timeout: Duration,
    routes: impl Fn(&mut ServiceConfig) + Clone + Send + 'static,
) -> std::io::Result<Server> {
    let builder = listener::server(1, connections.limit, shutdown_timeout);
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
