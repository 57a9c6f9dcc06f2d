//! The database restarts, vanishes, becomes a standby, or keeps the published rows.

use std::time::{Duration, Instant};

use rsc_testkit::{Proxy, wait_until};

use crate::fixture::{DATABASE_WARNING, Fixture, Relay, StatementCounter};
use crate::postgres::url_at;

#[tokio::test]
async fn waits_through_a_restart_and_reads_nothing_from_a_standby() {
    let mut fixture = Fixture::start().await;
    let mut relay = fixture.relay().await;
    fixture
        .postgres
        .execute("INSERT INTO outbox_lease VALUES ('orders', gen_random_uuid(), 'infinity')")
        .await;
    fixture.insert(&["a"], 1..=2).await;

    std::fs::write(fixture.postgres.path("data/standby.signal"), "").unwrap();
    fixture.postgres.restart(&[]).await;
    relay.wait_for_log("the server is a standby").await;
    fixture.postgres.execute("SELECT pg_promote()").await;
    fixture.postgres.execute("DELETE FROM outbox_lease").await;
    fixture.wait_for_rows(0).await;
    relay.wait_for_log("the outbox is available again").await;

    assert_eq!(fixture.published("a"), [1, 2]);
    assert!(!relay.process().has_exited());
}

#[tokio::test]
async fn delete_that_fails_or_does_nothing_is_retried_before_the_next_read() {
    let fixture = Fixture::start().await;
    let deletes = StatementCounter::start(&fixture.postgres, StatementCounter::DELETES);
    let _relay = Relay::start(&fixture.cli(), &["orders", "--database-url", &deletes.url()]).await;

    for (key, action) in [("failing", "RAISE 'no'"), ("ignored", "RETURN NULL")] {
        let trigger = format!(
            "CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {action}; END $$;
             CREATE TRIGGER keep BEFORE DELETE ON outbox FOR EACH ROW EXECUTE FUNCTION keep()"
        );
        fixture.postgres.execute(&trigger).await;
        let earlier_deletes = deletes.count();
        fixture.insert(&[key], 1..=2).await;
        deletes.wait_for(earlier_deletes + 3).await;
        fixture.postgres.execute("DROP FUNCTION keep CASCADE").await;
        fixture.wait_for_rows(0).await;

        assert_eq!(fixture.published(key), [1, 2]);
    }
}

#[tokio::test]
async fn serialization_failure_is_repeated_at_once_and_quietly() {
    let fixture = Fixture::start().await;
    fixture
        .postgres
        .execute("ALTER DATABASE postgres SET default_transaction_isolation = serializable")
        .await;
    fixture.insert(&["a"], 1..=1).await;
    let application = fixture.postgres.connect().await;
    application.batch_execute("BEGIN; UPDATE outbox SET created_at = now()").await.unwrap();
    let relay = fixture.relay().await;
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    wait_until("the relay waits for the row", async || fixture.postgres.number(waiting).await > 0).await;

    application.batch_execute("COMMIT").await.unwrap();
    fixture.wait_for_rows(0).await;

    assert!(std::fs::read_to_string(fixture.postgres.path("log")).unwrap().contains("could not serialize"));
    assert!(!relay.log().contains("WARN"));
    assert_eq!(fixture.published("a"), [1]);
}

mod long {
    use super::*;

    /// A read is slow if it must step over the dead rows that a long transaction keeps.
    #[tokio::test]
    async fn two_relays_go_on_when_every_read_exceeds_the_lease_and_the_first_time_limit() {
        let fixture = Fixture::start().await;
        let slow_reads = "CREATE FUNCTION public.convert_to(text, name) RETURNS bytea LANGUAGE sql AS $$
                SELECT pg_sleep(16) WHERE $1 = '1'; SELECT pg_catalog.convert_to($1, $2)
            $$;
            ALTER DATABASE postgres SET search_path = public, pg_catalog";
        fixture.postgres.execute(slow_reads).await;
        let relays = [fixture.relay().await, fixture.relay().await];

        fixture.insert(&["a"], 1..=2).await;
        let has_timed_out = async || relays.iter().any(|relay| relay.log().contains("no answer within 15 s"));
        wait_until("a read is cancelled", has_timed_out).await;
        fixture.wait_for_rows(0).await;

        assert_eq!(fixture.published("a"), [1, 2]);
    }

    #[tokio::test]
    async fn statement_that_waits_for_a_lock_is_cancelled() {
        let fixture = Fixture::start().await;
        let relay = fixture.relay().await;
        let migration = fixture.postgres.connect().await;
        migration.batch_execute("BEGIN; LOCK outbox").await.unwrap();

        relay.wait_for_log(DATABASE_WARNING).await;

        let abandoned = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT FROM outbox%'";
        let has_ended = async || fixture.postgres.number(abandoned).await == 0;
        wait_until("the relay's statement has ended", has_ended).await;
    }

    #[tokio::test]
    async fn resumes_within_30_s_when_the_host_vanishes() {
        let fixture = Fixture::start().await;
        let database = Proxy::start(fixture.postgres.port);
        let relay =
            Relay::start(&fixture.cli(), &["orders", "--database-url", &url_at(database.port())]).await;
        // The stream's own connection may open only after the relay has started.
        fixture.insert(&["a"], 1..=1).await;
        fixture.wait_for_rows(0).await;

        database.mute_open_connections();
        let vanished = Instant::now();
        fixture.insert(&["a"], 2..=2).await;
        fixture.wait_for_rows(0).await;

        assert!(vanished.elapsed() < Duration::from_secs(30), "{:?}", vanished.elapsed());
        assert!(relay.log().contains(DATABASE_WARNING));
    }
}
