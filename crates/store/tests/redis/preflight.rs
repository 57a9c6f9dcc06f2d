//! Preflight checks: server mode, authentication, permissions and TLS.

use std::assert_matches;

use crate::support::stores::{settings, store};
use crate::support::{create_group, group};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rsc_store::{HealthCheck, RedisMode, RedisSettings, RedisStore, StoreError, TlsSettings};
use rsc_testkit::RedisServer;
use tempfile::TempDir;

async fn assert_misconfigured(settings: &RedisSettings, parts: &[&str]) {
    match RedisStore::new(settings).unwrap().preflight().await {
        Err(StoreError::Misconfigured(text)) => {
            assert!(parts.iter().all(|word| text.to_string().contains(word)), "{parts:?}: {text}");
        }
        other => panic!("{parts:?}: {other:?}"),
    }
}

#[tokio::test]
async fn reports_mode_mismatch() {
    let plain = RedisServer::start();
    let node = RedisServer::start_with(&["--cluster-enabled", "yes"]);
    let as_mode = |mode: RedisMode, url: String| {
        let mut settings = settings(url);
        settings.connection.mode = mode;
        settings
    };
    let cluster = |url| as_mode(RedisMode::Cluster, url);
    store(plain.url()).preflight().await.unwrap();
    assert_misconfigured(&settings(node.url()), &["redis.mode is standalone", "a cluster server"]).await;
    assert_misconfigured(&cluster(plain.url()), &["redis.mode is cluster", "a standalone server"]).await;
    let sentinel = RedisMode::Sentinel { master: "m".into() };
    assert_misconfigured(
        &as_mode(sentinel, plain.url()),
        &["redis.mode is sentinel", "a standalone server", "redis.urls"],
    )
    .await;
    // A node without slots is a transient error.
    let error = RedisStore::new(&cluster(node.url())).unwrap().preflight().await.unwrap_err();
    assert_matches!(&error, StoreError::Rejected(text) if text.to_string().starts_with("CLUSTERDOWN") && text.to_string().contains("no node that serves slots"));
    // So is a replica.
    plain.exec(&["REPLICAOF", "127.0.0.1", "1"]);
    assert_matches!(store(plain.url()).preflight().await, Err(StoreError::Rejected(text)) if text.to_string().contains("READONLY"));
}

#[tokio::test]
async fn reports_mode_and_password_without_info() {
    let without_info = ["--rename-command", "INFO", "", "--rename-command", "CLIENT", ""];
    let server = RedisServer::start_with(&[&without_info[..], &["--cluster-enabled", "yes"]].concat());
    assert_misconfigured(&settings(server.url()), &["redis.mode is standalone", "a cluster server"]).await;
    server.exec(&["CONFIG", "SET", "requirepass", "secret"]);
    assert_misconfigured(&settings(server.url()), &["redis.password"]).await;
}

#[tokio::test]
async fn reports_disabled_commands_without_command_info() {
    let server = RedisServer::start_without(&["COMMAND", "XPENDING", "HSET"]);
    assert_misconfigured(&settings(server.url()), &["has no command HSET, XPENDING;"]).await;
    let server = RedisServer::start_without(&["WAIT"]);
    assert_misconfigured(&RedisSettings { wait_replicas: Some(1), ..settings(server.url()) }, &["WAIT"])
        .await;
}

#[tokio::test]
async fn reports_missing_permissions() {
    const NEEDED: [&str; 17] = [
        "time",
        "type",
        "get",
        "set",
        "del",
        "pttl",
        "pexpire",
        "persist",
        "hgetall",
        "hmget",
        "hset",
        "hdel",
        "xadd",
        "xrevrange",
        "smembers",
        "sismember",
        "sadd",
    ];
    let server = RedisServer::start();
    for command in NEEDED {
        server.exec(&[
            "ACL",
            "SETUSER",
            "u",
            "reset",
            "on",
            ">s3cret",
            "~redis-stream:coord:*",
            "+@all",
            &format!("-{command}"),
        ]);
        let mut settings = settings(server.url());
        settings.connection.username = Some("u".into());
        settings.connection.password = Some("s3cret".into());
        assert_misconfigured(
            &settings,
            &[&format!("may not run {}", command.to_uppercase()), "redis-stream:coord:*"],
        )
        .await;
    }
    let mut settings = settings(server.url());
    settings.connection.username = Some("u".into());
    settings.connection.password = Some("s3cret".into());
    server.exec(&["ACL", "SETUSER", "u", "-hset", "-hdel"]);
    assert_misconfigured(&settings, &["HDEL", "HSET", "SADD"]).await;
    server.exec(&["ACL", "SETUSER", "u", "+@all", "-evalsha"]);
    assert_misconfigured(&settings, &["EVALSHA", "EVAL"]).await;
    server.exec(&["ACL", "SETUSER", "u", "+@all", "resetkeys", "~other:*"]);
    assert_misconfigured(&settings, &["redis-stream:coord:*"]).await;
    server.exec(&["ACL", "SETUSER", "u", "~redis-stream:coord:*"]);
    RedisStore::new(&settings).unwrap().preflight().await.unwrap();
    // Probe keys that the user could not delete expire after a second.
    crate::support::eventually("the probe keys expire", || async {
        server.try_query::<u64>(&["DBSIZE"]).unwrap() == 0
    })
    .await;
}

/// A test CA with server and client certificates.
struct Certificates {
    directory: TempDir,
}

impl Certificates {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, "test CA");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let write = |name: &str, text: String| std::fs::write(directory.path().join(name), text).unwrap();
        write("ca.pem", authority.pem());
        for (name, host) in [("server", "127.0.0.1"), ("client", "client"), ("other", "redis.example.org")] {
            let key = KeyPair::generate().unwrap();
            let mut params = CertificateParams::new(vec![host.to_owned()]).unwrap();
            params.distinguished_name.push(DnType::CommonName, name);
            write(&format!("{name}.pem"), params.signed_by(&key, &authority).unwrap().pem());
            write(&format!("{name}.key"), key.serialize_pem());
        }
        Certificates { directory }
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).to_str().unwrap().to_owned()
    }

    fn server(&self, name: &str, auth_clients: &str) -> RedisServer {
        let (certificate, key) = (self.path(&format!("{name}.pem")), self.path(&format!("{name}.key")));
        // The plain port stays open for the test's own commands.
        let port = rsc_testkit::free_port().to_string();
        RedisServer::start_with(&[
            "--tls-port",
            &port,
            "--tls-cert-file",
            &certificate,
            "--tls-key-file",
            &key,
            "--tls-ca-cert-file",
            &self.path("ca.pem"),
            "--tls-auth-clients",
            auth_clients,
        ])
    }
}

fn tls_url(server: &RedisServer) -> String {
    let port: Vec<String> = server.try_query(&["CONFIG", "GET", "tls-port"]).unwrap();
    format!("rediss://127.0.0.1:{}", port[1])
}

#[tokio::test]
async fn connects_over_tls_and_explains_failures() {
    let certificates = Certificates::new();
    let server = certificates.server("server", "no");
    let trusting = |url: String| {
        let mut settings = settings(url);
        settings.connection.tls.ca_file = Some(certificates.path("ca.pem").into());
        settings
    };
    let good = trusting(tls_url(&server));
    let store = RedisStore::new(&good).unwrap();
    store.preflight().await.unwrap();
    create_group(&store, &group("orders")).await;

    let untrusted = Certificates::new();
    let mut other_authority = good.clone();
    other_authority.connection.tls.ca_file = Some(untrusted.path("ca.pem").into());
    assert_misconfigured(&other_authority, &["TLS", "127.0.0.1", "certificate", "redis.tls.ca-file"]).await;
    let mut other_name = good.clone();
    other_name.connection.tls.server_name = Some("redis.example.org".into());
    assert_misconfigured(&other_name, &["certificate", "redis.tls.server-name"]).await;
    // A TLS mismatch gives no useful protocol error, so the store has to diagnose it.
    let mut mistaken = trusting(server.url().replace("redis://", "rediss://"));
    mistaken.connection.connect_timeout = std::time::Duration::from_secs(4);
    assert_misconfigured(&mistaken, &["runs without TLS", "redis://"]).await;
    let plain = settings(tls_url(&server).replace("rediss://", "redis://"));
    let error = RedisStore::new(&plain).unwrap().preflight().await.unwrap_err();
    assert_matches!(&error, StoreError::Unavailable(text) if text.to_string().contains("rediss://"));

    let named = certificates.server("other", "no");
    let mut settings = trusting(tls_url(&named));
    assert_misconfigured(&settings, &["certificate"]).await;
    settings.connection.tls.server_name = Some("redis.example.org".into());
    RedisStore::new(&settings).unwrap().preflight().await.unwrap();
}

#[tokio::test]
async fn supports_client_certificates() {
    let certificates = Certificates::new();
    let server = certificates.server("server", "yes");
    let mut settings = settings(tls_url(&server));
    settings.connection.tls =
        TlsSettings { ca_file: Some(certificates.path("ca.pem").into()), ..TlsSettings::default() };
    assert_misconfigured(&settings, &["TLS", "redis.tls.certificate-file"]).await;
    settings.connection.tls.certificate_file = Some(certificates.path("client.pem").into());
    settings.connection.tls.key_file = Some(certificates.path("client.key").into());
    RedisStore::new(&settings).unwrap().preflight().await.unwrap();
    settings.connection.tls.key_file = Some(certificates.path("other.key").into());
    let error = RedisStore::new(&settings).unwrap_err().to_string();
    assert!(error.starts_with("redis.tls.certificate-file"), "{error}");
    settings.connection.tls.key_file = Some(certificates.path("client.pem").into());
    let error = RedisStore::new(&settings).unwrap_err().to_string();
    assert!(error.starts_with("redis.tls.key-file") && error.contains("client.pem"), "{error}");
}
