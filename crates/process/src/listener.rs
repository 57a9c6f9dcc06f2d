//! The socket and the server settings that all HTTP servers of `rsc` share.
//!
//! None of them uses actix's `HttpServer`, which limits only the first request head of a connection,
//! and stops accepting while too many connections or TLS handshakes are stalled. Each server makes
//! room in its own way, because the coordinator may interrupt a request and the sidecar may not.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use actix_server::{Server, ServerBuilder};
use socket2::{Domain, Protocol, Socket, Type};

/// How long to drain a closing connection, so that a client still sending a rejected body can read
/// the response.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// On Linux, the kernel closes a connection whose peer accepts no data for this long.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(15);
/// The most connections that the kernel queues for a server.
const BACKLOG: i32 = 2_048;

/// Listens on `address`. `configure` adds socket options, which the connections inherit.
///
/// # Errors
/// Fails if the address cannot be bound, or if an option cannot be set.
pub fn bind(address: SocketAddr, configure: fn(&Socket) -> io::Result<()>) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.set_tcp_nodelay(true)?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(PEER_TIMEOUT))?;
    configure(&socket)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Returns a server that leaves signals to the caller.
///
/// A graceful stop waits up to `shutdown_timeout` for the running requests.
pub fn server(workers: usize, connections_per_worker: usize, shutdown_timeout: Duration) -> ServerBuilder {
    Server::build()
        .workers(workers)
        .max_concurrent_connections(connections_per_worker)
        .shutdown_timeout(shutdown_timeout.as_secs().saturating_add(1))
        .disable_signals()
}
