//! Drives the production [`Buffer`](super::Buffer) and `Turns` through schedules in virtual time.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `workload` | The options and messages of a run |
//! | `world` | The clock, the ready queue and the random faults. Start reading here |
//! | `shard` | Stands in for a session, its reader, its fetcher and Redis |
//! | `handler` | Stands in for the application and for `runtime::attempt` |
//! | `oracle` | Checks what the application sees, without looking into a buffer |
//! | `audit` | Recounts a buffer's counters and lists |
//! | `random` | Tests with random schedules |
//! | `fairness` | Tests of waiting times and rates |
//! | `mutants` | Seeded mistakes, which those tests must catch |
//!
//! A failing schedule prints its seed. Set `TEST_SEED` to replay it.

mod audit;
mod fairness;
mod handler;
pub(crate) mod mutants;
mod oracle;
mod random;
mod shard;
mod workload;
mod world;
