//! Stores events for `rsc relay` to publish, and lets handlers recognize their repeats.

use rsc_client::consumer::{BoxError, Message};
use serde::Serialize;
use tokio_postgres::Transaction;
use tokio_postgres::types::Type;

/// Write or lock the key's own row first, so that its events stay in order.
pub async fn add(
    db: &Transaction<'_>,
    stream: &str,
    key: &str,
    event: &impl Serialize,
) -> Result<(), BoxError> {
    // An event that cannot be encoded fails this transaction, and never reaches the relay.
    let data = serde_json::to_string(event)?;
    let insert = "
        INSERT INTO outbox (event_id, stream, event_key, data)
        VALUES (gen_random_uuid(), $1, $2, $3)";
    db.execute_typed(insert, &[(&stream, Type::TEXT), (&key, Type::TEXT), (&data, Type::TEXT)]).await?;
    Ok(())
}

/// Returns false for a repeat. Call it in the transaction of the handler's work.
pub async fn mark_handled(
    db: &Transaction<'_>,
    stream: &str,
    group: &str,
    message: &Message,
) -> Result<bool, BoxError> {
    let insert = "
        INSERT INTO handled_events (stream, group_name, event_id) VALUES ($1, $2, $3::uuid)
        ON CONFLICT DO NOTHING";
    let id = message.text("event_id")?;
    let inserted =
        db.execute_typed(insert, &[(&stream, Type::TEXT), (&group, Type::TEXT), (&id, Type::TEXT)]).await?;
    Ok(inserted == 1)
}
