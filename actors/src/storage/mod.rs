//! Multi-step store operations shared by the actors and admin operations.

pub(crate) mod fences;
pub(crate) mod index;
pub(crate) mod manifest;
pub(crate) mod provision;
pub(crate) mod seek;
pub(crate) mod stream_lock;
pub(crate) mod unlock;
