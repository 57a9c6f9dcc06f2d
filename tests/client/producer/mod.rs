//! Tests of the library producer.

mod fixture;
mod ordering;
mod publishing;
mod receipts;
mod redis_failures;
mod topologies;
