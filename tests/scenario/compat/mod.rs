//! Compatibility with existing clients and metadata.

mod foreign_metadata;
mod jvm_client;
mod legacy_clients;
mod legacy_clients_lost_writes;
