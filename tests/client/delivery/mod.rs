//! End-to-end delivery guarantees under load and failures.

pub(crate) mod coordinators_replaced;
pub(crate) mod crashes;
pub(crate) mod harness;
pub(crate) mod rolling_restart;
