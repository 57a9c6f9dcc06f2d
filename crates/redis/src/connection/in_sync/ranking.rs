//! Predicts which replica a sentinel would promote, by its [rules for the selection].
//!
//! [rules for the selection]: https://redis.io/docs/latest/operate/oss_and_stack/management/sentinel/#replica-selection-and-priority

use std::collections::{BTreeMap, HashMap};

/// A sentinel passes over a replica that has not answered its `PING` for this long.
const MAX_SILENCE_MS: i64 = 5_000;

/// It also passes over one that has been without its master for this many times `down-after-milliseconds`.
const MAX_LINK_DOWN_FACTOR: i64 = 10;

/// The priority of a replica whose own is unknown.
const DEFAULT_PRIORITY: i64 = 100;

/// One sentinel's reply to `SENTINEL REPLICAS`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranking(BTreeMap<String, Candidate>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Candidate {
    /// The lowest is promoted, except that 0 never is.
    priority: i64,
    is_down: bool,
    is_eligible: bool,
}

impl Ranking {
    pub(crate) fn from_rows(rows: &[HashMap<String, String>]) -> Self {
        let candidate = |row: &HashMap<String, String>| {
            let number = |name: &str| row.get(name).and_then(|value| value.parse::<i64>().ok());
            let flags = row.get("flags")?;
            let has_flag = |name: &str| flags.split(',').any(|flag| flag == name);
            let priority = number("slave-priority").unwrap_or(DEFAULT_PRIORITY);
            let is_down = has_flag("s_down");
            let is_silent = number("last-ok-ping-reply").is_some_and(|silence| silence > MAX_SILENCE_MS);
            let is_outdated = number("master-link-down-time")
                .zip(number("down-after-milliseconds"))
                .is_some_and(|(down, limit)| down > limit.saturating_mul(MAX_LINK_DOWN_FACTOR));
            let is_eligible =
                priority != 0 && !is_down && !has_flag("disconnected") && !is_silent && !is_outdated;
            let address = format!("{}:{}", row.get("ip")?, row.get("port")?);
            Some((address, Candidate { priority, is_down, is_eligible }))
        };
        Ranking(rows.iter().filter_map(candidate).collect())
    }

    /// Counts the replicas that the sentinel lists, including those that are down.
    pub(crate) fn listed_replicas(&self) -> usize {
        self.0.len()
    }

    /// Counts the replicas that are running and may ever be promoted.
    pub(super) fn running_replicas(&self) -> usize {
        self.0.values().filter(|candidate| !candidate.is_down && candidate.priority != 0).count()
    }

    /// Returns the priority of the replica at `address`, unless the sentinel would pass over it now.
    pub(super) fn eligible_priority(&self, address: &str) -> Option<i64> {
        self.0.get(address).filter(|candidate| candidate.is_eligible).map(|candidate| candidate.priority)
    }

    /// Returns whether all sentinels say that the replica at `address` has the priority 0.
    pub(super) fn never_promote(rankings: &[Ranking], address: &str) -> bool {
        let says_so =
            |ranking: &Ranking| ranking.0.get(address).is_some_and(|candidate| candidate.priority == 0);
        !rankings.is_empty() && rankings.iter().all(says_so)
    }
}
