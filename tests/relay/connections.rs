//! TLS and PgBouncer.

use std::fs;

use crate::fixture::{Fixture, Relay};

const NEW_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
const TLS: &str = "ssl=on";

/// Creates a self-signed certificate that names `db.test` only as its common name.
fn create_self_signed(fixture: &Fixture, name: &str) {
    fixture
        .postgres
        .run(&format!("openssl req -x509 {NEW_KEY} -subj /CN=db.test -keyout {name}.key -out {name}.crt"));
}

/// Creates a certificate that `ca` has signed. Without extensions, OpenSSL before 3.2 makes it version 1.
fn create_signed(fixture: &Fixture, name: &str, common_name: &str, extensions: &str) {
    let postgres = &fixture.postgres;
    fs::write(postgres.path("extensions"), extensions).unwrap();
    let extension_file = if extensions.is_empty() { "" } else { "-extfile extensions" };
    postgres
        .run(&format!("openssl req -new {NEW_KEY} -subj /CN={common_name} -keyout {name}.key -out request"));
    postgres.run(&format!(
        "openssl x509 -req -in request -CA ca.crt -CAkey ca.key {extension_file} -out {name}.crt"
    ));
}

/// Restarts the server with this rule for connections over TCP.
async fn restart(fixture: &mut Fixture, rule: &str, settings: &[&str]) {
    fs::write(fixture.postgres.path("data/pg_hba.conf"), format!("local all all trust\n{rule}\n")).unwrap();
    fixture.postgres.restart(settings).await;
}

/// Connects to the server under the name `host`. `DIR/` in the query stands for the server's directory.
async fn expect(fixture: &Fixture, host: &str, query: &str, error: Option<&str>) {
    let query = query.replace("DIR/", fixture.postgres.path("").to_str().unwrap());
    let url = format!("{}?host={host}&hostaddr=127.0.0.1&{query}", fixture.postgres.url());
    let output = fixture.once_at(&url).await;
    match error {
        None => assert_eq!(output.code, 0, "{url}: {output:?}"),
        Some(text) => assert!(output.code == 2 && output.stderr.contains(text), "{url}: {output:?}"),
    }
}

#[tokio::test]
async fn sslmode_and_sslrootcert_mean_what_they_do_in_libpq() {
    let mut fixture = Fixture::start().await;
    expect(&fixture, "db.test", "sslmode=require", Some("does not support TLS")).await;
    fixture.postgres.execute("ALTER ROLE postgres PASSWORD 'secret'").await;
    create_self_signed(&fixture, "data/server");
    create_self_signed(&fixture, "other");
    restart(&mut fixture, "hostssl all all all scram-sha-256", &[TLS]).await;

    let untrusted = Some("invalid peer certificate");
    for (host, query, error) in [
        ("db.test", "", None),
        ("db.test", "password=wrong", Some("password authentication failed")),
        ("db.test", "sslmode=disable", Some("no encryption")),
        ("db.test", "sslmode=require&channel_binding=require", None),
        ("db.test", "sslmode=require&sslrootcert=DIR/other.crt", untrusted),
        ("db.test", "sslmode=require&sslrootcert=DIR/missing.crt", Some("missing.crt")),
        ("other.test", "sslmode=verify-ca&sslrootcert=DIR/data/server.crt", None),
        ("db.test", "sslmode=verify-full&sslrootcert=DIR/data/server.crt", None),
        ("other.test", "sslmode=verify-full&sslrootcert=DIR/data/server.crt", untrusted),
        ("db.test", "sslmode=verify-full", Some("sslrootcert")),
    ] {
        expect(&fixture, host, query, error).await;
    }

    restart(&mut fixture, "hostnossl all all all trust", &[TLS]).await;
    expect(&fixture, "db.test", "sslmode=prefer", None).await;
    expect(&fixture, "db.test", "sslmode=require", Some("pg_hba.conf")).await;
}

#[tokio::test]
async fn certificates_of_a_ca_work_for_the_server_and_the_client() {
    let mut fixture = Fixture::start().await;
    create_self_signed(&fixture, "ca");
    create_self_signed(&fixture, "other");
    create_signed(&fixture, "data/server", "ignored.test", "subjectAltName=DNS:*.db.test");
    create_signed(&fixture, "client", "postgres", "extendedKeyUsage=clientAuth");
    let settings = [TLS, "ssl_ca_file=../ca.crt", "ssl_max_protocol_version=TLSv1.2"];
    restart(&mut fixture, "hostssl all all all cert", &settings).await;

    let client = "sslcert=DIR/client.crt&sslkey=DIR/client.key";
    let verified = format!("sslmode=verify-full&sslrootcert=DIR/ca.crt&{client}");
    expect(&fixture, "a.db.test", &verified, None).await;
    expect(&fixture, "ignored.test", &verified, Some("invalid peer certificate")).await;
    let other_ca = format!("sslmode=verify-ca&sslrootcert=DIR/other.crt&{client}");
    expect(&fixture, "a.db.test", &other_ca, Some("invalid peer certificate")).await;
    expect(&fixture, "a.db.test", "sslmode=require", Some("client certificate")).await;

    create_signed(&fixture, "data/server", "db.test", "");
    restart(&mut fixture, "hostssl all all all trust", &[TLS]).await;
    expect(&fixture, "db.test", "sslmode=require", None).await;
}

#[tokio::test]
async fn works_through_pgbouncer_in_transaction_mode() {
    let fixture = Fixture::start().await;
    let (_pgbouncer, url) = fixture.postgres.start_pgbouncer().await;
    let cli = fixture.cli().env("RSC_DATABASE_URL", &format!("{url}?pgbouncer=true&schema=public"));
    let relays = [Relay::start(&cli, &["orders"]).await, Relay::start(&cli, &["orders"]).await];

    fixture.insert(&["a", "b"], 1..=1_500).await;
    fixture.wait_for_rows(0).await;

    assert_eq!(fixture.published("a"), Vec::from_iter(1..=1_500));
    for relay in relays {
        assert!(!relay.log().contains("WARN"));
    }
}
