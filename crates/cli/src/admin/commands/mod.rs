//! Implementations of the admin commands.

pub(crate) mod change;
pub(crate) mod controls;
pub(crate) mod create;
pub(crate) mod dlq;
pub(crate) mod drains;
pub(crate) mod explain;
pub(crate) mod health;
mod held_keys;
pub(crate) mod history;
mod key_search;
pub(crate) mod lag;
pub(crate) mod login;
pub(crate) mod migrations;
mod mutation;
pub(crate) mod ordering;
pub(crate) mod pending;
mod problems;
pub(crate) mod scale;
mod selection;
pub(crate) mod skip;
pub(crate) mod status;
pub(crate) mod streams;
pub(crate) mod tail;
pub(crate) mod watch;
