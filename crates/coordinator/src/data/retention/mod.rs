//! Trims the messages that no group needs any more (protocol: "Retention").

pub(crate) mod holders;
pub(super) mod idle_streams;
pub(crate) mod pressure;
mod pressure_plan;
mod pressure_watch;
mod settings;
mod sweep;
pub(crate) mod trim_pass;
mod trim_shard;
mod trim_stages;
