//! Background services: the audit log and the connection table.

pub(crate) mod audit;
pub(crate) mod connections;
