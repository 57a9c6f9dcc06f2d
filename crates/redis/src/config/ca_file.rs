//! Verifies servers against a CA file that may change while the process runs.
//!
//! The file is read during each handshake. Connections are long-lived and the file is small, so this
//! is cheap, and it needs no watcher or timer.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rsc_io::text_input;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::{self, DigitallySignedStruct, RootCertStore, SignatureScheme};

use crate::error::TlsError;

/// A verifier that trusts the CAs that a PEM file had when it was last valid.
#[derive(Debug)]
pub(super) struct CaFile {
    path: PathBuf,
    verifier: Mutex<Arc<WebPkiServerVerifier>>,
    /// Whether the path named a regular file. A pipe can be read only once.
    is_reloadable: bool,
}

impl CaFile {
    pub(super) fn open(path: &Path) -> Result<Self, TlsError> {
        let is_reloadable = fs::metadata(path).is_ok_and(|metadata| metadata.is_file());
        Ok(CaFile { path: path.to_owned(), verifier: Mutex::new(load(path)?), is_reloadable })
    }

    fn reload(&self) {
        match load(&self.path) {
            Ok(verifier) => *self.verifier.lock() = verifier,
            Err(error) => tracing::warn!(%error, "failed to reload the CA file; keeping the previous CAs"),
        }
    }

    fn verifier(&self) -> Arc<WebPkiServerVerifier> {
        Arc::clone(&self.verifier.lock())
    }
}

fn load(path: &Path) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
    let content = read_pem(path)?;
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&content) {
        let certificate = certificate.map_err(|_| TlsError::InvalidPem { path: path.to_owned() })?;
        roots
            .add(certificate)
            .map_err(|error| TlsError::Certificate { path: path.to_owned(), error: Arc::new(error) })?;
    }
    // Without revocation lists, building fails only if there are no roots.
    WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::new(super::tls::crypto_provider()))
        .build()
        .map_err(|_| TlsError::NoCertificate { path: path.to_owned() })
}

pub(super) fn read_pem(path: &Path) -> Result<Vec<u8>, TlsError> {
    text_input::read_pem_file(path)
        .map_err(|error| TlsError::Read { path: path.to_owned(), error: Arc::new(error) })
}

impl ServerCertVerifier for CaFile {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.is_reloadable {
            self.reload();
        }
        self.verifier().verify_server_cert(certificate, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier().verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier().verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier().supported_verify_schemes()
    }
}
