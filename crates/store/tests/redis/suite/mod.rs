//! Contract tests that every store implementation must pass.

pub(crate) mod basics;
pub(crate) mod commit;
pub(crate) mod drain;
pub(crate) mod lifecycle;
pub(crate) mod mutex;
pub(crate) mod reads;
