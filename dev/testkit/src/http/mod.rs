//! Clients of the coordinator's HTTP API.

pub(crate) mod api;
pub(crate) mod balancer;
pub(crate) mod raw;
pub(crate) mod stream;
pub(crate) mod web_server;
