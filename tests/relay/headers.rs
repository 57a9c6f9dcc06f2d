//! A row's headers become fields of its message.

use std::collections::BTreeMap;

use rsc_protocol::envelope;
use tokio_postgres::error::SqlState;

use crate::fixture::Fixture;

const REFUSED: [&str; 9] = [
    r#"["a"]"#,
    "null",
    r#"{"tenant": 7}"#,
    r#"{"tenant": ["a"]}"#,
    r#"{"data": "1"}"#,
    r#"{"event_id": "1"}"#,
    r#"{"rsc-key": "b"}"#,
    r#"{"rsc-future": "1"}"#,
    r#"{"rsc-only-group": ""}"#,
];

fn insert_with(key: &str, headers: &str) -> String {
    format!(
        "INSERT INTO outbox (event_id, stream, event_key, data, headers)
         VALUES (gen_random_uuid(), 'orders', '{key}', '1', '{headers}');"
    )
}

fn schedule_with(key: &str, headers: &str) -> String {
    format!(
        "INSERT INTO outbox_scheduled (event_id, stream, event_key, data, headers, due_at)
         VALUES (gen_random_uuid(), 'orders', '{key}', '1', '{headers}', current_timestamp);"
    )
}

#[tokio::test]
async fn headers_become_fields_and_the_envelope_also_when_scheduled_or_sent_again() {
    let fixture = Fixture::start().await;
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let headers = format!(
        r#"{{"tenant": "é", "traceparent": "{parent}", "tracestate": "a=1", "rsc-only-group": "audit"}}"#
    );
    fixture.postgres.execute(&(insert_with("a", &headers) + &schedule_with("a", &headers))).await;
    fixture.once().await.expect_success();
    let marker = fixture.redis.query::<Vec<String>>(&["KEYS", "orders:receipt:outbox:*"]).remove(0);
    fixture.redis.exec(&["DEL", &marker]);
    fixture.once().await.expect_success();

    let expected = [
        ("data", "1"),
        ("tenant", "é"),
        (envelope::KEY, "a"),
        (envelope::TRACEPARENT, parent),
        (envelope::TRACESTATE, "a=1"),
        (envelope::ONLY_GROUP, "audit"),
    ];
    let expected = BTreeMap::from(expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let mut messages = fixture.messages();
    for fields in &mut messages {
        fields.retain(|name, _| name != "event_id" && name != envelope::EPOCH);
    }
    assert_eq!(messages, vec![expected; 4]);
}

#[tokio::test]
async fn tables_and_relay_both_refuse_headers_that_cannot_be_published() {
    let fixture = Fixture::start().await;
    let database = fixture.postgres.connect().await;
    let too_large = format!(r#"{{"a": "{}"}}"#, "x".repeat(8 * 1024));
    for headers in REFUSED.into_iter().chain([too_large.as_str()]) {
        for statement in [insert_with("a", headers), schedule_with("a", headers)] {
            let error = database.batch_execute(&statement).await.unwrap_err();
            assert_eq!(error.code(), Some(&SqlState::CHECK_VIOLATION), "{statement}");
        }
    }

    fixture
        .postgres
        .execute("ALTER TABLE outbox DROP CONSTRAINT headers_are_text_without_reserved_names")
        .await;
    for (index, headers) in REFUSED.into_iter().enumerate() {
        let key = index.to_string();
        fixture.postgres.execute(&(insert_with(&key, headers) + &insert_with(&key, "{}"))).await;
    }
    fixture.postgres.execute(&insert_with("other", "{}")).await;
    let output = fixture.once().await;

    assert!(output.code == 1 && output.stderr.contains("not a JSON object of text values"), "{output:?}");
    assert_eq!((fixture.message_count(), fixture.published("other")), (1, vec![1]));
}
