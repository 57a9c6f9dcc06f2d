//! The fields and the order of the messages, and the cost of publishing them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rsc_client::consumer::{Consumer, Message};
use rsc_protocol::envelope;
use rsc_testkit::{Stream, wait_until};
use rustix::process::Signal;
use tokio::sync::Semaphore;

use crate::fixture::{Fixture, PUBLISH_WARNING, Relay, SHARDS, insert, schema};

const AGE: &str = "rsc_relay_oldest_row_age_seconds";

/// Starts a consumer that passes the key and number of each message to `record`.
pub(crate) async fn consume<F: Future<Output = ()> + Send + 'static>(
    fixture: &Fixture,
    record: impl Fn(String, u64) -> F + Send + Sync + 'static,
) -> Consumer {
    let builder = Consumer::builder().coordinator(fixture.daemon.url()).redis(fixture.redis.url());
    let handler = move |message: Message| {
        let key = String::from_utf8(message.key().unwrap().to_vec()).unwrap();
        let recorded = record(key, message.parse().unwrap());
        async move {
            recorded.await;
            Ok::<(), &str>(())
        }
    };
    builder.stream("orders").group("billing").start(handler).await.unwrap()
}

#[tokio::test]
async fn once_publishes_the_rows_of_its_streams_as_they_are_and_in_order() {
    let fixture = Fixture::start().await;
    Stream::create(&fixture.daemon.api(), "mail", 1, &["sending"]).await;
    let id = "0b2f5a1e-7c1d-4e0a-9f55-3d6c8a7b9e01";
    let statement = format!(
        r#"INSERT INTO outbox (event_id, stream, event_key, data) VALUES
           ('{id}', 'orders', '주문 ''7''', '{{"text":  "é"}}'),
           (gen_random_uuid(), 'mail', 'a', '1'), (gen_random_uuid(), 'other', 'a', '1')"#
    );
    fixture.postgres.execute(&statement).await;
    fixture.insert(&["a", "b"], 1..=5_100).await;

    fixture.cli().run(&["relay", "orders", "mail", "orders", "--once"]).await.expect_success();

    let message = fixture.messages().into_iter().find(|fields| fields["event_id"] == id).unwrap();
    assert_eq!(message["data"], r#"{"text":  "é"}"#);
    assert_eq!(message[envelope::KEY], "주문 '7'");
    for key in ["a", "b"] {
        assert_eq!(fixture.published(key), Vec::from_iter(1..=5_100));
    }
    assert_eq!(fixture.redis.query::<u64>(&["XLEN", "mail:0"]), 1);
    assert_eq!(fixture.rows().await, 1);
}

#[tokio::test]
async fn commit_that_is_overtaken_is_not_lost() {
    let fixture = Fixture::start().await;
    let _relay = fixture.relay().await;
    let slow = fixture.postgres.connect().await;
    slow.batch_execute(&format!("BEGIN; {}", insert(&["a"], 1..=1))).await.unwrap();
    fixture.insert(&["a"], 2..=2).await;
    fixture.wait_for_rows(0).await;

    slow.batch_execute("COMMIT").await.unwrap();
    fixture.wait_for_rows(0).await;

    assert_eq!(fixture.published("a"), [2, 1]);
}

#[tokio::test]
async fn row_that_cannot_be_published_holds_back_only_its_key() {
    let fixture = Fixture::start().await;
    fixture.insert(&["large", "unset", "other"], 1..=3).await;
    let damage = "ALTER TABLE outbox ALTER data DROP NOT NULL;
        UPDATE outbox SET data = rpad(data, 2000) WHERE event_key = 'large' AND data = '2';
        UPDATE outbox SET data = NULL WHERE event_key = 'unset' AND data = '2'";
    fixture.postgres.execute(damage).await;

    let once = fixture.cli().run(&["relay", "orders", "--max-message-size", "1kB", "--once"]).await;
    assert!(once.code == 1 && once.stderr.contains(r#"key="large""#), "{once:?}");
    assert_eq!(fixture.rows().await, 4);

    let relay = Relay::start(&fixture.cli(), &["orders", "--max-message-size", "1kB"]).await;
    relay.wait_for_log(PUBLISH_WARNING).await;
    fixture.insert(&["other"], 4..=4).await;
    fixture.wait_for_rows(4).await;
    assert_eq!((fixture.published("large"), fixture.published("unset")), (vec![1], vec![1]));
    assert_eq!(fixture.published("other"), [1, 2, 3, 4]);
    assert_eq!(relay.log().matches(PUBLISH_WARNING).count(), 1);

    fixture.postgres.execute("UPDATE outbox SET data = coalesce(trim(data), '2')").await;
    fixture.wait_for_rows(0).await;
    assert_eq!((fixture.published("large"), fixture.published("unset")), (vec![1, 2, 3], vec![1, 2, 3]));
}

#[tokio::test]
async fn row_of_a_sql_ascii_database_that_is_not_utf8_holds_back_only_its_key() {
    let fixture = Fixture::start().await;
    fixture.postgres.execute("CREATE DATABASE legacy ENCODING 'SQL_ASCII' TEMPLATE template0").await;
    let url = format!("{}?dbname=legacy", fixture.postgres.url());
    let (database, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    // The invalid key fills a whole read, so the walk must go on after it.
    let damage = r"UPDATE outbox SET event_key = E'a\xff' WHERE event_key = 'a';
        UPDATE outbox SET data = E'\xe9' WHERE event_key = 'b' AND data = '2';
        UPDATE outbox SET event_id = '00000000-0000-0000-0000-000000000001' WHERE id = 7";
    let rows = insert(&["b", "é"], 1..=3) + &insert(&["a"], 1..=5_000);
    database.batch_execute(&format!("{} {rows} {damage}", schema().await)).await.unwrap();

    let output = fixture.once_at(&url).await;

    let reason = "event_id=00000000-0000-0000-0000-000000000001 error=the row's event_key is not UTF-8";
    assert!(output.code == 1 && output.stderr.contains(reason), "{output:?}");
    assert_eq!((fixture.published("b"), fixture.published("é")), (vec![1], vec![1, 2, 3]));
}

#[tokio::test]
async fn rows_wait_while_the_sequence_is_behind_and_the_runbook_keeps_their_order() {
    let fixture = Fixture::start().await;
    fixture.postgres.execute("ALTER TABLE outbox ALTER id RESTART WITH 1000").await;
    fixture.insert(&["a"], 1..=2).await;
    fixture.postgres.execute("ALTER TABLE outbox ALTER id RESTART").await;
    fixture.insert(&["a"], 3..=4).await;

    let relay = fixture.relay().await;
    relay.wait_for_log("the sequence of outbox.id is below the waiting row 1000").await;
    assert_eq!(fixture.message_count(), 0);

    let runbook = include_str!("../../docs/runbooks/outbox-late.md");
    let section = runbook.split_once("## The sequence is behind").unwrap().1;
    fixture.postgres.execute(section.split("```").nth(1).unwrap().strip_prefix("sql").unwrap()).await;
    fixture.insert(&["a"], 5..=5).await;
    fixture.wait_for_rows(0).await;
    assert_eq!(fixture.published("a"), [1, 2, 3, 4, 5]);
}

#[tokio::test]
async fn oldest_row_is_reported_whatever_its_stream() {
    let mut fixture = Fixture::start().await;
    let rows = "INSERT INTO outbox (event_id, stream, event_key, data, created_at) VALUES
        (gen_random_uuid(), 'recent', 'a', '1', current_timestamp),
        (gen_random_uuid(), 'forgotten', 'a', '1', current_timestamp - interval '1 hour')";
    fixture.postgres.execute(rows).await;
    let relay = fixture.relay().await;

    relay.wait_for_log(r#"is late stream="forgotten""#).await;
    wait_until("the age is exported", async || relay.status.metric(AGE).await >= 3_600.0).await;
    fixture.postgres.execute("DELETE FROM outbox").await;
    wait_until("the age is zero", async || relay.status.metric(AGE).await == 0.0).await;

    fixture.postgres.stop();
    wait_until("the age is unknown", async || relay.status.metric(AGE).await.is_nan()).await;
    assert!(relay.status.metric("rsc_relay_database_errors_total").await > 0.0);
    assert_eq!(relay.status.get("/readyz").await.status, 200);
}

#[tokio::test]
async fn keys_stay_in_order_through_a_resize() {
    let fixture = Fixture::start().await;
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let handled = Arc::new(Mutex::new(BTreeMap::<String, Vec<u64>>::new()));
    let gate = Arc::new(Semaphore::new(0));
    let (handler_log, handler_gate) = (Arc::clone(&handled), Arc::clone(&gate));
    let _consumer = consume(&fixture, move |key, number| {
        let (handled, gate) = (Arc::clone(&handler_log), Arc::clone(&handler_gate));
        async move {
            let _closed = gate.acquire().await;
            handled.lock().entry(key).or_default().push(number);
        }
    })
    .await;
    let _relay = fixture.relay().await;
    let mut last_number = 3;
    fixture.insert(&keys, 1..=last_number).await;
    fixture.wait_for_rows(0).await;

    // Keys move to new shards while their older events wait in the old ones.
    fixture.stream.scale(5).await;
    wait_until("an added shard is used", async || {
        last_number += 1;
        fixture.insert(&keys, last_number..=last_number).await;
        (SHARDS..5).any(|shard| fixture.redis.query::<u64>(&["XLEN", &fixture.stream.key(shard)]) > 0)
    })
    .await;
    gate.close();

    let expected = BTreeMap::from(keys.map(|key| (key.to_owned(), Vec::from_iter(1..=last_number))));
    wait_until("every event is handled once and in order", async || *handled.lock() == expected).await;
}

mod paired {
    use super::*;

    #[tokio::test]
    async fn live_rows_pass_a_bulk_write() {
        let fixture = Fixture::start().await;
        // The walk visits the live key last, and a smaller bulk write of another stream is newer.
        let rows = format!(
            "INSERT INTO outbox (event_id, stream, event_key, data)
             SELECT gen_random_uuid(), 'orders', 'import:' || number, '0'
             FROM generate_series(1, 20000) AS number;
             {} {}",
            insert(&["live"], 1..=30),
            insert(&["a"], 1..=2_000).replace("'orders'", "'other'")
        );
        fixture.postgres.execute(&rows).await;

        fixture.once().await.expect_success();

        let earlier = "SELECT count(*) FROM outbox_sent
            WHERE sent_at < (SELECT max(sent_at) FROM outbox_sent WHERE event_key = 'live')";
        assert_eq!(fixture.postgres.number(earlier).await, 5_000);
        assert_eq!(fixture.published("live"), Vec::from_iter(1..=30));
    }

    #[tokio::test]
    async fn rows_that_wait_or_are_not_due_are_not_scanned() {
        let fixture = Fixture::start().await;
        let rows = insert(&["a"], 1..=20_000).replace("'orders'", "'other'");
        let not_due = "INSERT INTO outbox_scheduled (event_id, stream, event_key, data, due_at)
            SELECT event_id, 'orders', event_key, data, 'infinity' FROM outbox";
        fixture.postgres.execute(&format!("ANALYZE; {rows} {not_due}")).await;

        let mut relay = fixture.relay().await;
        wait_until("the age is exported", async || relay.status.metric(AGE).await > 0.0).await;
        relay.signal(Signal::TERM);
        relay.exit_code().await;

        let sessions = "SELECT count(*) FROM pg_stat_activity WHERE client_addr IS NOT NULL";
        wait_until("the statistics arrive", async || fixture.postgres.number(sessions).await == 0).await;
        let fetched = "SELECT sum(seq_tup_read + idx_tup_fetch)::bigint FROM pg_stat_user_tables";
        let fetched = fixture.postgres.number(fetched).await;
        // The test itself has read the outbox once.
        assert!((20_001..25_000).contains(&fetched), "{fetched} rows were fetched");
    }
}

mod exclusive {
    use std::time::{Duration, Instant};

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn median_from_commit_to_handler_is_below_a_tenth_of_a_second() {
        let fixture = Fixture::start().await;
        let (sender, mut handled) = mpsc::unbounded_channel();
        let _consumer = consume(&fixture, move |_, _| {
            let _ = sender.send(Instant::now());
            async {}
        })
        .await;
        let _relay = fixture.relay().await;
        let database = fixture.postgres.connect().await;

        let mut delays = Vec::new();
        for number in 0..21 {
            // Spreads the commits over the relay's interval.
            tokio::time::sleep(Duration::from_millis(number * 5)).await;
            database.batch_execute(&insert(&["a"], number..=number)).await.unwrap();
            let committed = Instant::now();
            delays.push(handled.recv().await.unwrap().saturating_duration_since(committed));
        }

        delays.sort();
        assert!(delays[10] < Duration::from_millis(100), "{delays:?}");
    }
}

mod long {
    use super::*;

    #[tokio::test]
    async fn backlog_costs_the_same_whatever_the_statistics_say() {
        const ROWS: i64 = 20_000;
        let small = insert(&["a"], 1..=300);
        for analysis in [
            "ANALYZE outbox".to_owned(),
            format!("{small} DELETE FROM outbox; COMMIT; ANALYZE outbox"),
            format!("{} ANALYZE outbox", small.replace("'orders'", "'other'")),
        ] {
            let fixture = Fixture::start().await;
            fixture.postgres.execute(&analysis).await;
            fixture.insert(&["a", "b", "c", "d"], 1..=5_000).await;

            fixture.once().await.expect_success();

            let statistic = async |sum: &str| {
                fixture
                    .postgres
                    .number(&format!("SELECT {sum} FROM pg_stat_user_tables WHERE relname = 'outbox'"))
                    .await
            };
            wait_until("the statistics arrive", async || statistic("n_tup_del").await >= ROWS).await;
            // Each row is fetched once to read it. Some are also among the newest, and are searched.
            let fetched = statistic("seq_tup_read + idx_tup_fetch").await;
            assert!(fetched < 3 * ROWS, "{fetched} rows were fetched after {analysis}");
        }
    }

    #[tokio::test]
    async fn large_rows_are_read_in_parts_and_do_not_end_the_pass() {
        let fixture = Fixture::start().await;
        let backlog = "INSERT INTO outbox (event_id, stream, event_key, data)
            SELECT gen_random_uuid(), 'orders', key, rpad(number::text, size)
            FROM (VALUES ('a-refused', 30, 250000), ('b', 500, 200000)) AS keys (key, count, size),
                generate_series(1, count) AS number
            ORDER BY number";
        fixture.postgres.execute(backlog).await;

        // The refused rows fill a read by their bytes alone.
        let mut relay = Relay::start(&fixture.cli(), &["orders", "--max-message-size", "210kB"]).await;
        fixture.wait_for_rows(30).await;

        assert_eq!(fixture.message_count(), 500);
        let status = std::fs::read_to_string(format!("/proc/{}/status", relay.process().id())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        let peak_kilobytes: u64 = peak.trim().trim_end_matches(" kB").parse().unwrap();
        assert!(peak_kilobytes < 150_000, "{peak_kilobytes} kB");
    }
}
