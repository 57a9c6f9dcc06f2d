//! Tests of the library consumer.

mod lease;
mod lifecycle;
mod long_poll;
mod network;
mod outage;
mod races;
mod reading;
mod redis_failures;
mod regrant;
mod sigterm;
mod stop;
mod topologies;
