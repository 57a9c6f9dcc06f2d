//! Drives the [`Scheduler`](super::Scheduler) through schedules in virtual time.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `workload` | The options and messages of a run |
//! | `world` | The clock, the receivers and the random faults. Start reading here |
//! | `tasks` | Stands in for Redis and the sessions, which the stream world of `rsc-simulation` runs |
//! | `handler` | Stands in for the application |
//! | `oracle` | Checks what the application sees, without looking into the scheduler |
//! | `measure` | Waiting times and shares of a run |
//! | `table` | The figures that the situations print and check |
//! | `random` | Tests with random schedules |
//! | `isolation` | Tests that healthy keys do not wait for other keys' trouble |
//! | `fairness` | Tests of shares and rates |
//! | `backlog` | Tests that no key of the backlog lane starves |
//! | `memory` | Tests that retries leave other keys their memory |
//! | `tenants` | Tests that one tenant's flood delays only that tenant |
//! | `slow_tenants` | Tests that one tenant's slow calls leave handlers for the others |
//! | `key_batches` | Tests that a batch per key has all of its key's waiting messages |
//! | `mutants` | Seeded mistakes, which those tests must catch |
//!
//! A failing schedule prints its seed. Set `TEST_SEED` to replay it.

mod backlog;
mod fairness;
mod handler;
mod isolation;
mod key_batches;
mod measure;
mod memory;
mod mutants;
mod oracle;
mod random;
mod slow_tenants;
mod table;
mod tasks;
mod tenants;
mod workload;
mod world;
