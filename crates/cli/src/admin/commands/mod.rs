//! Implementations of the admin commands.

pub(crate) mod audit;
pub(crate) mod change;
pub(crate) mod controls;
pub(crate) mod create;
pub(crate) mod describe;
pub(crate) mod dlq;
pub(crate) mod events;
pub(crate) mod groups;
pub(crate) mod health;
mod held_keys;
mod key_search;
pub(crate) mod lag;
pub(crate) mod login;
pub(crate) mod migrations;
mod mutation;
pub(crate) mod ordering;
mod outage;
pub(crate) mod pending;
pub(crate) mod problems;
mod resize_progress;
mod resize_wait;
pub(crate) mod retry;
pub(crate) mod scale;
mod selection;
pub(crate) mod skip;
pub(crate) mod streams;
pub(crate) mod tail;
