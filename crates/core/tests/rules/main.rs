//! The rules of protocol 2 to 8, one file each, on the pure state machine.
//!
//! One binary for all of them: what they share is compiled and linked once.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "the helpers of a test fail like the test"
)]

mod answers;
mod counterexamples;
mod counterexamples_5;
mod found_by_simulation;
mod fuzz_records;
mod history;
mod invariants;
mod lifecycle;
mod partial_writes;
mod properties;
mod record;
mod record_foreign;
mod rule_4_1_11_batches;
mod rule_4_1_6_joins;
mod rule_4_1_8_epochs;
mod rule_4_1_maintenance;
mod rule_4_1_membership;
mod rule_4_1_messages;
mod rule_4_1_ownership;
mod rule_4_2_handover;
mod rule_4_3_holds;
mod rule_4_4_assignment;
mod rule_5_answers;
mod rule_5_evidence;
mod rule_5_holds;
mod rule_5_recovery;
mod rule_5_restored;
mod rule_5_round;
mod rule_6_drain;
mod rule_6_foreign;
mod rule_6_losses;
mod rule_6_members;
mod rule_6_order;
mod rule_6_plan;
mod rule_6_properties;
mod rule_6_record;
mod rule_6_rollback;
mod rule_8_eviction;
#[path = "../support/mod.rs"]
mod support;
mod warnings;
