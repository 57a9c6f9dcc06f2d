//! The stream and its event.

use serde::{Deserialize, Serialize};

pub const ORDER_EVENTS: &str = "order-events";

/// The key of this event is its customer's ID.
#[derive(Deserialize, Serialize)]
pub struct OrderPlaced {
    pub customer_id: i64,
    pub order_id: i64,
    pub cents: i64,
}
