//! Creating, deleting and resharding.

mod create;
mod delete;
mod in_doubt;
mod interrupted;
mod resharding;
