//! A TCP connection on which only the end of the process sends FIN (ADR 0021).
//!
//! The coordinator reassigns a member's shards when it reads that FIN. Every way of closing the
//! connection from within the process must therefore send a reset instead.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rsc_protocol::will::{KEEPALIVE, KEEPALIVE_PROBES};
use socket2::{SockRef, Socket, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};

/// Has another process keep a descriptor of a will's socket, until the result is dropped.
pub(crate) type ShareSocket = dyn Fn(std::net::TcpStream) -> io::Result<Box<dyn Send + Sync>> + Send + Sync;

/// Keeps the connection open, and resets it when dropped. It needs no runtime.
///
/// It owns a second descriptor of the socket, so closing the stream's descriptor first sends nothing.
pub(super) struct ResetGuard {
    socket: Option<Socket>,
    /// The result of [`ShareSocket`]. It is dropped once the last close is sure to be a reset.
    shared: Option<Box<dyn Send + Sync>>,
}

impl Drop for ResetGuard {
    fn drop(&mut self) {
        // A linger time of zero turns the close into a reset. It cannot be set in advance, because
        // it would also apply to the kernel's close at the end of the process.
        if let Some(socket) = self.socket.take()
            && socket.set_linger(Some(Duration::ZERO)).is_err()
        {
            std::mem::forget((socket, self.shared.take()));
        }
    }
}

/// The stream of a will's connection.
pub(super) struct WillSocket {
    stream: TcpStream,
    guard: Arc<ResetGuard>,
}

impl WillSocket {
    /// Connects with the segment size by which the coordinator tells a member from a proxy.
    ///
    /// # Errors
    /// `Unsupported` if the system cannot set that size.
    pub(super) async fn connect(address: SocketAddr, share: Option<&ShareSocket>) -> io::Result<Self> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        let options = SockRef::from(&socket);
        set_segment_size(&options).map_err(|error| io::Error::new(io::ErrorKind::Unsupported, error))?;
        // This also keeps NAT tables from forgetting the idle connection.
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
        options.set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_PROBES))?;
        options.set_tcp_nodelay(true)?;
        let shared = share.map(|share| share(options.try_clone()?.into())).transpose()?;
        let guard = Arc::new(ResetGuard { socket: Some(options.try_clone()?), shared });
        Ok(WillSocket { stream: socket.connect(address).await?, guard })
    }

    /// Returns the segment size that is in effect. The other end of a direct connection has the same.
    #[cfg(unix)]
    pub(super) fn segment_size(&self) -> io::Result<u32> {
        SockRef::from(&self.stream).tcp_mss()
    }

    #[cfg(not(unix))]
    pub(super) fn segment_size(&self) -> io::Result<u32> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns a guard that keeps the connection open even after this stream is dropped.
    pub(super) fn guard(&self) -> Arc<ResetGuard> {
        Arc::clone(&self.guard)
    }
}

#[cfg(unix)]
fn set_segment_size(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_mss(rsc_protocol::will::SEGMENT_SIZE)
}

#[cfg(not(unix))]
fn set_segment_size(_: &Socket) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

impl AsyncRead for WillSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for WillSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    /// Does nothing, because a shutdown would send FIN.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
