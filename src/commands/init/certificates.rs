//! Generates a server certificate and the CA that clients trust for it.

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};

/// PEM documents. The CA's key is discarded, so the CA vouches for this certificate only.
pub(super) struct ServerCertificate {
    pub(super) ca: String,
    pub(super) certificate: String,
    pub(super) key: String,
}

/// Generates a certificate for `hosts`, which are names or IP addresses.
///
/// It is valid from 1975 to 4096, the defaults of `rcgen`, because nothing would renew it.
pub(super) fn generate(service: &str, mut hosts: Vec<String>) -> Result<ServerCertificate, rcgen::Error> {
    hosts.sort_unstable();
    hosts.dedup();
    // During a rotation, a bundle holds two CAs, which TLS libraries tell apart by name.
    let serial: u32 = rand::random();
    let mut ca = CertificateParams::default();
    ca.distinguished_name.push(DnType::CommonName, format!("rsc {service} CA {serial:08x}"));
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;

    let mut server = CertificateParams::new(hosts)?;
    server.distinguished_name.push(DnType::CommonName, format!("rsc {service}"));
    // The nodes of a Redis Cluster also present their certificate to each other as clients.
    server.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    server.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    let certificate = server.signed_by(&key, &ca)?;
    Ok(ServerCertificate { ca: ca.pem(), certificate: certificate.pem(), key: key.serialize_pem() })
}
