//! Targets and timing of a chaos run.

use std::env;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Seeds the choice of faults. Process scheduling still varies between runs.
    pub(crate) seed: u64,
    /// The run continues until it reaches both `kills` and `failovers`.
    pub(crate) kills: usize,
    pub(crate) failovers: usize,
    pub(crate) time_limit: Duration,
    /// The `redis.wait-replicas` setting, if it is set. With 0, a failover can lose acknowledged writes.
    pub(crate) wait_replicas: Option<usize>,
}

pub(crate) const LEASE: Duration = Duration::from_millis(3_000);
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(500);
pub(crate) const MUTEX_TTL: Duration = Duration::from_millis(1_200);
/// Sentinel's `down-after-milliseconds`.
pub(crate) const DOWN_AFTER: Duration = Duration::from_millis(1_000);
pub(crate) const CLIENTS: usize = 10;
pub(crate) const SHARDS: u32 = 24;

impl Plan {
    /// A short run: half a minute.
    pub(crate) fn short(wait_replicas: Option<usize>) -> Self {
        let plan =
            Plan { seed: 0, kills: 4, failovers: 1, time_limit: Duration::from_secs(150), wait_replicas };
        Plan { seed: variable("CHAOS_SEED").unwrap_or_else(rand::random), ..plan }
    }

    /// The long run, configured by `CHAOS_SEED`, `CHAOS_KILLS`, `CHAOS_FAILOVERS`, `CHAOS_SECONDS`
    /// (the time limit) and `CHAOS_WAIT_REPLICAS`.
    pub(crate) fn long() -> Self {
        let plan = Plan::short(variable("CHAOS_WAIT_REPLICAS"));
        Plan {
            kills: variable("CHAOS_KILLS").unwrap_or(100),
            failovers: variable("CHAOS_FAILOVERS").unwrap_or(50),
            time_limit: Duration::from_secs(variable("CHAOS_SECONDS").unwrap_or(2_400)),
            ..plan
        }
    }

    /// Returns whether writes are acknowledged without a replica.
    pub(crate) fn allows_loss(&self) -> bool {
        self.wait_replicas == Some(0)
    }
}

fn variable<T: FromStr<Err: Display>>(name: &str) -> Option<T> {
    let text = env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|error| panic!("{name}={text}: {error}")))
}
