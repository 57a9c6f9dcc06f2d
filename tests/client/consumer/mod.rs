//! Tests of the library consumer.

mod redis_failures;
mod network;
mod lifecycle;
mod races;
mod lease;
mod long_poll;
mod reading;
mod regrant;
mod stop;
mod topologies;
