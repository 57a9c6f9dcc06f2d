//! Terminal output of the admin commands.

pub(crate) mod command;
pub(crate) mod names;
pub(crate) mod screen;
pub(crate) mod table;
