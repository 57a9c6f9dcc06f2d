//! Implementations of the admin commands.

pub(crate) mod change;
pub(crate) mod drains;
pub(crate) mod explain;
pub(crate) mod facts;
pub(crate) mod health;
pub(crate) mod login;
pub(crate) mod migrations;
pub(crate) mod plans;
pub(crate) mod reads;
pub(crate) mod scale;
pub(crate) mod trails;
pub(crate) mod transitions;
pub(crate) mod watch;
pub(crate) mod why;
