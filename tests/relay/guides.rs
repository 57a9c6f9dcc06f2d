//! Runs the SQL of the guides: a trigger, a backfill, and scheduling.

use std::collections::BTreeMap;

use rsc_protocol::envelope;
use rsc_testkit::wait_until;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::fixture::Fixture;

const DATABASE: &str = include_str!("../../docs/guides/database.md");
const TIMERS: &str = include_str!("../../docs/guides/timers.md");
const PRODUCTS: &str = "CREATE TABLE products (id bigint PRIMARY KEY, cents integer)";

/// Returns the guide's block of SQL that starts with `start`, changed to use the fixture's stream.
fn sql(guide: &str, start: &str) -> String {
    let (_, rest) = guide.split_once(&format!("```sql\n{start}")).unwrap();
    let (rest, _) = rest.split_once("```").unwrap();
    format!("{start}{rest}").replace("product-events", "orders").replace("reminder-events", "orders")
}

/// Publishes the outbox, and returns the data of each key's events.
async fn relay_events(fixture: &Fixture) -> BTreeMap<String, Vec<Value>> {
    fixture.once().await.expect_success();
    let mut events = BTreeMap::<String, Vec<Value>>::new();
    for fields in fixture.messages() {
        let data = serde_json::from_str(&fields["data"]).unwrap();
        events.entry(fields[envelope::KEY].clone()).or_default().push(data);
    }
    events
}

#[tokio::test]
async fn trigger_publishes_every_change_of_a_row() {
    let fixture = Fixture::start().await;
    fixture.postgres.execute(PRODUCTS).await;
    fixture.postgres.execute(&sql(DATABASE, "CREATE FUNCTION publish_product")).await;

    let changes = "INSERT INTO products VALUES (1, 10); UPDATE products SET cents = 20;
                   UPDATE products SET id = 2; DELETE FROM products";
    fixture.postgres.execute(changes).await;

    let events = relay_events(&fixture).await;
    let state = |id: u32, cents: u32| json!({ "id": id, "cents": cents });
    let deleted = |id: u32| json!({ "id": id, "deleted": true });
    assert_eq!(events["1"], [state(1, 10), state(1, 20), deleted(1)]);
    assert_eq!(events["2"], [state(2, 20), deleted(2)]);
}

#[tokio::test]
async fn backfill_has_every_row_once_and_never_an_old_state_after_a_change() {
    let fixture = Fixture::start().await;
    let postgres = &fixture.postgres;
    postgres.execute(&format!("{PRODUCTS}; INSERT INTO products SELECT generate_series(1, 1100), 10")).await;
    postgres.execute(&sql(DATABASE, "CREATE FUNCTION publish_product")).await;
    let writer = postgres.connect().await;
    writer.batch_execute("BEGIN; UPDATE products SET cents = 20 WHERE id = 7").await.unwrap();

    let backfill = sql(DATABASE, "DO $$\nDECLARE\n    done");
    let commit_once_the_backfill_has_given_way = async {
        let has_given_way = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        wait_until("the backfill pauses", async || postgres.number(has_given_way).await == 1).await;
        writer.batch_execute("COMMIT").await.unwrap();
    };
    tokio::join!(postgres.execute(&backfill), commit_once_the_backfill_has_given_way);

    let events = relay_events(&fixture).await;
    assert_eq!(events["7"], [json!({ "id": 7, "cents": 20 }), json!({ "id": 7, "cents": 20 })]);
    assert_eq!(events.len(), 1_100);
    let messages = fixture.messages();
    let groups = messages.iter().filter_map(|fields| fields.get(envelope::ONLY_GROUP));
    assert_eq!(Vec::from_iter(groups), ["search"; 1_100]);
}

#[tokio::test]
async fn reminder_can_be_moved_or_cancelled_until_it_is_due() {
    let fixture = Fixture::start().await;
    let database = fixture.postgres.connect().await;
    let schedule = sql(TIMERS, "INSERT");
    let cancel = sql(TIMERS, "DELETE");
    let cancelled: Uuid = database.query_one(&schedule, &[]).await.unwrap().get(0);
    let moved: Uuid = database.query_one(&schedule, &[]).await.unwrap().get(0);
    let kept: Uuid = database.query_one(&schedule, &[]).await.unwrap().get(0);

    assert_eq!(database.execute(&cancel, &[&cancelled]).await.unwrap(), 1);
    assert_eq!(database.execute(&sql(TIMERS, "UPDATE"), &[&moved]).await.unwrap(), 1);
    fixture.postgres.execute("UPDATE outbox_scheduled SET due_at = due_at - interval '1 hour'").await;
    let _relay = fixture.relay().await;
    wait_until("a reminder is published", async || fixture.message_count() > 0).await;

    let published = fixture.messages().into_iter().map(|fields| fields["event_id"].clone());
    assert_eq!(Vec::from_iter(published), [kept.to_string()]);
    assert_eq!(database.execute(&cancel, &[&kept]).await.unwrap(), 0);
}
