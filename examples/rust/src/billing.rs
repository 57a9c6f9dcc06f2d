//! Keeps the customers' accounts up to date. Each event takes effect once.

use std::time::Duration;

use deadpool_postgres::Pool;
use rsc_client::StartError;
use rsc_client::consumer::{BoxError, Consumer, Message};
use tokio_postgres::types::Type;

use crate::events::{ORDER_EVENTS, OrderPlaced};
use crate::{database, outbox};

const GROUP: &str = "billing";

pub async fn start(pool: Pool) -> Result<Consumer, StartError> {
    Consumer::builder()
        .stream(ORDER_EVENTS)
        .group(GROUP)
        .handler_timeout(Duration::from_secs(15))
        .handoff_wait(Duration::from_secs(1))
        .start(move |message: Message| handle(pool.clone(), message))
        .await
}

async fn handle(pool: Pool, message: Message) -> Result<(), BoxError> {
    let order: OrderPlaced = message.parse()?;
    let mut connection = pool.get().await?;
    let db = database::begin(&mut connection).await?;
    if outbox::mark_handled(&db, ORDER_EVENTS, GROUP, &message).await? {
        let add = "
            INSERT INTO accounts (customer_id, owed_cents) VALUES ($1, $2)
            ON CONFLICT (customer_id) DO UPDATE SET owed_cents = accounts.owed_cents + $2";
        db.execute_typed(add, &[(&order.customer_id, Type::INT8), (&order.cents, Type::INT8)]).await?;
    }
    database::commit(db).await?;
    Ok(())
}
