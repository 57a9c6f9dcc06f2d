//! Background services: the audit log, the connection table and the event feed.

pub(crate) mod audit;
pub(crate) mod connections;
pub(crate) mod events;
