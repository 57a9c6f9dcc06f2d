//! TLS to Redis (protocol 12, `redis.tls`).

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ::redis::RedisError;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::{ClientConfig, Error, RootCertStore};

use super::dial::Endpoint;
use super::settings::SettingsError;
use crate::error::RedisClientError;

/// How servers are known, and what we show them. All files are PEM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// Certificates of the authorities that are trusted. Without it: those of the operating system.
    pub ca_file: Option<PathBuf>,
    /// Our own certificate with its chain, for servers that ask for one (`tls-auth-clients`).
    pub certificate_file: Option<PathBuf>,
    /// The key of that certificate.
    pub key_file: Option<PathBuf>,
    /// The name that servers' certificates must have. Without it: the host each is reached under.
    pub server_name: Option<String>,
}

/// Wraps sockets in TLS.
#[derive(Clone)]
pub struct Tls {
    connector: TlsConnector,
    server_name: Option<ServerName<'static>>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Tls").field("server_name", &self.server_name).finish_non_exhaustive()
    }
}

impl Tls {
    /// Reads the files.
    pub fn new(settings: &TlsSettings) -> Result<Self, SettingsError> {
        let provider = Arc::new(tokio_rustls::rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| SettingsError::Tls("redis.tls", error.to_string()))?
            .with_root_certificates(roots(settings.ca_file.as_deref())?);
        let config = match (&settings.certificate_file, &settings.key_file) {
            (None, None) => builder.with_no_client_auth(),
            (Some(certificate), Some(key)) => {
                let chain = certificates("redis.tls.certificate-file", certificate)?;
                let key = PrivateKeyDer::from_pem_file(key).map_err(|error| {
                    SettingsError::Tls("redis.tls.key-file", format!("{}: {error}", key.display()))
                })?;
                builder
                    .with_client_auth_cert(chain, key)
                    .map_err(|error| SettingsError::Tls("redis.tls.certificate-file", error.to_string()))?
            }
            (Some(_), None) => {
                return Err(SettingsError::Tls(
                    "redis.tls.certificate-file",
                    "needs redis.tls.key-file".into(),
                ));
            }
            (None, Some(_)) => {
                return Err(SettingsError::Tls(
                    "redis.tls.key-file",
                    "needs redis.tls.certificate-file".into(),
                ));
            }
        };
        let server_name =
            settings.server_name.clone().map(ServerName::try_from).transpose().map_err(|_| {
                SettingsError::Tls("redis.tls.server-name", "is neither a host name nor an IP address".into())
            })?;
        Ok(Tls { connector: TlsConnector::from(Arc::new(config)), server_name })
    }

    /// Shakes hands over `socket`. A certificate that is not accepted, on either side, is a fault of the
    /// configuration; what else goes wrong may pass.
    pub async fn wrap(
        &self,
        host: &str,
        socket: TcpStream,
        endpoint: &Endpoint,
    ) -> Result<TlsStream<TcpStream>, RedisClientError> {
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host.to_owned()).map_err(|_| {
                RedisClientError::Misconfigured(format!(
                    "TLS to {endpoint}: {host:?} is no name that a certificate can have"
                ))
            })?,
        };
        self.connector.connect(name, socket).await.map_err(|error| failed(&error, endpoint))
    }
}

/// Whose certificates are trusted.
#[derive(Clone, Copy, Debug)]
pub enum Trust<'a> {
    /// Nobody's: no connection over TLS is meant to come about.
    None,
    /// What the authorities of the operating system have signed.
    System,
    /// What the authorities of this PEM file have signed.
    File(&'a Path),
}

/// How other servers than Redis are spoken to over TLS.
///
/// # Errors
/// What is wrong with the certificates.
pub fn client_config(trust: Trust<'_>) -> Result<ClientConfig, String> {
    let provider = Arc::new(tokio_rustls::rustls::crypto::ring::default_provider());
    let roots = match trust {
        Trust::None => Ok(RootCertStore::empty()),
        Trust::System => roots(None),
        Trust::File(path) => roots(Some(path)),
    };
    let roots = roots.map_err(|error| match error {
        SettingsError::Tls(_, reason) => reason,
        other => other.to_string(),
    })?;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// What is said of a server that does not go along with a handshake.
const NO_TLS: &str = "does it speak TLS on this port? Without TLS the URL begins with redis://";

/// What rustls calls the certificate of an authority that a server shows as its own.
const NO_SERVERS: &str = "CaUsedAsEndEntity";

/// What a failed handshake means.
fn failed(error: &io::Error, endpoint: &Endpoint) -> RedisClientError {
    match cause(error) {
        Some(cause) => refused(cause, endpoint),
        None => {
            let hung_up = matches!(
                error.kind(),
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe
            );
            let hint = if hung_up { format!(": {NO_TLS}") } else { String::new() };
            RedisClientError::Unavailable(format!("cannot connect: TLS: {error} ({endpoint}){hint}"))
        }
    }
}

/// What TLS has to do with an error on a connection that was made: a server of TLS 1.3 refuses our certificate only when it
/// is first read from. `None`: nothing.
pub(crate) fn behind(error: &RedisError, endpoint: &Endpoint) -> Option<RedisClientError> {
    // redis-rs passes the driver's error on as a copy of its text, which is rustls' own.
    let text = error.to_string();
    let (_, alert) = text.split_once("received fatal alert: ")?;
    let alert = alert.split(|character: char| !character.is_alphanumeric()).next().unwrap_or_default();
    Some(alerted(alert, endpoint))
}

fn alerted(alert: &str, endpoint: &Endpoint) -> RedisClientError {
    RedisClientError::Misconfigured(format!(
        "TLS to {endpoint}: the server refuses ({alert}): see redis.tls.certificate-file and redis.tls.key-file"
    ))
}

fn cause(error: &io::Error) -> Option<&Error> {
    error.get_ref().and_then(|cause| cause.downcast_ref::<Error>())
}

fn refused(cause: &Error, endpoint: &Endpoint) -> RedisClientError {
    RedisClientError::Misconfigured(match cause {
        Error::AlertReceived(alert) => return alerted(&format!("{alert:?}"), endpoint),
        Error::InvalidCertificate(reason) if format!("{reason:?}").contains(NO_SERVERS) => format!(
            "TLS to {endpoint}: its certificate is that of an authority (CA:TRUE) and no server's: give the server one that the authority \
             has signed, and name the authority in redis.tls.ca-file"
        ),
        Error::InvalidCertificate(reason) => format!(
            "TLS to {endpoint}: its certificate is not accepted ({reason}): see redis.tls.ca-file and redis.tls.server-name"
        ),
        reason => format!("TLS to {endpoint}: {reason}: {NO_TLS}"),
    })
}

fn roots(ca_file: Option<&Path>) -> Result<RootCertStore, SettingsError> {
    let mut roots = RootCertStore::empty();
    match ca_file {
        Some(path) => {
            for certificate in certificates("redis.tls.ca-file", path)? {
                roots.add(certificate).map_err(|error| {
                    SettingsError::Tls("redis.tls.ca-file", format!("{}: {error}", path.display()))
                })?;
            }
        }
        None => {
            let found = rustls_native_certs::load_native_certs();
            let (added, _) = roots.add_parsable_certificates(found.certs);
            if added == 0 {
                return Err(SettingsError::Tls(
                    "redis.tls.ca-file",
                    "is not set, and the operating system has no trusted certificates".into(),
                ));
            }
        }
    }
    Ok(roots)
}

fn certificates(key: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, SettingsError> {
    let problem = |error: String| SettingsError::Tls(key, format!("{}: {error}", path.display()));
    let certificates = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .map_err(|error| problem(error.to_string()))?;
    if certificates.is_empty() {
        return Err(problem("holds no certificate".to_owned()));
    }
    Ok(certificates)
}

#[cfg(test)]
mod tests {
    use tokio_rustls::rustls::{CertificateError, OtherError};

    use super::*;

    /// As rustls wraps what its verifier finds.
    #[derive(Debug, thiserror::Error)]
    #[error("unspecified")]
    struct CaUsedAsEndEntity;

    #[test]
    fn an_authoritys_certificate_is_told_as_that() {
        let endpoint = Endpoint::Unix("/run/redis".into());
        let reason = CertificateError::Other(OtherError(Arc::new(CaUsedAsEndEntity)));
        let message = refused(&Error::InvalidCertificate(reason), &endpoint).to_string();
        assert!(message.contains("CA:TRUE") && !message.contains("CaUsedAsEndEntity"), "{message}");
        let message = refused(&Error::InvalidCertificate(CertificateError::Expired), &endpoint).to_string();
        assert!(message.contains("is not accepted"), "{message}");
    }
}
