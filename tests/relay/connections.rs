//! TLS, PgBouncer, several hosts, a switchover and a new password.

use std::fs;
use std::net::TcpListener;
use std::process::Command;
use std::time::{Duration, Instant};

use rsc_testkit::{Proxy, wait_until};

use crate::fixture::{DATABASE_WARNING, Fixture, Relay, insert, start_database};
use crate::postgres::url_at;

const P256: &str = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
const P521: &str = "-newkey ec -pkeyopt ec_paramgen_curve:secp521r1 -nodes";
const TLS: &str = "ssl=on";

/// Creates a self-signed certificate that names `db.test` only as its common name.
fn create_self_signed(fixture: &Fixture, name: &str, new_key: &str) {
    fixture
        .postgres
        .run(&format!("openssl req -x509 {new_key} -subj /CN=db.test -keyout {name}.key -out {name}.crt"));
}

/// Creates a certificate that `ca` has signed.
fn create_signed(fixture: &Fixture, name: &str, common_name: &str, extensions: &str) {
    let postgres = &fixture.postgres;
    fs::write(postgres.path("extensions"), extensions).unwrap();
    postgres.run(&format!("openssl req -new {P256} -subj /CN={common_name} -keyout {name}.key -out request"));
    postgres.run(&format!(
        "openssl x509 -req -in request -CA ca.crt -CAkey ca.key -extfile extensions -out {name}.crt"
    ));
}

/// Creates a certificate of X.509 version 1 that `ca` has signed.
fn create_version_1(fixture: &Fixture, name: &str, common_name: &str) {
    // Before OpenSSL 3.2, which has this option, a certificate without extensions is of version 1.
    let help = Command::new("openssl").args(["req", "-help"]).output().unwrap();
    let has_option = String::from_utf8_lossy(&[help.stdout, help.stderr].concat()).contains("-x509v1");
    let option = if has_option { "-x509v1" } else { "-x509" };
    fixture.postgres.run(&format!(
        "openssl req {option} -config /dev/null {P256} -subj /CN={common_name} -CA ca.crt -CAkey ca.key \
         -keyout {name}.key -out {name}.crt"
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
    create_self_signed(&fixture, "data/server", P256);
    create_self_signed(&fixture, "other", P256);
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
    create_self_signed(&fixture, "ca", P256);
    create_self_signed(&fixture, "other", P256);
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
    let only_tls13 = format!("{verified}&ssl_min_protocol_version=TLSv1.3");
    expect(&fixture, "a.db.test", &only_tls13, Some("ProtocolVersion")).await;
    let wrong_key = "sslcert=DIR/client.crt&sslkey=DIR/other.key";
    expect(&fixture, "a.db.test", wrong_key, Some("other.key is not the key of")).await;
    create_version_1(&fixture, "client", "postgres");
    expect(&fixture, "a.db.test", &verified, None).await;

    create_version_1(&fixture, "data/server", "db.test");
    restart(&mut fixture, "hostssl all all all trust", &[TLS]).await;
    expect(&fixture, "db.test", "sslmode=require", None).await;
    expect(&fixture, "db.test", "sslmode=verify-ca&sslrootcert=DIR/ca.crt", Some("X.509 version 1")).await;
    expect(&fixture, "db.test", "sslmode=verify-full&sslrootcert=DIR/data/server.crt", None).await;
}

#[tokio::test]
async fn error_names_the_curve_p521_wherever_it_is_used() {
    let mut fixture = Fixture::start().await;
    create_self_signed(&fixture, "ca", P521);
    let as_client = "sslcert=DIR/ca.crt&sslkey=DIR/ca.key";
    expect(&fixture, "db.test", as_client, Some("ca.key: unsupported private key")).await;

    create_signed(&fixture, "data/server", "db.test", "subjectAltName=DNS:db.test");
    restart(&mut fixture, "hostssl all all all trust", &[TLS]).await;
    expect(&fixture, "db.test", "sslmode=verify-full&sslrootcert=DIR/ca.crt", Some("P-521; use a CA")).await;
    expect(&fixture, "db.test", "sslmode=verify-full&sslrootcert=DIR/data/server.crt", None).await;

    create_self_signed(&fixture, "data/server", P521);
    restart(&mut fixture, "hostssl all all all trust", &[TLS]).await;
    expect(&fixture, "db.test", "sslmode=require", Some("has the curve P-521")).await;
}

#[tokio::test]
async fn passes_hosts_that_hang_or_are_read_only() {
    let fixture = Fixture::start().await;
    // The kernel completes the handshake, and nothing answers.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let frozen = listener.local_addr().unwrap();
    let read_only = start_database().await;
    read_only.execute("ALTER DATABASE postgres SET default_transaction_read_only = on").await;
    let unusable = format!("{frozen},127.0.0.1:{}", read_only.port);
    let url = |hosts: &str| format!("postgresql://postgres@{hosts}/postgres?connect_timeout=3");
    fixture.insert(&["a"], 1..=1).await;

    let with_primary = url(&format!("{unusable},127.0.0.1:{}", fixture.postgres.port));
    let without_primary = url(&unusable);
    let (success, failure) = tokio::join!(fixture.once_at(&with_primary), fixture.once_at(&without_primary));

    success.expect_success();
    assert_eq!(fixture.published("a"), [1]);
    assert!(failure.stderr.contains(&format!("{frozen}: no answer within 3 s")), "{failure:?}");
    assert!(
        failure.stderr.contains(&format!("{}: transactions are read-only", read_only.port)),
        "{failure:?}"
    );
}

/// Moves the address of an idle relay's database, and makes the old server read-only with these statements.
async fn switch_over(statements: &[&str]) {
    let fixture = Fixture::start().await;
    let new_primary = start_database().await;
    let address = Proxy::start(fixture.postgres.port);
    let relay = Relay::start(&fixture.cli(), &["orders", "--database-url", &url_at(address.port())]).await;
    fixture.insert(&["a"], 1..=1).await;
    fixture.wait_for_rows(0).await;

    address.redirect_new_connections(new_primary.port);
    for statement in statements {
        fixture.postgres.execute(statement).await;
    }
    let switched = Instant::now();
    new_primary.execute(&insert(&["a"], 2..=2)).await;
    wait_until("the new primary's row is published", async || fixture.published("a") == [1, 2]).await;

    assert!(switched.elapsed() < Duration::from_secs(30), "{:?}", switched.elapsed());
    assert!(relay.log().contains(DATABASE_WARNING));
}

#[tokio::test]
async fn leaves_an_old_primary_that_turns_read_only() {
    switch_over(&["ALTER SYSTEM SET default_transaction_read_only = on", "SELECT pg_reload_conf()"]).await;
}

#[tokio::test]
async fn url_or_role_may_override_a_read_only_database() {
    let fixture = Fixture::start().await;
    let database = fixture.postgres.connect().await;
    database.batch_execute("ALTER DATABASE postgres SET default_transaction_read_only = on").await.unwrap();
    expect(&fixture, "db.test", "", Some("read-only")).await;
    expect(&fixture, "db.test", "options=-c%20default_transaction_read_only%3Doff", None).await;

    database.batch_execute("ALTER ROLE postgres SET default_transaction_read_only = off").await.unwrap();
    expect(&fixture, "db.test", "", None).await;
}

#[tokio::test]
async fn is_unready_while_its_password_is_refused_and_reads_the_new_one_from_the_file() {
    let mut fixture = Fixture::start().await;
    let rule = "host all all all scram-sha-256";
    let file = fixture.postgres.path("password");
    let address = format!("127.0.0.1:{}", fixture.postgres.port);
    let url = format!("postgresql://postgres@{address}/postgres?password_file={}", file.display());
    let missing = fixture.once_at(&url).await;
    assert!(missing.code == 2 && missing.stderr.contains("cannot read the password file /"), "{missing:?}");
    fs::write(&file, "old secret").unwrap();
    fixture.postgres.execute("ALTER ROLE postgres PASSWORD 'old secret'").await;
    restart(&mut fixture, rule, &[]).await;
    let relay = Relay::start(&fixture.cli(), &["orders", "--database-url", &url]).await;
    let is_ready = async || relay.status.get("/readyz").await.status == 200;

    fixture.postgres.execute("ALTER ROLE postgres PASSWORD 'new secret'").await;
    restart(&mut fixture, rule, &[]).await;
    fixture.insert(&["a"], 1..=1).await;
    assert!(is_ready().await);
    wait_until("the relay is unready", async || !is_ready().await).await;
    relay.wait_for_log("password authentication failed").await;

    // This is how Notepad saves it.
    fs::write(&file, "\u{feff}new secret\r\n").unwrap();
    fixture.wait_for_rows(0).await;
    assert!(is_ready().await);
    assert!(!relay.log().contains("secret"));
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

mod long {
    use super::*;

    #[tokio::test]
    async fn leaves_an_old_primary_that_is_read_only_for_new_sessions() {
        switch_over(&["ALTER DATABASE postgres SET default_transaction_read_only = on"]).await;
    }
}
