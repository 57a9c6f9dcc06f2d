//! Background services: the audit log and the event feed.

pub(crate) mod audit;
pub(crate) mod events;
