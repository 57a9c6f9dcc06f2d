//! Replaces the CAs of Redis and of the coordinator under running clients.

use std::fs;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rsc_client::producer::Producer;
use rsc_client::{ConnectionSettings, http};
use rsc_testkit::{Daemon, RedisServer, Stream, free_port, wait_until};
use tempfile::TempDir;

/// The CAs `old` and `new`, which have the same name, and a server certificate from each.
struct Certificates(TempDir);

impl Certificates {
    fn new() -> Self {
        let certificates = Certificates(tempfile::tempdir().unwrap());
        let key = KeyPair::generate().unwrap();
        certificates.write("server.key", &key.serialize_pem());
        for name in ["old", "new"] {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, "CA");
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
            let server = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
            certificates.write(&format!("{name}-ca.crt"), &authority.pem());
            certificates.write(&format!("{name}.crt"), &server.signed_by(&key, &authority).unwrap().pem());
        }
        certificates.trust(&["old"]);
        certificates
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    /// Writes these CAs to `trusted.crt`, and returns its content.
    fn trust(&self, names: &[&str]) -> String {
        let read = |name| fs::read_to_string(self.path(&format!("{name}-ca.crt"))).unwrap();
        let bundle: String = names.iter().map(read).collect();
        self.write("trusted.crt", &bundle);
        bundle
    }
}

#[tokio::test]
async fn coordinator_connections_use_the_last_valid_ca_file() {
    let certificates = Certificates::new();
    let daemons = ["old.crt", "new.crt"].map(|name| {
        Daemon::memory()
            .set("server", "tls__certificate-file", &certificates.path(name))
            .set("server", "tls__key-file", &certificates.path("server.key"))
            .start()
    });
    let url = |daemon: &Daemon| url::Url::parse(&format!("https://{}/livez", daemon.address())).unwrap();
    let urls = daemons.each_ref().map(url);
    let builder = http::client_builder(&urls, Some(certificates.path("trusted.crt").as_ref())).unwrap();
    let client = builder.pool_max_idle_per_host(0).build().unwrap();
    let accepts = async |index: usize| client.get(urls[index].clone()).send().await.is_ok();
    let accepted = async || [accepts(0).await, accepts(1).await];

    assert_eq!(accepted().await, [true, false]);
    let bundle = certificates.trust(&["old", "new"]);
    assert_eq!(accepted().await, [true, true]);
    for partial in ["", &bundle[..bundle.len() - 100]] {
        certificates.write("trusted.crt", partial);
        assert_eq!(accepted().await, [true, true]);
    }
    fs::remove_file(certificates.path("trusted.crt")).unwrap();
    assert_eq!(accepted().await, [true, true]);
    certificates.trust(&["new"]);
    assert_eq!(accepted().await, [false, true]);
}

#[tokio::test]
async fn producer_waits_for_the_new_ca_and_client_certificate() {
    let certificates = Certificates::new();
    let port = free_port().to_string();
    let certificate = certificates.path("old.crt");
    let key = certificates.path("server.key");
    let tls = ["--tls-port", &port, "--tls-cert-file", &certificate, "--tls-key-file", &key];
    let client_ca = certificates.path("old-ca.crt");
    let redis = RedisServer::start_with(&[&tls[..], &["--tls-ca-cert-file", &client_ca]].concat());
    redis.exec(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all"]);
    let daemon = Daemon::redis(&redis).long_lease().start();
    let _stream = Stream::create(&daemon.api(), "orders", 1, &["g"]).await;
    let mut settings = ConnectionSettings::new(format!("rediss://app:secret@127.0.0.1:{port}"));
    settings.tls.ca_file = Some(certificates.path("trusted.crt").into());
    let client_certificate = certificates.path("client.crt");
    fs::copy(&certificate, &client_certificate).unwrap();
    settings.tls.certificate_file = Some(client_certificate.clone().into());
    settings.tls.key_file = Some(key.into());
    let builder = Producer::builder().coordinator(daemon.url()).redis(settings).stream("orders");
    let producer = builder.publish_timeout(Duration::from_secs(1)).start().await.unwrap();
    let publishes = async || producer.publish("key", &1).await.is_ok();
    wait_until("the old CA works", publishes).await;

    redis.exec(&["CONFIG", "SET", "tls-cert-file", &certificates.path("new.crt")]);
    redis.exec(&["CLIENT", "KILL", "USER", "app"]);
    wait_until("the new certificate is rejected", async || {
        let error = producer.publish("key", &1).await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
        error.to_string().contains("invalid peer certificate")
    })
    .await;

    certificates.trust(&["old", "new"]);
    wait_until("the new CA works", publishes).await;

    certificates.write("client.crt", "");
    redis.exec(&["CLIENT", "KILL", "USER", "app"]);
    wait_until("the last valid client certificate works", publishes).await;
    redis.exec(&["CONFIG", "SET", "tls-ca-cert-file", &certificates.path("new-ca.crt")]);
    redis.exec(&["CLIENT", "KILL", "USER", "app"]);
    assert!(!publishes().await);
    fs::copy(certificates.path("new.crt"), client_certificate).unwrap();
    wait_until("the new client certificate works", publishes).await;
}
