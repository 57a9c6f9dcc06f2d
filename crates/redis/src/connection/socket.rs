//! TCP sockets: connecting to a host with several addresses, keep-alive, and signs of life.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

/// The head start of each address over the next one (RFC 8305, section 5).
const HEAD_START: Duration = Duration::from_millis(250);
/// Shorter than the idle timeout of common NAT gateways and load balancers.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 3;
/// Enough for the error with which a server refuses a connection.
const MAX_FIRST_LINE_BYTES: usize = 128;

/// Connects to the first address that accepts. The caller must apply `time_limit`.
///
/// The attempts overlap, so that an address that drops packets does not use up the time limit.
///
/// # Errors
/// Returns the last attempt's error if all have failed.
pub async fn connect(addresses: &[SocketAddr], time_limit: Duration) -> io::Result<TcpStream> {
    let count = u32::try_from(addresses.len()).unwrap_or(u32::MAX).max(1);
    let head_start = HEAD_START.min(time_limit / 2 / count);
    let mut untried = addresses.iter().copied();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
    loop {
        attempts.extend(untried.next().map(TcpStream::connect));
        tokio::select! {
            finished = attempts.next() => match finished {
                Some(Ok(socket)) => return configure(socket),
                Some(Err(error)) => last_error = error,
                None => return Err(last_error),
            },
            () = sleep(head_start), if untried.len() > 0 => {}
        }
    }
}

fn configure(socket: TcpStream) -> io::Result<TcpStream> {
    socket.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    // Some sandboxes lack these options, and the connection works without them.
    if let Err(error) = SockRef::from(&socket).set_tcp_keepalive(&keepalive) {
        tracing::debug!(%error, "cannot enable TCP keep-alive");
    }
    Ok(socket)
}

/// The time at which a socket last received data. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct LastRead(Arc<Mutex<Instant>>);

impl LastRead {
    pub(crate) fn get(&self) -> Instant {
        *self.0.lock()
    }
}

/// How far an attempt to connect has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    #[default]
    Unreached,
    /// The port has accepted the TCP connection.
    Accepted,
    /// The server has sent data.
    Answered,
    /// The connection was ready for commands.
    Established,
}

/// The furthest stage that any attempt of a dialer has reached. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contact(Arc<Mutex<Stage>>);

impl Contact {
    pub(crate) fn stage(&self) -> Stage {
        *self.0.lock()
    }

    pub(crate) fn reach(&self, stage: Stage) {
        let mut furthest = self.0.lock();
        *furthest = stage.max(*furthest);
    }
}

/// The beginning of the first data that a socket received. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct FirstLine(Arc<OnceLock<String>>);

impl FirstLine {
    /// Returns the message, if the line is an error reply.
    pub(crate) fn error(&self) -> Option<&str> {
        self.0.get()?.strip_prefix('-')
    }

    fn record(&self, received: &[u8]) {
        self.0.get_or_init(|| {
            let beginning = String::from_utf8_lossy(&received[..received.len().min(MAX_FIRST_LINE_BYTES)]);
            beginning.chars().take_while(|character| !character.is_control()).collect()
        });
    }
}

/// A stream that records when it receives data, which tells a slow reply from a missing one.
pub(crate) struct Monitored<S> {
    stream: S,
    last_read: LastRead,
    first_line: FirstLine,
    /// Taken when the first data arrives.
    contact: Option<Contact>,
}

impl<S> Monitored<S> {
    pub(crate) fn new(stream: S, first_line: FirstLine, contact: Contact) -> (Self, LastRead) {
        let last_read = LastRead(Arc::new(Mutex::new(Instant::now())));
        (Monitored { stream, last_read: last_read.clone(), first_line, contact: Some(contact) }, last_read)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Monitored<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() > filled {
            *self.last_read.0.lock() = Instant::now();
            self.first_line.record(&buffer.filled()[filled..]);
            if let Some(contact) = self.contact.take() {
                contact.reach(Stage::Answered);
            }
        }
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Monitored<S> {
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

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod real_time {
    use tokio::net::{TcpListener, TcpSocket};
    use tokio::time::timeout;

    use super::*;

    fn bound() -> TcpSocket {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket
    }

    #[tokio::test]
    async fn skips_unusable_addresses_and_enables_keepalive() {
        // A listener drops new connections silently once its backlog is full.
        let full = bound().listen(1).unwrap();
        let silent = full.local_addr().unwrap();
        let mut backlog = Vec::new();
        while let Ok(queued) = timeout(Duration::from_millis(100), TcpStream::connect(silent)).await {
            backlog.push(queued.unwrap());
        }
        let refusing = bound();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let working = listener.local_addr().unwrap();
        let addresses = [silent, refusing.local_addr().unwrap(), silent, working];
        let time_limit = Duration::from_secs(2);

        let socket = timeout(time_limit, connect(&addresses, time_limit)).await.unwrap().unwrap();

        assert_eq!(socket.peer_addr().unwrap(), working);
        assert!(SockRef::from(&socket).keepalive().unwrap());
        assert_eq!(SockRef::from(&socket).tcp_keepalive_time().unwrap(), KEEPALIVE_IDLE);
    }
}
