//! Checkers for the protocol's safety properties.

pub(crate) mod journal;
pub(crate) mod ledger;
pub(crate) mod observer;
pub(crate) mod replay;
