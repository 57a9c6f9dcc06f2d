//! Remembers the groups whose shards the Redis user was not allowed to create.
//!
//! These groups may not exist, so the access check would not find them otherwise.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_protocol::GroupKey;
use tokio::time::Instant;

/// How long a denied provisioning attempt is reported. Shorter than the `for` duration of the
/// `RscDegraded` alert, so that one mistyped stream name does not fire it.
const PROVISION_DENIAL_TTL: Duration = Duration::from_secs(90);
const MAX_PROVISION_DENIALS: usize = 64;

/// When provisioning was last denied, by group.
#[derive(Debug, Default)]
pub struct ProvisionDenials(Mutex<BTreeMap<GroupKey, Instant>>);

impl ProvisionDenials {
    pub(crate) fn record(&self, group: &GroupKey) {
        let mut denials = self.0.lock();
        if denials.len() < MAX_PROVISION_DENIALS {
            denials.insert(group.clone(), Instant::now());
        }
    }

    /// Returns whether provisioning was denied at or after `at`.
    pub fn has_any_since(&self, at: Instant) -> bool {
        self.0.lock().values().any(|denied_at| *denied_at >= at)
    }

    /// Returns the groups that were denied within the last 90 seconds.
    pub fn recent(&self) -> Vec<GroupKey> {
        let mut denials = self.0.lock();
        denials.retain(|_, denied_at| denied_at.elapsed() < PROVISION_DENIAL_TTL);
        denials.keys().cloned().collect()
    }

    /// Forgets the groups for which `is_resolved` returns `true`.
    pub fn clear(&self, is_resolved: impl Fn(&GroupKey) -> bool) {
        self.0.lock().retain(|group, _| !is_resolved(group));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_provision_denial_does_not_fire_alert() {
        let rules = include_str!("../../../../deploy/prometheus/rules.yml");
        let rule = rules.split("- alert: ").find(|rule| rule.starts_with("RscDegraded\n")).unwrap();
        let minutes =
            rule.lines().find_map(|line| line.trim().strip_prefix("for: ")?.strip_suffix('m')).unwrap();
        assert!(
            PROVISION_DENIAL_TTL < Duration::from_secs(60 * minutes.parse::<u64>().unwrap()),
            "{minutes} min"
        );
    }
}
