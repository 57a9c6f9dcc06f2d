//! Sends a last will on a connection of its own (protocol: "Last will").
//!
//! reqwest can neither set the socket's options nor promise how it closes, so this uses hyper directly.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue};
use hyper_util::rt::TokioIo;
use reqwest::{Body, Request, RequestBuilder, Response, StatusCode};
use rsc_protocol::will::WillRequest;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use url::{Position, Url};

use super::will_socket::{ResetGuard, ShareSocket, WillSocket};
use crate::connection::CoordinatorSettings;
use crate::error::StartError;
use crate::http::{self, Decoded, NoSuccess};

/// The time for one of the host's addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a will was not registered.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WillError {
    /// Another attempt would end in the same way.
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Failed(Box<dyn std::error::Error + Send + Sync>),
}

impl WillError {
    pub(crate) fn failed(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        WillError::Failed(cause.into())
    }
}

/// Opens the connections of a consumer's wills.
pub(crate) struct WillConnector {
    /// `None` if no coordinator URL uses TLS.
    #[cfg(feature = "https")]
    tls: Option<tokio_rustls::TlsConnector>,
    share: Option<Arc<ShareSocket>>,
}

/// A will that a coordinator holds. Dropping it cancels the will.
pub(crate) struct OpenWill {
    /// Reads the socket. It is not spawned, so it sends nothing once the will is dropped.
    connection: Fuse<BoxFuture<'static, ()>>,
    response: Response,
    guard: Arc<ResetGuard>,
}

impl WillConnector {
    #[cfg(feature = "https")]
    pub(crate) fn new(
        settings: &CoordinatorSettings,
        share: Option<Arc<ShareSocket>>,
    ) -> Result<Self, StartError> {
        let CoordinatorSettings { urls, ca_file, .. } = settings;
        let config = http::uses_tls(urls).then(|| http::tls_config(urls, ca_file.as_deref()));
        let config = config.transpose().map_err(|error| settings.ca_file_error(error))?;
        Ok(WillConnector { tls: config.map(|config| Arc::new(config).into()), share })
    }

    #[cfg(not(feature = "https"))]
    pub(crate) fn new(_: &CoordinatorSettings, share: Option<Arc<ShareSocket>>) -> Result<Self, StartError> {
        Ok(WillConnector { share })
    }

    /// Completes `request` with a will, and sends it straight to its host, whatever proxy the
    /// environment names.
    pub(crate) async fn open(&self, request: RequestBuilder, secret: &str) -> Result<OpenWill, WillError> {
        let mut request = request.build().map_err(|error| WillError::failed(error.without_url()))?;
        let url = request.url().clone();
        let socket = connect(&url, self.share.as_deref()).await?;
        let guard = socket.guard();
        let will = WillRequest::new(secret.to_owned(), socket.segment_size().map_err(WillError::failed)?);
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        *request.body_mut() = Some(serde_json::to_vec(&will).map_err(WillError::failed)?.into());
        #[cfg(feature = "https")]
        if let Some(tls) = self.tls.as_ref().filter(|_| url.scheme() == "https") {
            // In a URL, an IPv6 address has brackets.
            let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
            let name = host.to_owned().try_into().map_err(WillError::failed)?;
            let stream = tls.connect(name, socket).await.map_err(WillError::failed)?;
            return send(stream, guard, request).await;
        }
        send(socket, guard, request).await
    }
}

impl OpenWill {
    /// Waits until the coordinator no longer holds the will.
    pub(crate) async fn ended(&mut self) {
        tokio::select! {
            () = &mut self.connection => {}
            // The body is empty, so any result ends it.
            _ = self.response.chunk() => {}
        }
    }

    /// Keeps the will in force for `duration`, even if it and its runtime are dropped.
    pub(crate) fn keep_for(&self, duration: Duration) {
        let guard = Arc::clone(&self.guard);
        // Without the thread the will is cancelled, and the lease applies.
        let _ = std::thread::Builder::new().name("rsc-will".to_owned()).spawn(move || {
            std::thread::sleep(duration);
            drop(guard);
        });
    }
}

/// Tries each of the host's addresses in turn.
async fn connect(url: &Url, share: Option<&ShareSocket>) -> Result<WillSocket, WillError> {
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in http::resolve(url).await.map_err(WillError::failed)? {
        match timeout(CONNECT_TIMEOUT, WillSocket::connect(address, share)).await {
            Ok(Ok(socket)) => return Ok(socket),
            Ok(Err(error)) => last_error = error,
            Err(elapsed) => last_error = elapsed.into(),
        }
    }
    Err(match last_error.kind() {
        io::ErrorKind::Unsupported => {
            WillError::Refused(format!("failed to set the TCP segment size: {last_error}"))
        }
        _ => WillError::failed(last_error),
    })
}

async fn send(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    guard: Arc<ResetGuard>,
    request: Request,
) -> Result<OpenWill, WillError> {
    let request = to_origin_form(request)?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(WillError::failed)?;
    // The request and the body also report the connection's errors.
    let mut connection = connection.map(drop).boxed().fuse();
    let exchange = async {
        let response = sender.send_request(request).await.map_err(WillError::failed)?;
        check_status(response).await
    };
    let reading = async {
        (&mut connection).await;
        std::future::pending().await
    };
    let response = tokio::select! {
        response = exchange => response?,
        never = reading => never,
    };
    Ok(OpenWill { connection, response, guard })
}

/// Moves the URL's host into a header, as a connection pool would.
fn to_origin_form(request: Request) -> Result<hyper::Request<Body>, WillError> {
    let url: Url = request.url().clone();
    let host = HeaderValue::from_str(&url[Position::BeforeHost..Position::AfterPort]);
    let mut request = hyper::Request::try_from(request).map_err(WillError::failed)?;
    request.headers_mut().insert(HOST, host.map_err(WillError::failed)?);
    *request.uri_mut() =
        url[Position::BeforePath..Position::AfterQuery].parse().map_err(WillError::failed)?;
    Ok(request)
}

async fn check_status(response: hyper::Response<Incoming>) -> Result<Response, WillError> {
    let response = Response::from(response.map(Body::wrap));
    let status = response.status();
    // A coordinator's body has no length, because it lasts as long as the will.
    if status == StatusCode::OK && response.content_length().is_none() {
        return Ok(response);
    }
    let description = match http::decode::<NoSuccess>(response).await {
        Ok(Decoded::Error(error)) => format!("{}: {}", error.error_code, error.message),
        _ => format!("unexpected response with the status {status}"),
    };
    let may_pass = [StatusCode::UNAUTHORIZED, StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS];
    if status.is_server_error() || may_pass.contains(&status) {
        return Err(WillError::failed(description));
    }
    Err(WillError::Refused(description))
}
