//! Coordinator and Redis failures.

mod clients;
mod clocks;
mod cluster;
mod crashes;
mod lost_mutex;
mod many_coordinators;
mod redis_outages;
mod rolling_update;
mod sentinel;
mod stalls;
mod two_coordinators;
mod wait_replicas;
