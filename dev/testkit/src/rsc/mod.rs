//! Runs the `rsc` binary.

pub(crate) mod cli;
pub(crate) mod command;
pub(crate) mod daemon;
pub(crate) mod tool;
