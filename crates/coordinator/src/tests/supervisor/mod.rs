//! Starting, restarting and stopping actors.

mod discovery;
mod panics;
mod shutdown;
