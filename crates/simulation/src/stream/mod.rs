//! The stream world: resizing a stream with several groups under faults (protocol: "Resizing").
//!
//! The engine, the group transactions, the resize planner, and the consumer and producer state
//! machines are production code. Redis (including the shard streams), the resize driver, the
//! network and operators are modelled. The main invariants are that no message is lost, that
//! every migration finishes, and that each key keeps its order.

#[cfg(test)]
mod conformance;
mod consumers;
mod coordinators;
mod driver;
mod faults;
mod fences;
mod ledger;
mod losses;
mod operator;
mod order;
pub mod plan;
mod producers;
mod publishing;
mod records;
mod redis_ops;
pub mod report;
mod retained;
pub mod run;
mod streams;
mod tasks;
mod world;
