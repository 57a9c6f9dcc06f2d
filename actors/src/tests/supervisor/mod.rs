//! Starting, restarting and stopping actors.

mod actix_assumptions;
mod discovery;
mod panics;
mod shutdown;
