//! Tests of `rsc consume --forward`, and of the examples that use both sidecars.

mod examples;
mod forward;
