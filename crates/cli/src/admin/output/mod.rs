//! Terminal output of the admin commands.

pub(crate) mod format;
pub(crate) mod progress;
pub(crate) mod screen;
pub(crate) mod table;
pub(crate) mod transitions;
