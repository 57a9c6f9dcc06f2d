//! Middleware that runs before and after the request handlers.

pub(crate) mod access;
pub(crate) mod audit;
pub(crate) mod guard;
pub(crate) mod observe;
pub(crate) mod request_id;
pub(crate) mod scope;
pub(crate) mod security_headers;
