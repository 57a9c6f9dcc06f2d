//! Rows of `outbox_scheduled` enter the outbox when they are due.

use rsc_testkit::wait_until;

use crate::fixture::Fixture;

const SCHEDULED_ROWS: &str = "SELECT count(*) FROM outbox_scheduled";

fn event_id(number: u64) -> String {
    format!("'00000000-0000-0000-0000-{number:012}'")
}

/// Returns the statement that schedules the event `number` for `seconds` from now.
fn schedule(key: &str, number: u64, seconds: i64) -> String {
    format!(
        "INSERT INTO outbox_scheduled (event_id, stream, event_key, data, due_at)
         VALUES ({}, 'orders', '{key}', '{number}', current_timestamp + interval '{seconds} seconds');",
        event_id(number)
    )
}

fn cancel(number: u64) -> String {
    format!("DELETE FROM outbox_scheduled WHERE event_id = {}", event_id(number))
}

#[tokio::test]
async fn due_rows_follow_their_keys_earlier_events_in_the_order_of_their_times() {
    let fixture = Fixture::start().await;
    let rows = [schedule("a", 3, -1), schedule("a", 4, -1), schedule("a", 2, -2), schedule("a", 5, 3_600)];
    fixture.postgres.execute(&rows.concat()).await;
    fixture.insert(&["a"], 1..=1).await;

    fixture.once().await.expect_success();

    assert_eq!(fixture.published("a"), [1, 2, 3, 4]);
    let database = fixture.postgres.connect().await;
    assert_eq!(database.execute(&cancel(4), &[]).await.unwrap(), 0);
    assert_eq!(database.execute(&cancel(5), &[]).await.unwrap(), 1);
}

#[tokio::test]
async fn locked_refused_or_repeated_row_delays_only_itself() {
    let fixture = Fixture::start().await;
    let (cancelled, repeated, uncommitted, refused) = (1, 2, 3, 4);
    let rows: String = (1..=6).map(|number| schedule("a", number, -1)).collect();
    let unserved_row = |number| {
        let id = event_id(number);
        format!("INSERT INTO outbox (event_id, stream, event_key, data) VALUES ({id}, 'other', 'a', '0');")
    };
    let constraint = format!("ALTER TABLE outbox ADD CONSTRAINT own CHECK (data <> '{refused}')");
    fixture.postgres.execute(&[rows, unserved_row(repeated), constraint].concat()).await;
    let application = fixture.postgres.connect().await;
    let open_work = format!("BEGIN; {}; {}", cancel(cancelled), unserved_row(uncommitted));
    application.batch_execute(&open_work).await.unwrap();

    let relay = fixture.relay().await;
    wait_until("the other rows are published", async || fixture.published("a") == [5, 6]).await;
    relay.wait_for_log("a due row cannot enter the outbox yet").await;

    application.batch_execute("COMMIT").await.unwrap();
    fixture.postgres.execute("ALTER TABLE outbox DROP CONSTRAINT own").await;
    fixture.postgres.execute("DELETE FROM outbox WHERE stream = 'other'").await;
    wait_until("the delayed rows are published", async || fixture.message_count() == 5).await;
    assert!(!fixture.published("a").contains(&cancelled));
    assert_eq!(fixture.postgres.number(SCHEDULED_ROWS).await, 0);
}

#[tokio::test]
async fn refused_row_is_named_and_not_tried_in_every_round() {
    let fixture = Fixture::start().await;
    // A sequence keeps its value when the statement fails.
    let refusal = "CREATE SEQUENCE refusals; GRANT USAGE ON SEQUENCE refusals TO PUBLIC;
        ALTER TABLE outbox ADD CONSTRAINT own CHECK (CASE data WHEN '1' THEN nextval('refusals') < 0 ELSE true END);";
    fixture.postgres.execute(&[refusal, &schedule("a", 1, -1)].concat()).await;
    let relay = fixture.relay().await;
    relay.wait_for_log("a due row cannot enter the outbox yet").await;
    let refusals = async || fixture.postgres.number("SELECT last_value FROM refusals").await;
    let in_first_round = refusals().await;

    fixture.postgres.execute(&schedule("a", 2, -1)).await;
    wait_until("a later round has moved the next row", async || fixture.published("a") == [2]).await;

    assert_eq!(refusals().await, in_first_round);
    assert!(relay.log().contains("event_id=00000000-0000-0000-0000-000000000001"), "{}", relay.log());
}

#[tokio::test]
async fn lock_on_the_scheduled_table_does_not_delay_the_outbox() {
    let fixture = Fixture::start().await;
    let relay = fixture.relay().await;
    fixture.insert(&["a"], 1..=1).await;
    fixture.wait_for_rows(0).await;
    let migration = fixture.postgres.connect().await;
    migration.batch_execute("BEGIN; LOCK outbox_scheduled").await.unwrap();
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    wait_until("the move waits", async || fixture.postgres.number(waiting).await > 0).await;

    fixture.insert(&["a"], 2..=2).await;
    fixture.wait_for_rows(0).await;

    assert!(!relay.log().contains("no answer within"));
}

#[tokio::test]
async fn due_row_of_a_stream_without_a_relay_is_late() {
    let fixture = Fixture::start().await;
    let rows = "INSERT INTO outbox_scheduled (event_id, stream, event_key, data, created_at, due_at) VALUES
        (gen_random_uuid(), 'future', 'a', '1', now() - interval '1 day', now() + interval '1 day'),
        (gen_random_uuid(), 'misspelled', 'a', '1', now() - interval '1 day', now() - interval '1 hour')";
    fixture.postgres.execute(rows).await;

    fixture.relay().await.wait_for_log(r#"is late stream="misspelled" age_seconds=36"#).await;
}

mod long {
    mod exclusive {
        use std::time::{Duration, Instant};

        use tokio::sync::mpsc;

        use super::super::*;
        use crate::publishing::consume;

        #[tokio::test]
        async fn due_row_reaches_its_handler_within_a_second_beside_a_million_others() {
            let fixture = Fixture::start().await;
            let not_due = "INSERT INTO outbox_scheduled (event_id, stream, event_key, data, due_at)
                SELECT lpad(to_hex(number), 32, 'f')::uuid, 'orders', 'later', '0', now() + interval '1 day'
                FROM generate_series(x'100000'::int, x'100000'::int + 999999) AS number";
            fixture.postgres.execute(not_due).await;
            let (sender, mut handled) = mpsc::unbounded_channel();
            let _consumer = consume(&fixture, move |_, _| {
                let _ = sender.send(Instant::now());
                async {}
            })
            .await;
            let _relay = fixture.relay().await;
            // The consumer may not have its shards yet.
            fixture.insert(&["a"], 0..=0).await;
            handled.recv().await;

            let database = fixture.postgres.connect().await;
            let mut delays = Vec::new();
            for number in 1..=10 {
                let due = Instant::now() + Duration::from_secs(1);
                database.batch_execute(&schedule("a", number, 1)).await.unwrap();
                delays.push(handled.recv().await.unwrap().checked_duration_since(due).unwrap());
            }

            eprintln!("delays: {delays:?}");
            assert!(delays.iter().all(|delay| *delay < Duration::from_secs(1)));
        }
    }
}
