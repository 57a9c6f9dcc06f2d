//! Shows that the simulation detects the absence of each safety rule.
#![allow(clippy::print_stderr, reason = "tests print the seeds that they had to search for")]

mod group_mutants;
mod stream_mutants;
