//! Loads the TLS files that the URL names.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, SupportedProtocolVersion};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::error::TlsError;
use crate::verifier::{Requirement, Verifier, public_key};

/// Where the trusted certificates are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Roots {
    System,
    File(PathBuf),
}

/// The checks of the server's certificate, before its roots are loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verification {
    Nothing,
    Chain(Roots),
    ChainAndHost(Roots),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientCertificate {
    pub(crate) chain_file: PathBuf,
    pub(crate) key_file: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TlsSettings {
    pub(crate) verification: Verification,
    pub(crate) client_certificate: Option<ClientCertificate>,
    pub(crate) versions: Vec<&'static SupportedProtocolVersion>,
}

impl TlsSettings {
    /// Reads the files. Each connection calls this, so renewed certificates need no restart.
    pub(crate) fn connector(&self) -> Result<MakeRustlsConnect, TlsError> {
        let requirement = match &self.verification {
            Verification::Nothing => Requirement::Nothing,
            Verification::Chain(roots) => Requirement::Chain(roots.load()?),
            Verification::ChainAndHost(roots) => Requirement::ChainAndHost(roots.load()?),
        };
        let provider = Arc::new(rsc_redis::crypto_provider());
        let verifier = Verifier { requirement, algorithms: provider.signature_verification_algorithms };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&self.versions)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.client_certificate {
            None => builder.with_no_client_auth(),
            Some(files) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(files.load(&provider)?)))
            }
        };
        // A server requires this with `sslnegotiation=direct`.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(MakeRustlsConnect::new(config))
    }
}

impl ClientCertificate {
    /// Compares the keys itself, because rustls refuses the X.509 version 1 that PostgreSQL's manual creates.
    fn load(&self, provider: &CryptoProvider) -> Result<CertifiedKey, TlsError> {
        let chain = certificates(&self.chain_file)?;
        let certified_key = chain.first().and_then(|certificate| public_key(certificate).ok());
        let certified_key =
            certified_key.ok_or_else(|| TlsError::InvalidPem { path: self.chain_file.clone() })?;
        let key = provider.key_provider.load_private_key(private_key(&self.key_file)?);
        let key = key.map_err(|_| TlsError::UnsupportedKey { path: self.key_file.clone() })?;
        if key.public_key().is_some_and(|own_key| own_key != certified_key) {
            let ClientCertificate { chain_file, key_file } = self.clone();
            return Err(TlsError::WrongKey { key_file, chain_file });
        }
        Ok(CertifiedKey::new(chain, key))
    }
}

impl Roots {
    fn load(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        match self {
            Roots::File(path) => certificates(path),
            Roots::System => {
                let roots = rustls_native_certs::load_native_certs().certs;
                if roots.is_empty() { Err(TlsError::NoSystemRoots) } else { Ok(roots) }
            }
        }
    }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    rsc_io::text_input::read_pem_file(path).map_err(|error| TlsError::Read { path: path.to_owned(), error })
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    match CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(TlsError::InvalidPem { path: path.to_owned() }),
    }
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(&read(path)?).map_err(|_| TlsError::InvalidPem { path: path.to_owned() })
}
