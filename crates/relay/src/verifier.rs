//! Verifies the server's certificate as libpq does.
//!
//! rustls alone refuses the certificates that PostgreSQL's manual teaches to create: a self-signed one
//! that is its own root, and one that names its host only in the common name.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme};
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::{Certificate, TbsCertificate, Version};

use crate::error::Version1Certificate;

/// The condition that the server's certificate must meet.
#[derive(Debug)]
pub(crate) enum Requirement {
    /// Any certificate will do.
    Nothing,
    /// It leads to one of these roots.
    Chain(Vec<CertificateDer<'static>>),
    /// It leads to one of these roots, and names the host.
    ChainAndHost(Vec<CertificateDer<'static>>),
}

#[derive(Debug)]
pub(crate) struct Verifier {
    pub(crate) requirement: Requirement,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn verify_chain(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        roots: &[CertificateDer<'static>],
        now: UnixTime,
    ) -> Result<(), Error> {
        if roots.iter().any(|root| root.as_ref() == certificate.as_ref()) {
            return verify_validity(certificate, now);
        }
        if parse(certificate)?.version() == Version::V1 {
            return Err(CertificateError::Other(OtherError(Arc::new(Version1Certificate))).into());
        }
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(roots.iter().cloned());
        let parsed = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &store, intermediates, now, self.algorithms.all)
    }
}

// Signatures are checked even if any certificate will do, because channel binding relies on them. They are
// checked against the bare key, because rustls cannot parse a certificate of X.509 version 1.
impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match &self.requirement {
            Requirement::Nothing => {}
            Requirement::Chain(roots) => self.verify_chain(certificate, intermediates, roots, now)?,
            Requirement::ChainAndHost(roots) => {
                self.verify_chain(certificate, intermediates, roots, now)?;
                verify_host(certificate, host)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let fields = parse(certificate)?;
        let key = &fields.subject_public_key_info().subject_public_key;
        // In TLS 1.2, a scheme does not name the curve, so it can stand for several algorithms.
        let is_valid = self
            .algorithms
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signature.scheme)
            .flat_map(|(_, algorithms)| algorithms.iter())
            .any(|algorithm| {
                algorithm.verify_signature(key.raw_bytes(), message, signature.signature()).is_ok()
            });
        if is_valid {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate)?;
        rustls::crypto::verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse(certificate: &CertificateDer<'_>) -> Result<TbsCertificate, CertificateError> {
    let parsed = Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed.tbs_certificate().clone())
}

/// Returns the key of a certificate of any X.509 version.
pub(crate) fn public_key(
    certificate: &CertificateDer<'_>,
) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    let key = parse(certificate)?.subject_public_key_info().to_der();
    Ok(key.map_err(|_| CertificateError::BadEncoding)?.into())
}

fn verify_validity(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), Error> {
    let validity = *parse(certificate)?.validity();
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        Err(CertificateError::NotValidYet.into())
    } else if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        Err(CertificateError::Expired.into())
    } else {
        Ok(())
    }
}

/// Looks for `host` in the subject alternative names, or in the common name if there are none.
fn verify_host(certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
    let fields = parse(certificate)?;
    if !matches!(fields.get_extension::<SubjectAltName>(), Ok(None)) {
        return verify_server_name(&ParsedCertificate::try_from(certificate)?, host);
    }
    let common_name = fields.subject().iter().find(|attribute| attribute.oid == COMMON_NAME);
    if common_name.is_some_and(|name| name.value.value().eq_ignore_ascii_case(host.to_str().as_bytes())) {
        Ok(())
    } else {
        Err(CertificateError::NotValidForName.into())
    }
}
