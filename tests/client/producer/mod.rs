//! Tests of the library producer.

mod redis_failures;
mod publishing;
mod topologies;
