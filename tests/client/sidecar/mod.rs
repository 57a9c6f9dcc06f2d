//! Tests of `rsc sidecar`, and of the examples that use it.

mod examples;
mod forward;
mod publish;
mod status;
