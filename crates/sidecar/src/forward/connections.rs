//! The HTTP/1.1 connections to one application.
//!
//! A general client parses the URL, looks up its pool and prepares for redirects and retries on every
//! request. That takes more CPU time than the rest of a small message's delivery.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use url::Url;

/// Allows two SYN retransmissions, which occur when the application's accept queue is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Far below any server's keep-alive timeout. A request that crosses the server's closing of an idle
/// connection could not be told from one that crashed its handler.
const IDLE_TIMEOUT: Duration = Duration::from_millis(250);
/// A request blocks its key until its connection ends, so TCP must notice a host that has disappeared.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 3;

type Sender = SendRequest<WithdrawableBody>;

/// Opens a connection for each concurrent request, and reuses it for a short time.
pub(super) struct Connections {
    /// Any URL of the server.
    url: Url,
    /// The most recently used connection is last.
    idle: Mutex<Vec<Idle>>,
    became_idle: Notify,
}

struct Idle {
    sender: Sender,
    since: Instant,
}

impl Idle {
    fn is_fresh(&self) -> bool {
        self.since.elapsed() < IDLE_TIMEOUT
    }
}

/// Why a request has no response.
#[derive(Debug)]
pub(super) enum SendError {
    /// Nothing was sent.
    Connect(io::Error),
    /// The application may have received the request.
    NoResponse(hyper::Error),
}

impl Connections {
    /// Prepares requests to the host and port of `url`, without connecting.
    pub(super) fn new(url: Url) -> Arc<Self> {
        let connections = Arc::new(Connections { url, idle: Mutex::default(), became_idle: Notify::new() });
        let weak = Arc::downgrade(&connections);
        // An idle connection would block a single-threaded server.
        tokio::spawn(async move {
            while let Some(connections) = weak.upgrade() {
                connections.idle.lock().retain(Idle::is_fresh);
                drop(connections);
                sleep(IDLE_TIMEOUT).await;
            }
        });
        connections
    }

    /// Sends `request`, and waits for the head of the response.
    pub(super) async fn send(
        self: Arc<Self>,
        mut request: Request<WithdrawableBody>,
    ) -> Result<Response, SendError> {
        loop {
            let (mut sender, is_reused) = match self.take_idle() {
                Some(sender) => (sender, true),
                None => Box::pin(self.open_or_take_idle()).await.map_err(SendError::Connect)?,
            };
            let mut error = match sender.try_send_request(request).await {
                Ok(response) => return Ok(Response { response, sender: Some(sender), connections: self }),
                Err(error) => error,
            };
            // hyper returns the request if the connection has closed before any of it was written.
            match error.take_message() {
                Some(unsent) if is_reused => request = unsent,
                _ => return Err(SendError::NoResponse(error.into_error())),
            }
        }
    }

    /// Opens a TCP connection.
    pub(super) async fn connect(&self) -> io::Result<TcpStream> {
        let addresses = rsc_client::http::resolve(&self.url).await.map_err(io::Error::other)?;
        timeout(CONNECT_TIMEOUT, rsc_redis::connect_tcp(&addresses, CONNECT_TIMEOUT)).await?
    }

    /// A connection that is not ready has closed, or is still busy with its last request.
    fn take_idle(&self) -> Option<Sender> {
        let mut idle = self.idle.lock();
        let position = idle.iter().rposition(|idle| idle.sender.is_ready())?;
        Some(idle.remove(position)).filter(Idle::is_fresh).map(|idle| idle.sender)
    }

    /// Returns a connection, and whether it has been used before.
    ///
    /// While the application's accept queue is full, another request can end long before a connection opens.
    async fn open_or_take_idle(&self) -> io::Result<(Sender, bool)> {
        let mut opening = pin!(timeout(CONNECT_TIMEOUT, self.open()));
        loop {
            tokio::select! {
                biased;
                opened = &mut opening => return Ok((opened??, false)),
                () = self.became_idle.notified() => {}
            }
            if let Some(sender) = self.take_idle() {
                return Ok((sender, true));
            }
        }
    }

    async fn open(&self) -> io::Result<Sender> {
        let socket = self.connect().await?;
        // Some sandboxes lack these options, and the connection works without them.
        if let Err(error) = configure(&socket) {
            tracing::debug!(%error, "cannot set the options of a socket");
        }
        let (sender, connection) = handshake(TokioIo::new(socket)).await.map_err(io::Error::other)?;
        // The request that an error affects reports it.
        tokio::spawn(connection);
        Ok(sender)
    }
}

fn configure(socket: &TcpStream) -> io::Result<()> {
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_INTERVAL)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    SockRef::from(socket).set_tcp_keepalive(&keepalive)?;
    // Keep-alive does not apply while sent data is unacknowledged.
    #[cfg(target_os = "linux")]
    SockRef::from(socket).set_tcp_user_timeout(Some(2 * KEEPALIVE_INTERVAL))?;
    Ok(())
}

/// A response. Dropping it frees its connection, which closes unless the body has arrived.
pub(super) struct Response {
    response: hyper::Response<Incoming>,
    /// Taken on drop.
    sender: Option<Sender>,
    connections: Arc<Connections>,
}

impl Response {
    pub(super) fn status(&self) -> StatusCode {
        self.response.status()
    }

    pub(super) fn headers(&self) -> &HeaderMap {
        self.response.headers()
    }

    /// Returns the next part of the body, or `None` at its end.
    pub(super) async fn chunk(&mut self) -> hyper::Result<Option<Bytes>> {
        let frame = poll_fn(|context| Pin::new(self.response.body_mut()).poll_frame(context)).await;
        // The other kind of frame has trailers.
        Ok(frame.transpose()?.map(|frame| frame.into_data().unwrap_or_default()))
    }
}

impl Drop for Response {
    fn drop(&mut self) {
        if let Some(sender) = self.sender.take().filter(|sender| !sender.is_closed()) {
            self.connections.idle.lock().push(Idle { sender, since: Instant::now() });
            self.connections.became_idle.notify_one();
        }
    }
}

/// A request body that a cancellation can take back until the connection has read it.
#[derive(Clone)]
pub(super) struct WithdrawableBody(Arc<Mutex<Option<Bytes>>>);

impl WithdrawableBody {
    pub(super) fn new(bytes: Vec<u8>) -> Self {
        WithdrawableBody(Arc::new(Mutex::new(Some(bytes.into()))))
    }

    pub(super) fn take(&self) -> Option<Bytes> {
        self.0.lock().take()
    }
}

impl Body for WithdrawableBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.take().map(|bytes| Ok(Frame::data(bytes))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0.lock().as_ref().map_or(0, Bytes::len) as u64)
    }
}

#[cfg(test)]
mod real_time {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
    const TIMEOUT: Duration = Duration::from_secs(30);

    async fn listen() -> (TcpListener, Arc<Connections>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        (listener, Connections::new(url))
    }

    /// Sends a request, and answers it on the connection that `socket` yields. Returns that connection.
    async fn exchange(connections: &Arc<Connections>, socket: impl Future<Output = TcpStream>) -> TcpStream {
        let post = async {
            let request = Request::post("/").body(WithdrawableBody::new(b"!".to_vec())).unwrap();
            let mut response = Arc::clone(connections).send(request).await.unwrap();
            while response.chunk().await.unwrap().is_some() {}
        };
        let answer = async {
            let mut socket = socket.await;
            while socket.read_u8().await.unwrap() != b'!' {}
            socket.write_all(OK.as_bytes()).await.unwrap();
            socket
        };
        timeout(TIMEOUT, async { tokio::join!(post, answer).1 }).await.unwrap()
    }

    async fn accept(listener: &TcpListener) -> TcpStream {
        listener.accept().await.unwrap().0
    }

    #[tokio::test]
    async fn connection_is_reused_and_closed_once_it_is_idle() {
        let (listener, connections) = listen().await;
        let socket = exchange(&connections, accept(&listener)).await;
        let mut socket = exchange(&connections, async { socket }).await;

        let received = timeout(TIMEOUT, socket.read(&mut [0])).await.unwrap().unwrap();
        assert_eq!(received, 0);
    }

    #[tokio::test]
    async fn connection_that_the_application_has_closed_is_replaced() {
        let (listener, connections) = listen().await;
        let mut socket = exchange(&connections, accept(&listener)).await;
        socket.shutdown().await.unwrap();
        socket.read_to_end(&mut Vec::new()).await.unwrap();

        exchange(&connections, accept(&listener)).await;
    }
}
