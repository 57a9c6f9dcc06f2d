//! Tests of the library producer.

mod fixture;
mod lost_resize;
mod ordering;
mod outages;
mod publishing;
mod receipts;
mod redis_failures;
mod replicas;
mod topologies;
