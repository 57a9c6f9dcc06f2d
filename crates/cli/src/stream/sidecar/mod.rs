//! The HTTP side of `rsc produce` and `rsc consume`, for applications in any language.
//!
//! `docs/reference/sidecar.openapi.json` describes the requests and responses.

mod budget;
mod counter;
pub(crate) mod forward;
pub(crate) mod listen;
mod messages;
pub(crate) mod secret;
mod socket;
pub(crate) mod status;
mod trace_context;
