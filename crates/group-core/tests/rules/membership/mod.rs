//! How members enter and leave a group.

mod clock_reset;
mod eviction;
mod incarnations;
mod join_and_leave;
mod mixed_leases;
mod size_limits;
mod timers;
mod wills;
