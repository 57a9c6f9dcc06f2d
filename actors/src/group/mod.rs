//! The group actor: one per consumer group, the only task in this process that updates it.

pub(crate) mod actor;
pub(crate) mod clock;
pub(crate) mod grace;
pub(crate) mod long_poll;
pub(crate) mod state;
pub(crate) mod txn;
