//! Protocol clients that are independent of the client library.

pub(crate) mod consumer;
pub(crate) mod member;
pub(crate) mod member_state;
pub(crate) mod producer;
pub(crate) mod reader;
