//! Listening sockets.

use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use anyhow::Context;
use socket2::{SockRef, TcpKeepalive};

/// The kernel closes a connection whose peer has vanished, or accepts no data, for this long.
const PEER_TIMEOUT: Duration = Duration::from_secs(15);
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
