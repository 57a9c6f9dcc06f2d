//! Fixtures and assertions that only the scenarios use.

mod fleet;
mod group;
mod legacy_client;
mod step_faults;
mod stream_fixture;

pub(crate) use fleet::Fleet;
pub(crate) use group::{OWN_LEASE, assigned, create_with_own_lease, expect_recovery, wait_for_heartbeats};
pub(crate) use legacy_client::LegacyClient;
pub(crate) use step_faults::StepFaults;
pub(crate) use stream_fixture::StreamFixture;
