//! The stream world: resizing a stream with several groups under faults (protocol: "Resizing").
//!
//! The engine, the group transactions, the resize planner, the consumer's core and the clients' state
//! machines are production code. Redis (including the shard streams), the resize driver, the network,
//! applications and operators are modelled. The main invariants are that no message is lost, that every
//! migration finishes, and that each key keeps its order and has one handler at a time.

#[cfg(test)]
mod conformance;
mod consumer;
mod coordinators;
mod driver;
mod faults;
mod fences;
mod handling;
mod key_requests;
mod key_status;
mod ledger;
mod losses;
mod network;
mod operator;
mod order;
pub mod plan;
mod producers;
mod publishing;
mod redis_ops;
pub mod report;
mod requests;
pub mod run;
mod shard_failover;
mod skips;
mod streams;
mod tasks;
mod world;
