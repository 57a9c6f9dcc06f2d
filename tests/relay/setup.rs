//! A wrong setup fails at the start, and names the cure.

use std::fs;
use std::path::{Path, PathBuf};

use rsc_protocol::GroupKey;
use rsc_testkit::{Cli, CommandOutput, Daemon, RedisServer, Stream, free_port};
use tokio_postgres::error::SqlState;

use crate::fixture::{Fixture, insert, schema};
use crate::postgres::{Postgres, url_at};

/// `scripts/upgrade-snapshot` adds a folder. The relay is new in 0.11.0.
const STORED_RELEASES: &str = "tests/system/upgrade/stored/releases";
const PRIVILEGES: &str =
    "GRANT SELECT, INSERT, UPDATE, DELETE ON outbox, outbox_lease, outbox_scheduled, outbox_sent";
const GRANTS: &str =
    "GRANT SELECT, INSERT, UPDATE, DELETE ON outbox, outbox_lease, outbox_scheduled, outbox_sent
    TO relay; GRANT SELECT ON outbox_id_seq TO relay";

#[track_caller]
fn expect_refusal(output: &CommandOutput, cure: &str) {
    assert!(output.code == 2 && output.stderr.contains(cure), "expected {cure:?}: {output:?}");
}

#[tokio::test]
async fn database_is_never_taken_from_database_url_and_its_password_is_never_printed() {
    let url = url_at(free_port());
    let cli = Cli::for_urls(&[]).env("DATABASE_URL", &url);
    expect_refusal(&cli.run(&["relay", "orders"]).await, "set RSC_DATABASE_URL");

    let cli = cli.env("RSC_DATABASE_URL", &url);
    let unreachable = cli.run(&["relay", "orders", "--log-filter", "trace"]).await;
    expect_refusal(&unreachable, "Connection refused");
    let misplaced = cli.run(&["relay", &url]).await;
    expect_refusal(&misplaced, "--database-url");
    for output in [unreachable, misplaced, cli.run(&["relay", "--help"]).await] {
        assert!(!format!("{output:?}").contains("secret"), "{output:?}");
    }
}

#[tokio::test]
async fn wrong_setup_fails_at_the_start_and_changes_nothing() {
    let mut fixture = Fixture::start().await;
    fixture.insert(&["a"], 1..=1).await;
    fixture.postgres.execute(&format!("CREATE ROLE relay LOGIN; {GRANTS}")).await;
    let url = format!("{}?user=relay", fixture.postgres.url());

    for (mistake, cure, repair) in [
        ("ALTER TABLE outbox RENAME TO old", "--print-schema", "ALTER TABLE old RENAME TO outbox"),
        (
            "ALTER TABLE outbox_lease RENAME TO old",
            "--print-schema",
            "ALTER TABLE old RENAME TO outbox_lease",
        ),
        (
            "ALTER TABLE outbox RENAME data TO old",
            "columns and types",
            "ALTER TABLE outbox RENAME old TO data",
        ),
        (
            "ALTER TABLE outbox ALTER event_id TYPE text",
            "columns and types",
            "ALTER TABLE outbox ALTER event_id TYPE uuid USING event_id::uuid",
        ),
        ("REVOKE DELETE ON outbox FROM relay", PRIVILEGES, GRANTS),
        ("REVOKE INSERT ON outbox_lease FROM relay", PRIVILEGES, GRANTS),
        ("REVOKE INSERT ON outbox FROM relay", PRIVILEGES, GRANTS),
        ("REVOKE DELETE ON outbox_sent FROM relay", PRIVILEGES, GRANTS),
        ("REVOKE UPDATE ON outbox_scheduled FROM relay", PRIVILEGES, GRANTS),
        ("REVOKE SELECT ON outbox_id_seq FROM relay", "GRANT SELECT ON outbox_id_seq", GRANTS),
        (
            "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY",
            "ALTER ROLE relay BYPASSRLS",
            "ALTER ROLE relay BYPASSRLS",
        ),
        (
            "ALTER ROLE relay SET default_transaction_read_only = on",
            "read-only",
            "ALTER ROLE relay RESET ALL",
        ),
    ] {
        fixture.postgres.execute(mistake).await;
        expect_refusal(&fixture.once_at(&url).await, cure);
        fixture.postgres.execute(repair).await;
    }
    expect_refusal(&fixture.cli().run(&["relay", "orders", "missing"]).await, "rsc create");

    std::fs::write(fixture.postgres.path("data/standby.signal"), "").unwrap();
    fixture.postgres.restart(&[]).await;
    expect_refusal(&fixture.once_at(&url).await, "standby; connect to the primary");
    fixture.postgres.execute("SELECT pg_promote()").await;

    assert_eq!(fixture.message_count(), 0);
    fixture.once_at(&url).await.expect_success();
    assert_eq!(fixture.published("a"), [1]);
}

/// Replaces the database's tables with those that a release has stored, and their rows.
async fn load_outbox(fixture: &Fixture, release: &Path) {
    let stored = fs::read_to_string(release.join("outbox.sql")).unwrap();
    fixture.postgres.execute(&format!("DROP SCHEMA public CASCADE; CREATE SCHEMA public; {stored}")).await;
}

/// Returns the folder of each release but these. A test's output names the one that it has reached.
fn releases_except(versions: &[&str]) -> impl Iterator<Item = PathBuf> {
    let folders = fs::read_dir(STORED_RELEASES).unwrap().map(|folder| folder.unwrap().path());
    let is_excepted = |release: &PathBuf| versions.iter().any(|version| release.ends_with(version));
    let releases = Vec::from_iter(folders.filter(|release| !is_excepted(release)));
    assert!(!releases.is_empty());
    releases.into_iter().inspect(|release| println!("opening {}", release.display()))
}

#[tokio::test]
async fn upgrade_carries_over_the_waiting_rows_of_every_release() {
    for release in releases_except(&["0.9.0", "0.10.0"]) {
        let fixture = Fixture::start().await;
        load_outbox(&fixture, &release).await;

        fixture.postgres.execute(&schema().await).await;
        fixture.once().await.expect_success();

        let messages = fixture.messages();
        let of_key = |key: &'static str| messages.iter().filter(move |fields| fields["rsc-key"] == key);
        let events = Vec::from_iter(of_key("Zoë:7").map(|fields| (&*fields["event_id"], &*fields["data"])));
        let first = ("00000000-0000-4000-8000-000000000003", r#"{"note": "it's 5 €"}"#);
        assert_eq!(events, [first, ("00000000-0000-4000-8000-000000000001", "")]);
        assert_eq!(fixture.rows().await, 1, "the event of the other stream stays");
        assert_eq!(fixture.postgres.number("SELECT count(*) FROM handled_events").await, 1);
        let sources = Vec::from_iter(of_key("reminder").map(|fields| &*fields["source"]));
        let has_scheduled_events = !release.ends_with("0.11.0");
        assert_eq!(sources, Vec::from_iter(has_scheduled_events.then_some("checkout")));
    }
}

/// The relay had sent two events, and Redis has lost the second. Without the stored marks, that one would stay
/// lost. Without the stored marker, the first one would come twice.
#[tokio::test]
async fn upgrade_sends_again_what_redis_has_lost_under_every_release() {
    for release in releases_except(&["0.9.0", "0.10.0", "0.11.0"]) {
        let directory = tempfile::tempdir().unwrap();
        fs::copy(release.join("dump.rdb"), directory.path().join("dump.rdb")).unwrap();
        let redis = RedisServer::start_with(&["--dir", directory.path().to_str().unwrap()]);
        let daemon = Daemon::redis(&redis).set("store", "deployment-id", "snapshot").start();
        let groups = vec![GroupKey::new("relayed", "relayed").unwrap()];
        let stream = Stream { api: daemon.api(), prefix: "relayed".to_owned(), groups };
        let fixture = Fixture { postgres: Postgres::start().await, stream, daemon, redis };
        load_outbox(&fixture, &release).await;
        assert_eq!(fixture.published("key-0"), [1]);

        fixture.postgres.execute(&schema().await).await;
        fixture.cli().run(&["relay", "relayed", "--once"]).await.expect_success();

        assert_eq!(fixture.published("key-0"), [1, 2]);
    }
}

#[tokio::test]
async fn schema_upgrades_the_tables_of_0_11_unless_they_are_locked() {
    let fixture = Fixture::start().await;
    load_outbox(&fixture, &Path::new(STORED_RELEASES).join("0.11.0")).await;
    fixture.insert(&["a"], 1..=1).await;
    let refused = fixture.once().await;
    expect_refusal(&refused, "--print-schema");
    expect_refusal(&refused, PRIVILEGES);

    let (application, migration) = (fixture.postgres.connect().await, fixture.postgres.connect().await);
    application.batch_execute(&format!("BEGIN; {}", insert(&["a"], 2..=2))).await.unwrap();
    let error = migration.batch_execute(&schema().await).await.unwrap_err();
    assert_eq!(error.code(), Some(&SqlState::LOCK_NOT_AVAILABLE));
    application.batch_execute("COMMIT").await.unwrap();
    for _ in 0..2 {
        migration.batch_execute(&schema().await).await.unwrap();
    }

    fixture.once().await.expect_success();
    assert_eq!(fixture.published("a"), [1, 2]);
    assert_eq!(
        fixture.postgres.number("SELECT count(*) FROM pg_indexes WHERE tablename = 'outbox'").await,
        3
    );
}

#[tokio::test]
async fn schema_of_a_prisma_url_selects_the_tables() {
    let fixture = Fixture::start().await;
    let in_schema = r#"CREATE SCHEMA "My ""shop""$1"; SET search_path = "My ""shop""$1";"#;
    fixture.postgres.execute(&format!("{in_schema} {} {}", schema().await, insert(&["a"], 1..=1))).await;
    fixture.insert(&["a"], 2..=2).await;

    let url = format!("{}?schema=My%20%22shop%22$1&connection_limit=5", fixture.postgres.url());
    fixture.once_at(&url).await.expect_success();

    assert_eq!((fixture.published("a"), fixture.rows().await), (vec![1], 1));
}
