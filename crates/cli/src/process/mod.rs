//! Standard output, logs, signals and listeners for every command, including `rsc serve`.

pub mod escape;
pub mod listener;
pub mod log_writer;
pub mod logging;
pub mod open_files;
pub mod panic;
pub mod signals;
pub mod stdio;
pub mod time;
