//! Runs the simulation on fixed seeds, and the model checker.

mod exhaustive;
mod group;
mod long;
mod stream;

fn replay_hint(plan: impl std::fmt::Debug) -> String {
    format!("{plan:?}; see docs/internals/simulation.md to replay it")
}
