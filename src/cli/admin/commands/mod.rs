//! Implementations of the admin commands.

pub(crate) mod change;
pub(crate) mod controls;
pub(crate) mod drains;
pub(crate) mod dry_run;
pub(crate) mod explain;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod login;
pub(crate) mod migrations;
pub(crate) mod scale;
pub(crate) mod status;
pub(crate) mod watch;
