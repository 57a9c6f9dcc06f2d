//! The stream world: resharding a stream with several groups under faults (protocol: "Resharding").
//!
//! The engine, the resharding planner, and the consumer and producer state machines are production
//! code. Redis (including the shard streams), the network and operators are modelled. The main
//! invariants are that no message is lost and that every migration finishes.

mod coordinator;
mod disrupt;
mod driver;
mod ledger;
mod losses;
mod operator;
pub mod plan;
mod producers;
mod readers;
pub mod report;
pub mod run;
mod server;
mod streams;
mod turns;
mod world;
