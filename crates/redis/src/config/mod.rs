//! Settings, addresses and TLS configuration.

pub(crate) mod address;
mod ca_file;
mod client_certificate;
pub(crate) mod login;
pub(crate) mod settings;
pub(crate) mod tls;
pub(crate) mod url;
