//! Encoding and decoding of group metadata.

mod compat;
mod fuzz;
mod history;
mod load;
mod partial_writes;
