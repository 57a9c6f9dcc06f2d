//! The inputs and outputs of the core.
//!
//! A driver passes in an [`event`] and gets back [actions](action). An action can carry a [`request`] to
//! Redis, which may end with an [`error`], or a [`notice`] for the log.

pub(crate) mod action;
pub(crate) mod error;
pub(crate) mod event;
pub(crate) mod notice;
pub(crate) mod request;
