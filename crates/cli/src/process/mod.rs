//! Standard output, logs and signals for every command, including `rsc serve`.

pub mod escape;
pub mod log_writer;
pub mod logging;
pub mod open_files;
pub mod panic;
pub mod signals;
pub mod stdio;
pub mod time;
