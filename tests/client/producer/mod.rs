//! Tests of the library producer.

mod ordering;
mod publishing;
mod redis_failures;
mod topologies;
