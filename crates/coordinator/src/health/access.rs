//! Checks for missing Redis ACL permissions and other conditions that block writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rsc_actors::Registry;
use rsc_actors::storage::Storage;
use rsc_protocol::GroupKey;
use rsc_store::AccessCheck;
use tokio::sync::Mutex;

const CACHE_TTL: Duration = Duration::from_secs(1);
/// Short, because health requests wait for the check. The previous result is kept on timeout.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Successive checks rotate through the streams.
const MAX_STREAMS_PER_CHECK: usize = 64;
const MAX_GROUPS_PER_STREAM: usize = 4;

/// Runs access checks and caches the result.
pub(super) struct AccessChecker {
    storage: Arc<Storage>,
    registry: Arc<Registry>,
    last_check: Mutex<LastCheck>,
}

/// A missing Redis permission, or another reason why Redis rejects writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessProblem {
    /// A description of the problem and how to fix it.
    pub message: String,
    /// `false` if the latest check failed, so this result is from an earlier one and may be stale.
    pub is_current: bool,
    /// The only problem is that Redis has reached `maxmemory`. Existing groups still work.
    pub is_out_of_memory: bool,
}

#[derive(Debug, Default)]
struct LastCheck {
    at: Option<Instant>,
    problem: Option<AccessProblem>,
    /// Streams with missing permissions. Included in every check until they pass.
    denied_streams: BTreeSet<String>,
    /// The last stream of the previous batch.
    cursor: Option<String>,
}

impl AccessChecker {
    pub(super) fn new(storage: Arc<Storage>, registry: Arc<Registry>) -> Self {
        Self { storage, registry, last_check: Mutex::default() }
    }

    /// Returns the last known access problem, refreshing it if it is stale or `force_refresh` is
    /// set.
    pub(crate) async fn check(
        &self,
        groups: &BTreeSet<GroupKey>,
        force_refresh: bool,
    ) -> Option<AccessProblem> {
        let trackers = &self.storage.trackers;
        let mut last_check = self.last_check.lock().await;
        if !force_refresh
            && last_check
                .at
                .is_some_and(|at| at.elapsed() < CACHE_TTL && !trackers.provision_denials.has_any_since(at))
        {
            return last_check.problem.clone();
        }
        let started = Instant::now();
        // Set this first so that a cancelled check is rate-limited too.
        last_check.at = Some(started);
        if let Some(problem) = &mut last_check.problem {
            problem.is_current = false;
        }
        // Add locally known groups: the caller may have lacked permission to read the index.
        let provision_denials = trackers.provision_denials.recent();
        let groups: BTreeSet<GroupKey> = groups
            .iter()
            .cloned()
            .chain(self.registry.groups())
            .chain(provision_denials.iter().cloned())
            .collect();
        last_check
            .denied_streams
            .extend(provision_denials.iter().map(|group| group.stream_prefix().to_owned()));
        let streams = groups.iter().map(|group| group.stream_prefix().to_owned()).collect();
        let batch = last_check.next_batch(&streams);
        let sample: Vec<GroupKey> = batch
            .iter()
            .flat_map(|stream| {
                let of_stream = groups.iter().filter(move |group| group.stream_prefix() == stream);
                of_stream.take(MAX_GROUPS_PER_STREAM).cloned()
            })
            .collect();
        // A stream whose creation was denied has no metadata yet, and is ordered by default.
        let is_ordered = |group: &&GroupKey| {
            self.registry.stats(group).map_or(provision_denials.contains(group), |stats| stats.is_ordered)
        };
        let ordered = sample.iter().filter(is_ordered).map(GroupKey::stream_prefix).collect();
        let check =
            self.storage.store.check_access(&sample, &ordered, self.storage.settings.provisioning_enabled);
        match tokio::time::timeout(CHECK_TIMEOUT, check).await {
            Ok(Ok(AccessCheck {
                missing_permissions: missing,
                write_error,
                all_masters_affected,
                out_of_memory,
            })) => {
                let write_error = write_error.map(|error| error.to_string());
                let is_denied = |stream: &String| {
                    missing.iter().any(|missing| missing.stream_prefix.as_ref() == Some(stream))
                };
                trackers.provision_denials.clear(|group| {
                    let stream = group.stream_prefix().to_owned();
                    batch.contains(&stream) && !is_denied(&stream)
                });
                last_check.denied_streams = batch.into_iter().filter(is_denied).collect();
                // If only some masters reject writes, the affected groups report their own errors.
                trackers.write_errors.set_global(write_error.as_ref().filter(|_| all_masters_affected));
                if missing.is_empty() && write_error.is_none() {
                    trackers.write_errors.clear_before(started);
                }
                let others = match missing.len() {
                    0 | 1 => String::new(),
                    count => format!("; and {} more like this", count - 1),
                };
                let message = missing.first().map(|first| format!("{first}{others}")).or(write_error);
                let is_out_of_memory = message.is_none();
                let full = out_of_memory.map(|error| {
                    format!("redis is full and rejects new messages, groups and shards: {error}")
                });
                last_check.problem = message.or(full).map(|message| AccessProblem {
                    message,
                    is_current: true,
                    is_out_of_memory,
                });
            }
            Ok(Err(error)) => tracing::debug!(%error, "Redis access check failed"),
            Err(_) => tracing::debug!("Redis access check timed out"),
        }
        last_check.at = Some(Instant::now());
        last_check.problem.clone()
    }
}

impl LastCheck {
    /// Returns the next streams in the rotation, plus those that were denied before.
    fn next_batch(&mut self, streams: &BTreeSet<String>) -> BTreeSet<String> {
        let cursor = self.cursor.as_ref();
        let after = streams.iter().filter(|stream| cursor.is_none_or(|cursor| *stream > cursor));
        let before = streams.iter().filter(|stream| cursor.is_some_and(|cursor| *stream <= cursor));
        let next: Vec<String> = after.chain(before).take(MAX_STREAMS_PER_CHECK).cloned().collect();
        self.cursor = next.last().cloned();
        let mut batch: BTreeSet<String> = next.into_iter().collect();
        batch.extend(
            self.denied_streams
                .iter()
                .filter(|stream| streams.contains(*stream))
                .take(MAX_STREAMS_PER_CHECK)
                .cloned(),
        );
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotates_through_streams_and_rechecks_denied_ones() {
        let streams: BTreeSet<String> = (0..150).map(|number| format!("s{number:03}")).collect();
        let mut last_check = LastCheck {
            denied_streams: BTreeSet::from(["s001".to_owned(), "gone".to_owned()]),
            ..LastCheck::default()
        };
        let mut seen = BTreeSet::new();
        for _ in 0..3 {
            let batch = last_check.next_batch(&streams);
            assert!(batch.contains("s001") && !batch.contains("gone"), "{batch:?}");
            assert!(batch.len() <= 2 * MAX_STREAMS_PER_CHECK);
            seen.extend(batch);
        }
        assert_eq!(seen, streams);
        assert!(last_check.next_batch(&BTreeSet::new()).is_empty());
    }
}
