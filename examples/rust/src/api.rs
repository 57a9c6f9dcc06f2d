//! Takes orders. Requests need only PostgreSQL, so they work while Redis is down.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use axum::{Json, Router};
use deadpool_postgres::Pool;
use rsc_client::consumer::{BoxError, Consumer};
use rsc_client::metrics::Exporter;
use serde::{Deserialize, Serialize};
use tokio_postgres::types::{ToSql, Type};

use crate::events::{ORDER_EVENTS, OrderPlaced};
use crate::{database, outbox};

const MAX_CENTS: i64 = 1_000_000_000;

#[derive(Clone)]
pub struct App {
    pub pool: Pool,
    pub consumer: Consumer,
    pub metrics: Exporter,
}

pub fn router(app: App) -> Router {
    Router::new()
        .route("/customers/{customer_id}/orders/{order_id}", put(put_order))
        .route("/customers/{customer_id}/account", get(get_account))
        .route("/ready", get(get_readiness))
        .route("/metrics", get(get_metrics))
        .with_state(app)
}

#[derive(Deserialize)]
struct Order {
    cents: i64,
}

/// Places an order. Repeating the request has no effect.
async fn put_order(
    State(app): State<App>,
    Path((customer_id, order_id)): Path<(i64, i64)>,
    Json(Order { cents }): Json<Order>,
) -> Result<Response, ServerError> {
    if !(1..=MAX_CENTS).contains(&cents) {
        return Ok((StatusCode::BAD_REQUEST, format!("cents must be from 1 to {MAX_CENTS}")).into_response());
    }
    let mut connection = app.pool.get().await?;
    let db = database::begin(&mut connection).await?;

    // The event's key is the customer, so this is the row to lock, and not the new order.
    let customer = [bigint(&customer_id)];
    db.execute_typed("INSERT INTO customers (id) VALUES ($1) ON CONFLICT DO NOTHING", &customer).await?;
    db.execute_typed("SELECT FROM customers WHERE id = $1 FOR UPDATE", &customer).await?;

    let select = "SELECT cents FROM orders WHERE customer_id = $1 AND id = $2";
    match db.query_typed_opt(select, &[bigint(&customer_id), bigint(&order_id)]).await? {
        None => {
            let insert = "INSERT INTO orders (customer_id, id, cents) VALUES ($1, $2, $3)";
            db.execute_typed(insert, &[bigint(&customer_id), bigint(&order_id), bigint(&cents)]).await?;
            let event = OrderPlaced { customer_id, order_id, cents };
            outbox::add(&db, ORDER_EVENTS, &customer_id.to_string(), &event).await?;
        }
        Some(existing) if existing.get::<_, i64>("cents") == cents => {}
        Some(_) => return Ok((StatusCode::CONFLICT, "the order exists with another amount").into_response()),
    }
    database::commit(db).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

#[derive(Serialize)]
struct Account {
    owed_cents: i64,
}

/// Returns what the handler has recorded so far.
async fn get_account(State(app): State<App>, Path(customer_id): Path<i64>) -> Result<Response, ServerError> {
    let select = "SELECT owed_cents FROM accounts WHERE customer_id = $1";
    let connection = app.pool.get().await?;
    Ok(match connection.query_typed_opt(select, &[bigint(&customer_id)]).await? {
        Some(row) => Json(Account { owed_cents: row.get("owed_cents") }).into_response(),
        None => (StatusCode::NOT_FOUND, "the customer has no account").into_response(),
    })
}

/// An outage of Redis does not affect this, because it would make all replicas unready at once.
async fn get_readiness(State(app): State<App>) -> Response {
    match app.consumer.member_health().not_ready_reason() {
        None => StatusCode::NO_CONTENT.into_response(),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason).into_response(),
    }
}

async fn get_metrics(State(app): State<App>) -> String {
    app.metrics.render()
}

fn bigint(value: &i64) -> (&(dyn ToSql + Sync), Type) {
    (value, Type::INT8)
}

/// A failure whose details go to the log, and not to the caller.
struct ServerError(BoxError);

impl<E: Into<BoxError>> From<E> for ServerError {
    fn from(error: E) -> Self {
        ServerError(error.into())
    }
}

impl IntoResponse for ServerError {
    fn into_response(self) -> Response {
        tracing::error!(error = &*self.0, "failed to answer a request");
        StatusCode::INTERNAL_SERVER_ERROR.into_response()
    }
}
