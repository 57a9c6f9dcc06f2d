//! Compatibility with existing clients and metadata.

pub(crate) mod foreign_metadata;
pub(crate) mod legacy_clients;
pub(crate) mod legacy_clients_lost_writes;
