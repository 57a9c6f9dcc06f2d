//! Creating, deleting and resizing.

mod create;
mod delete;
mod in_doubt;
mod interrupted;
mod plans;
mod resize;
