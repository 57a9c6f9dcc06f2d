//! Checks of the documentation, deployment files and release artifacts.

pub(crate) mod deploy;
pub(crate) mod docs;
pub(crate) mod kubernetes;
pub(crate) mod release;
