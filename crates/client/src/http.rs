//! HTTP client setup and response classification, shared with the `rsc` admin commands.

use std::error::Error as StdError;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{ClientBuilder, Response};
use rsc_io::dns::{self, LookupError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use url::Url;

/// An invalid coordinator URL. The message omits the URL, which may contain a password.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum UrlError {
    /// The text is not a URL.
    #[error("invalid URL ({0}); expected http://host:8080")]
    Syntax(url::ParseError),
    /// The scheme is neither `http` nor `https`.
    #[error("the URL must start with http:// or https://")]
    Scheme,
    /// The URL includes the API path, which the client adds itself.
    #[error("the URL must not include /coord/v1; use {base}")]
    ApiPath {
        /// The URL without the API path or credentials.
        base: String,
    },
}

/// Parses a coordinator's base URL.
///
/// # Errors
/// See [`UrlError`].
pub(crate) fn parse_base_url(text: &str) -> Result<Url, UrlError> {
    let url = Url::parse(text).map_err(UrlError::Syntax)?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(UrlError::Scheme);
    }
    match redact(&url).split_once("/coord/v1") {
        Some((base, _)) => Err(UrlError::ApiPath { base: base.to_owned() }),
        None => Ok(url),
    }
}

/// Formats a URL without its credentials or query.
pub(crate) fn redact(url: &Url) -> String {
    format!("{}{}", url.origin().ascii_serialization(), url.path())
}

/// Disables proxies and redirects, so that credentials go only to the configured URLs.
pub(crate) fn base_builder() -> ClientBuilder {
    reqwest::Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none()).dns_resolver(Resolver)
}

/// While a lookup is slow, a server's last addresses are worth a try however old they are.
const MAX_ADDRESS_AGE: Duration = Duration::MAX;

struct Resolver;

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            // reqwest sets the port.
            let addresses = dns::resolve(name.as_str(), 0, MAX_ADDRESS_AGE).await?;
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

/// Returns the addresses for `url`. After that, a slow name server no longer makes its requests time out.
///
/// # Errors
/// Fails if the host's name cannot be looked up.
pub async fn resolve(url: &Url) -> Result<Vec<SocketAddr>, LookupError> {
    let port = url.port_or_known_default().unwrap_or_default();
    dns::resolve(url.host_str().unwrap_or_default(), port, MAX_ADDRESS_AGE).await
}

pub(crate) fn uses_tls(urls: &[Url]) -> bool {
    urls.iter().any(|url| url.scheme() == "https")
}

/// Configures an HTTP client for `urls` that trusts `ca_file`, or else the system roots.
///
/// # Errors
/// Fails if a URL uses TLS and the CA certificates cannot be loaded.
#[cfg(feature = "https")]
pub fn client_builder(
    urls: &[Url],
    ca_file: Option<&std::path::Path>,
) -> Result<ClientBuilder, rsc_redis::TlsError> {
    Ok(base_builder().tls_backend_preconfigured(tls_config(urls, ca_file)?))
}

#[cfg(feature = "https")]
pub(crate) fn tls_config(
    urls: &[Url],
    ca_file: Option<&std::path::Path>,
) -> Result<rustls::ClientConfig, rsc_redis::TlsError> {
    use rsc_redis::Trust;

    let trust = if uses_tls(urls) { ca_file.map_or(Trust::System, Trust::File) } else { Trust::None };
    rsc_redis::client_config(trust)
}

/// Installs ring as the process-wide rustls crypto provider, unless one is already installed.
///
/// The `https` feature builds reqwest without a provider. Call this before creating your own
/// `reqwest::Client`, which would otherwise panic unless your features enable a provider.
#[cfg(feature = "https")]
pub fn install_crypto_provider() {
    // An error means that a provider is already installed.
    let _ = rsc_redis::crypto_provider().install_default();
}

/// Decoding errors quote the body, which can have any size.
const MAX_REASON_CHARACTERS: usize = 200;

/// A response, classified by [`decode`].
#[derive(Debug)]
pub enum Decoded<T> {
    /// A coordinator accepted the request.
    Success {
        /// The decoded body.
        body: T,
        /// The body as it was sent, including fields that `T` does not have.
        text: String,
    },
    /// A coordinator rejected the request.
    Error(ErrorResponse),
    /// Another server responded, such as a proxy or an unrelated application on the same port.
    NotCoordinator {
        /// How the body differs from a coordinator's.
        reason: String,
    },
}

/// A coordinator's error body. It accepts codes that this version does not know.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ErrorResponse {
    /// The machine-readable code, such as `GROUP_NOT_FOUND`.
    pub error_code: String,
    /// The description.
    #[serde(default)]
    pub message: String,
    /// Whether the operation may have succeeded.
    #[serde(default)]
    pub in_doubt: bool,
}

/// The body of a successful `/readyz` or `/livez`.
#[derive(Debug, Deserialize)]
#[serde(tag = "status")]
pub enum Probe {
    /// `{"status": "UP"}`.
    #[serde(rename = "UP")]
    Up,
}

/// The body type for [`decode`] when the response is not the success that the caller expects.
#[derive(Debug)]
pub enum NoSuccess {}

impl<'de> Deserialize<'de> for NoSuccess {
    fn deserialize<D: serde::Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        Err(serde::de::Error::custom("wrong status or content type"))
    }
}

/// Reads a response and decides whether a coordinator sent it (protocol: "HTTP API").
///
/// The protocol has no identifying header, so the body decides: a success must decode as `T`, and
/// an error must have an `errorCode`. Unknown fields are ignored.
///
/// # Errors
/// Fails if the body cannot be received.
pub async fn decode<T: DeserializeOwned>(response: Response) -> Result<Decoded<T>, reqwest::Error> {
    let is_success = response.status().is_success();
    // `Response::text` copies the body, and checks it several times more slowly.
    let text = String::from_utf8(response.bytes().await?.into())
        .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned());
    if is_success {
        return Ok(match serde_json::from_str(&text) {
            Ok(body) => Decoded::Success { body, text },
            Err(error) => {
                let reason = format!("unexpected body: {error}");
                Decoded::NotCoordinator { reason: reason.chars().take(MAX_REASON_CHARACTERS).collect() }
            }
        });
    }
    Ok(match serde_json::from_str::<ErrorResponse>(&text) {
        Ok(error) if !error.error_code.is_empty() => Decoded::Error(error),
        _ => Decoded::NotCoordinator { reason: "no error code".to_owned() },
    })
}

/// An HTTP request that got no valid response. Displays the root cause and a hint for TLS errors.
#[derive(Clone, Debug, Error)]
pub struct TransportError {
    error: Arc<reqwest::Error>,
    is_plaintext: bool,
    /// The settings with which the caller can trust another CA.
    #[cfg_attr(not(feature = "https"), allow(dead_code, reason = "only a TLS error has this hint"))]
    trust_settings: Option<Arc<str>>,
    /// Set if the request has timed out before its host had an address.
    slow_lookup: Option<Arc<LookupError>>,
}

impl From<reqwest::Error> for TransportError {
    fn from(error: reqwest::Error) -> Self {
        let is_plaintext = error.url().is_some_and(|url| url.scheme() == "http");
        let host = error.url().and_then(Url::domain);
        let timed_out_host = host.filter(|_| error.is_timeout());
        let slow_lookup =
            timed_out_host.and_then(|host| dns::explain_timeout(host, MAX_ADDRESS_AGE)).map(Arc::new);
        // The URL may contain secrets, which `Debug` would print.
        TransportError {
            error: Arc::new(error.without_url()),
            is_plaintext,
            trust_settings: None,
            slow_lookup,
        }
    }
}

impl TransportError {
    /// Returns the underlying error.
    #[must_use]
    pub fn inner(&self) -> &reqwest::Error {
        &self.error
    }

    /// Makes the hint about an unknown CA name these settings.
    #[must_use]
    #[doc(hidden)]
    pub fn with_trust_settings(self, settings: Arc<str>) -> Self {
        TransportError { trust_settings: Some(settings), ..self }
    }

    fn root_cause(&self) -> &(dyn StdError + 'static) {
        let mut cause: &(dyn StdError + 'static) = self.inner();
        loop {
            // `io::Error::source` skips the wrapped error, which is where rustls errors are.
            let wrapped = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
            cause = match (wrapped, cause.source()) {
                (Some(wrapped), _) => wrapped,
                (None, Some(source)) => source,
                (None, None) => return cause,
            };
        }
    }

    fn hint(&self) -> Option<String> {
        let cause = self.root_cause();
        #[cfg(feature = "https")]
        match cause.downcast_ref() {
            Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
                return Some("the server does not use TLS, so use http://".to_owned());
            }
            // The signature is bad if only another CA of the same name is trusted.
            Some(rustls::Error::InvalidCertificate(
                rustls::CertificateError::UnknownIssuer | rustls::CertificateError::BadSignature,
            )) => {
                return self.trust_settings.as_ref().map(|settings| format!("trust its CA with {settings}"));
            }
            _ => {}
        }
        // A TLS server responds to plaintext with an alert, which does not parse as HTTP.
        (self.is_plaintext && cause.downcast_ref().is_some_and(hyper::Error::is_parse))
            .then(|| "if the server uses TLS, use https://".to_owned())
    }
}

impl fmt::Display for TransportError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(error) = &self.slow_lookup {
            return write!(formatter, "{error}");
        }
        if self.error.is_timeout() {
            return formatter.write_str("request timed out");
        }
        write!(formatter, "{}", self.root_cause())?;
        self.hint().map_or(Ok(()), |hint| write!(formatter, "; {hint}"))
    }
}
