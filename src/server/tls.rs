//! Loads the HTTPS certificate and reloads it when its files change.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::reload::Reloadable;
use crate::config::ServerTlsConfig;

const CERTIFICATE_FILE: &str = "server.tls.certificate-file";
const KEY_FILE: &str = "server.tls.key-file";

/// The configured certificate cannot be used.
///
/// PEM parse errors are dropped: they quote the input, and either file may contain the private key.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error("{setting}: cannot read {path}")]
    Read { setting: &'static str, path: PathBuf, source: std::io::Error },
    #[error("{CERTIFICATE_FILE}: {0} contains no valid PEM certificate")]
    InvalidCertificate(PathBuf),
    #[error("{KEY_FILE}: {0} contains no valid PEM private key")]
    InvalidKey(PathBuf),
    #[error("{KEY_FILE}: {0} does not match the certificate")]
    KeyMismatch(PathBuf, #[source] rustls::Error),
}

/// The server's current certificate.
#[derive(Debug)]
pub(crate) struct Certificate {
    certificate_file: PathBuf,
    key_file: PathBuf,
    /// The contents of the files at startup.
    pub(super) started_with: Files,
    current: RwLock<Arc<CertifiedKey>>,
}

/// The file contents, compared to detect changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Files {
    certificate: Vec<u8>,
    key: Vec<u8>,
}

impl Certificate {
    /// Loads the configured certificate, or returns `None` if TLS is not configured.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if the key does not match the certificate.
    pub(crate) fn load(config: &ServerTlsConfig) -> Result<Option<Arc<Self>>, CertificateError> {
        let (Some(certificate_file), Some(key_file)) = (&config.certificate_file, &config.key_file) else {
            return Ok(None);
        };
        let files = Files::read(certificate_file, key_file)?;
        let key = Arc::new(files.parse(certificate_file, key_file)?);
        Ok(Some(Arc::new(Certificate {
            certificate_file: certificate_file.clone(),
            key_file: key_file.clone(),
            started_with: files,
            current: RwLock::new(key),
        })))
    }

    /// Builds a TLS 1.2 and 1.3 configuration that always uses the latest certificate.
    ///
    /// # Errors
    /// Fails if the crypto provider does not support those versions.
    pub(crate) fn server_config(self: &Arc<Self>) -> anyhow::Result<ServerConfig> {
        let config = ServerConfig::builder_with_provider(Arc::new(rsc_redis::crypto_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::clone(self) as Arc<dyn ResolvesServerCert>);
        Ok(config)
    }
}

impl Reloadable for Certificate {
    const NAME: &'static str = "TLS certificate";

    type Contents = Files;

    fn read(&self) -> anyhow::Result<Files> {
        Ok(Files::read(&self.certificate_file, &self.key_file)?)
    }

    fn apply(&self, files: &Files) -> anyhow::Result<()> {
        let key = files.parse(&self.certificate_file, &self.key_file)?;
        *self.current.write() = Arc::new(key);
        Ok(())
    }
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.read()))
    }
}

impl Files {
    fn read(certificate: &Path, key: &Path) -> Result<Self, CertificateError> {
        let read = |setting, path: &Path| {
            rsc_io::text_input::read_pem_file(path).map_err(|source| CertificateError::Read {
                setting,
                path: path.to_owned(),
                source,
            })
        };
        Ok(Files { certificate: read(CERTIFICATE_FILE, certificate)?, key: read(KEY_FILE, key)? })
    }

    fn parse(&self, certificate: &Path, key: &Path) -> Result<CertifiedKey, CertificateError> {
        let chain = CertificateDer::pem_slice_iter(&self.certificate)
            .collect::<Result<Vec<_>, _>>()
            .ok()
            .filter(|chain| !chain.is_empty())
            .ok_or_else(|| CertificateError::InvalidCertificate(certificate.to_owned()))?;
        let der = PrivateKeyDer::from_pem_slice(&self.key)
            .map_err(|_| CertificateError::InvalidKey(key.to_owned()))?;
        CertifiedKey::from_der(chain, der, &rsc_redis::crypto_provider())
            .map_err(|source| CertificateError::KeyMismatch(key.to_owned(), source))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(directory: &Path) -> ServerTlsConfig {
        ServerTlsConfig {
            certificate_file: Some(directory.join("cert.pem")),
            key_file: Some(directory.join("key.pem")),
        }
    }

    fn write(directory: &Path) {
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        std::fs::write(directory.join("cert.pem"), generated.cert.pem()).unwrap();
        std::fs::write(directory.join("key.pem"), generated.signing_key.serialize_pem()).unwrap();
    }

    #[test]
    fn reloads_only_valid_certificates() {
        let directory = tempfile::tempdir().unwrap();
        write(directory.path());
        let certificate = Certificate::load(&config(directory.path())).unwrap().unwrap();
        let used = || certificate.current.read().cert.clone();
        let reload = || certificate.apply(&certificate.read().unwrap());
        let first = used();
        write(directory.path());
        reload().unwrap();
        let second = used();
        assert_ne!(first, second);
        std::fs::write(directory.path().join("key.pem"), "half").unwrap();
        let error = format!("{:#}", reload().unwrap_err());
        assert!(error.contains("server.tls.key-file") && error.contains("key.pem"), "{error}");
        assert_eq!(used(), second);
    }

    #[test]
    fn errors_omit_file_contents() {
        for (file, ending) in [("key.pem", "PEM private key"), ("cert.pem", "PEM certificate")] {
            let directory = tempfile::tempdir().unwrap();
            write(directory.path());
            std::fs::write(directory.path().join(file), "-----BEGIN PRIVATE KEY-----SECRET\n").unwrap();
            let error = Certificate::load(&config(directory.path())).unwrap_err();
            let message = format!("{:#}", anyhow::Error::from(error));
            assert!(message.ends_with(ending), "{message}");
        }
    }

    #[test]
    fn errors_name_the_setting() {
        let directory = tempfile::tempdir().unwrap();
        let config = config(directory.path());
        let load_error = || format!("{:#}", Certificate::load(&config).unwrap_err());
        assert!(load_error().contains("server.tls.certificate-file: cannot read"), "{}", load_error());
        write(directory.path());
        let key = std::fs::read(directory.path().join("key.pem")).unwrap();
        write(directory.path());
        std::fs::write(directory.path().join("key.pem"), key).unwrap();
        assert!(load_error().contains("does not match the certificate"), "{}", load_error());
        std::fs::write(directory.path().join("cert.pem"), "").unwrap();
        assert!(load_error().contains("no valid PEM certificate"), "{}", load_error());
        assert!(Certificate::load(&ServerTlsConfig::default()).unwrap().is_none());
    }
}
