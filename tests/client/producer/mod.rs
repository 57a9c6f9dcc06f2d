//! Tests of the library producer.

mod publishing;
mod redis_failures;
mod topologies;
