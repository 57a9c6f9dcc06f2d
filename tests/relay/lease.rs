//! Several relays of one stream, and their ends.

use rsc_testkit::{Proxy, Stream, wait_until};
use rustix::process::Signal;

use crate::fixture::{Fixture, Relay, StatementCounter};

const TAKE_LEASE: &str = "INSERT INTO outbox_lease VALUES ('orders', gen_random_uuid(), 'infinity')
    ON CONFLICT (stream) DO UPDATE SET owner = excluded.owner, expires_at = excluded.expires_at";
const RELEASE_LEASE: &str = "UPDATE outbox_lease SET expires_at = current_timestamp";
const VALID_LEASES: &str = "SELECT count(*) FROM outbox_lease WHERE expires_at > current_timestamp";
/// Every transaction that writes or locks a row uses up a number.
const NEXT_TRANSACTION: &str = "SELECT txid_snapshot_xmax(txid_current_snapshot())";

#[tokio::test]
async fn idle_relays_write_nothing() {
    let fixture = Fixture::start().await;
    Stream::create(&fixture.daemon.api(), "mail", 1, &["sending"]).await;
    let looks = StatementCounter::start(&fixture.postgres, StatementCounter::LOOKS);
    let cli = fixture.cli().env("RSC_DATABASE_URL", &looks.url());
    let _relays =
        [Relay::start(&cli, &["orders", "mail"]).await, Relay::start(&cli, &["orders", "mail"]).await];
    let not_due = "INSERT INTO outbox_scheduled (event_id, stream, event_key, data, due_at)
        VALUES (gen_random_uuid(), 'orders', 'a', '2', 'infinity')";
    fixture.postgres.execute(not_due).await;
    // A statement fires these even if it changes no row.
    let audit = "CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM txid_current(); RETURN NULL; END';
        CREATE TRIGGER audit AFTER INSERT ON outbox EXECUTE FUNCTION audit();
        CREATE TRIGGER audit AFTER DELETE ON outbox_sent EXECUTE FUNCTION audit();";
    fixture.postgres.execute(audit).await;
    fixture.insert(&["a"], 1..=1).await;
    fixture.wait_for_rows(0).await;
    looks.wait_for(looks.count() + 20).await;

    let before = fixture.postgres.number(NEXT_TRANSACTION).await;
    looks.wait_for(looks.count() + 100).await;

    assert_eq!(fixture.postgres.number(NEXT_TRANSACTION).await, before);
}

#[tokio::test]
async fn once_waits_for_the_lease_without_writing_and_gives_it_up() {
    let fixture = Fixture::start().await;
    fixture.postgres.execute(TAKE_LEASE).await;
    fixture.insert(&["a"], 1..=1).await;
    let before = fixture.postgres.number(NEXT_TRANSACTION).await;
    let attempts = StatementCounter::start(&fixture.postgres, StatementCounter::LEASES);
    let mut relay =
        Relay::start(&fixture.cli(), &["orders", "--once", "--database-url", &attempts.url()]).await;

    attempts.wait_for(5).await;
    assert_eq!(fixture.message_count(), 0);
    assert_eq!(fixture.postgres.number(NEXT_TRANSACTION).await, before);

    fixture.postgres.execute(RELEASE_LEASE).await;
    assert_eq!(relay.exit_code().await, Some(0));
    assert_eq!(fixture.published("a"), [1]);
    assert_eq!(fixture.postgres.number(VALID_LEASES).await, 0);
}

#[tokio::test]
async fn signal_finishes_the_batch_and_gives_up_the_lease() {
    let fixture = Fixture::start().await;
    let redis = Proxy::start(fixture.redis.port());
    let mut relay = Relay::start(&fixture.cli().env("RSC_REDIS_URL", &redis.redis_url()), &["orders"]).await;
    let mut publish = redis.delay_next("event_id");
    fixture.insert(&["a"], 1..=3).await;
    publish.reached().await;

    relay.signal(Signal::TERM);
    wait_until("the relay is not ready", async || relay.status.get("/readyz").await.status == 503).await;
    publish.release();

    assert_eq!(relay.exit_code().await, Some(0));
    assert_eq!((fixture.published("a"), fixture.rows().await), (vec![1, 2, 3], 0));
    assert_eq!(fixture.postgres.number(VALID_LEASES).await, 0);
}

#[tokio::test]
async fn lease_is_renewed_while_a_publish_waits() {
    let fixture = Fixture::start().await;
    let redis = Proxy::start(fixture.redis.port());
    let cli = fixture.cli().env("RSC_REDIS_URL", &redis.redis_url());
    let _waiting = Relay::start(&cli, &["orders", "--publish-timeout", "60s"]).await;
    let mut reply = redis.lose_replies_to("event_id");
    fixture.insert(&["a"], 1..=2).await;
    reply.reached().await;
    let _standby = fixture.relay().await;

    let now = "SELECT ceil(extract(epoch FROM current_timestamp))::bigint";
    let first_expiry = fixture.postgres.number(now).await + 5;
    wait_until("the lease would have expired", async || {
        fixture.postgres.number(now).await > first_expiry + 1
    })
    .await;

    assert_eq!((fixture.published("a"), fixture.rows().await), (vec![1, 2], 2));
}

#[tokio::test]
async fn lease_that_has_waited_for_a_lock_gets_its_full_time() {
    let fixture = Fixture::start().await;
    fixture.postgres.execute(&[TAKE_LEASE, RELEASE_LEASE].join(";")).await;
    let application = fixture.postgres.connect().await;
    let audit = "CREATE TABLE terms (length interval); GRANT INSERT ON terms TO PUBLIC;
        CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO terms VALUES (NEW.expires_at - clock_timestamp()); RETURN NULL; END';
        CREATE TRIGGER audit AFTER UPDATE OF owner ON outbox_lease FOR EACH ROW EXECUTE FUNCTION audit();";
    fixture.postgres.execute(audit).await;
    let _relay = fixture.relay().await;
    application.batch_execute("BEGIN; UPDATE outbox_lease SET marks = marks").await.unwrap();
    fixture.insert(&["a"], 1..=1).await;
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    wait_until("the relay waits", async || fixture.postgres.number(waiting).await > 0).await;

    application.batch_execute("SELECT pg_sleep(2); COMMIT").await.unwrap();
    fixture.wait_for_rows(0).await;

    let shortest = "SELECT ceil(extract(epoch FROM min(length)))::bigint FROM terms";
    assert_eq!(fixture.postgres.number(shortest).await, 5);
}

#[tokio::test]
async fn row_that_is_updated_during_its_publish_is_published_once() {
    let fixture = Fixture::start().await;
    let redis = Proxy::start(fixture.redis.port());
    let _relay = Relay::start(&fixture.cli().env("RSC_REDIS_URL", &redis.redis_url()), &["orders"]).await;
    let mut publish = redis.delay_next("event_id");
    fixture.insert(&["a"], 1..=2).await;
    publish.reached().await;

    // The row 3 takes the place that the row 2 had at the read.
    fixture.postgres.execute("UPDATE outbox SET event_key = 'b' WHERE data = '2'").await;
    fixture.postgres.execute("UPDATE outbox SET event_key = 'a' WHERE data = '2'").await;
    fixture.postgres.execute("VACUUM (INDEX_CLEANUP ON) outbox").await;
    fixture.insert(&["a"], 3..=3).await;
    assert_eq!(fixture.postgres.number("SELECT data::bigint FROM outbox WHERE ctid = '(0,2)'").await, 3);
    publish.release();
    fixture.wait_for_rows(0).await;

    assert_eq!(fixture.published("a"), [1, 2, 3]);
}

#[tokio::test]
async fn relay_that_is_killed_after_a_publish_is_replaced() {
    let fixture = Fixture::start().await;
    let redis = Proxy::start(fixture.redis.port());
    let mut killed = Relay::start(&fixture.cli().env("RSC_REDIS_URL", &redis.redis_url()), &["orders"]).await;
    let mut lost_reply = redis.lose_replies_to("event_id");
    fixture.insert(&["a"], 1..=2).await;
    lost_reply.reached().await;
    killed.signal(Signal::KILL);

    fixture.insert(&["a"], 3..=3).await;
    let _relay = fixture.relay().await;
    fixture.wait_for_rows(0).await;

    assert_eq!(fixture.published("a"), [1, 2, 1, 2, 3]);
}

#[tokio::test]
async fn frozen_relay_is_replaced_and_deletes_no_row_of_a_reset_sequence() {
    let fixture = Fixture::start().await;
    let redis = Proxy::start(fixture.redis.port());
    let deletes = StatementCounter::start(&fixture.postgres, StatementCounter::DELETES);
    let cli = fixture.cli().env("RSC_REDIS_URL", &redis.redis_url()).env("RSC_DATABASE_URL", &deletes.url());
    let mut frozen = Relay::start(&cli, &["orders", "--publish-timeout", "60s"]).await;
    let mut publish = redis.delay_next("event_id");
    fixture.insert(&["a"], 1..=2).await;
    publish.reached().await;
    frozen.signal(Signal::STOP);
    publish.release();
    fixture.once().await.expect_success();

    // While the test has the lease, new rows wait with the IDs that the frozen relay has read.
    fixture.postgres.execute(&format!("{TAKE_LEASE}; ALTER TABLE outbox ALTER id RESTART")).await;
    fixture.insert(&["a"], 3..=4).await;
    frozen.signal(Signal::CONT);
    deletes.wait_for(1).await;
    fixture.postgres.execute(RELEASE_LEASE).await;
    fixture.wait_for_rows(0).await;

    assert_eq!(fixture.published("a"), [1, 2, 1, 2, 3, 4]);
}
