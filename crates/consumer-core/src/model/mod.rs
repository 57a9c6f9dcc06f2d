//! The values that all other parts of the core use, and the rules that need only one of them.

pub(crate) mod entry;
pub(crate) mod ids;
pub(crate) mod lease;
pub(crate) mod retry;
pub(crate) mod settings;
pub(crate) mod stored_attempts;
pub(crate) mod watermarks;
