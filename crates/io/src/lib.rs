//! Reads text and looks up host names, in the same way for the clients, the commands and the coordinator.

pub mod dns;
pub mod text_input;
