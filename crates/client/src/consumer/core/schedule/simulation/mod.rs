//! Drives the [`Scheduler`](super::Scheduler) through schedules in virtual time.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `workload` | The options and messages of a run |
//! | `world` | The clock, the receivers and the random faults. Start reading here |
//! | `tasks` | Stands in for Redis, and for the I/O of a shard's reader, fetcher and ack task |
//! | `handler` | Stands in for the application and for `runtime::attempt` |
//! | `oracle` | Checks what the application sees, without looking into the scheduler |
//! | `measure` | Waiting times and shares of a run |
//! | `random` | Tests with random schedules |
//! | `isolation` | Tests that healthy keys do not wait for other keys' trouble |
//! | `fairness` | Tests of shares and rates |
//! | `mutants` | Seeded mistakes, which those tests must catch |
//!
//! A failing schedule prints its seed. Set `TEST_SEED` to replay it.

mod fairness;
mod handler;
mod isolation;
mod measure;
pub(crate) mod mutants;
mod oracle;
mod random;
mod tasks;
pub(super) mod workload;
mod world;
