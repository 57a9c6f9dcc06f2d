//! Checks for missing Redis ACL permissions and other conditions that block writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rsc_actors::Registry;
use rsc_actors::storage::Storage;
use rsc_protocol::GroupKey;
use rsc_store::AccessCheck;
use tokio::sync::Mutex;
use tokio::time::Instant;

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
        let denials = &self.storage.trackers.provision_denials;
        let mut last_check = self.last_check.lock().await;
        let is_fresh = last_check.at.is_some_and(|at| at.elapsed() < CACHE_TTL && !denials.has_any_since(at));
        if is_fresh && !force_refresh {
            return last_check.problem.clone();
        }
        let started = Instant::now();
        // Set this first so that a cancelled check is rate-limited too.
        last_check.at = Some(started);
        if let Some(problem) = &mut last_check.problem {
            problem.is_current = false;
        }
        let denied_groups = denials.recent();
        last_check.denied_streams.extend(denied_groups.iter().map(|group| group.stream_prefix().to_owned()));
        // Add locally known groups: the caller may have lacked permission to read the index.
        let mut groups = groups.clone();
        groups.extend(self.registry.groups());
        groups.extend(denied_groups.iter().cloned());
        let streams = groups.iter().map(|group| group.stream_prefix().to_owned()).collect();
        let batch = last_check.next_batch(&streams);

        if let Some(result) = self.probe(&batch, &groups).await {
            let is_denied = |stream: &str| {
                result
                    .missing_permissions
                    .iter()
                    .any(|missing| missing.stream_prefix.as_deref() == Some(stream))
            };
            denials.clear(|group| batch.contains(group.stream_prefix()) && !is_denied(group.stream_prefix()));
            last_check.denied_streams = batch.into_iter().filter(|stream| is_denied(stream)).collect();
            self.update_write_errors(&result, started);
            last_check.problem = AccessProblem::of(&result);
        }
        last_check.at = Some(Instant::now());
        last_check.problem.clone()
    }

    /// Checks a few of the `groups` of each stream in `batch`. Returns `None` if Redis gives no result.
    async fn probe(&self, batch: &BTreeSet<String>, groups: &BTreeSet<GroupKey>) -> Option<AccessCheck> {
        let mut sample = Vec::new();
        for stream in batch {
            let of_stream = groups.iter().filter(|group| group.stream_prefix() == stream);
            sample.extend(of_stream.take(MAX_GROUPS_PER_STREAM).cloned());
        }
        let check = self.storage.store.check_access(&sample);
        match tokio::time::timeout(CHECK_TIMEOUT, check).await {
            Ok(Ok(result)) => return Some(result),
            Ok(Err(error)) => tracing::debug!(%error, "Redis access check failed"),
            Err(_) => tracing::debug!("Redis access check timed out"),
        }
        None
    }

    /// Confirms or clears the tracked write errors with the `result` of a check from `started`.
    fn update_write_errors(&self, result: &AccessCheck, started: Instant) {
        let write_errors = &self.storage.trackers.write_errors;
        let write_error = result.write_error.as_ref();
        // If only some masters reject writes, the affected groups report their own errors.
        write_errors.set_global(if result.all_masters_affected { write_error } else { None });
        if result.missing_permissions.is_empty() && write_error.is_none() {
            write_errors.clear_before(started);
        }
    }
}

impl AccessProblem {
    /// Returns the most serious problem that a check has found.
    fn of(result: &AccessCheck) -> Option<Self> {
        let blocker = match result.missing_permissions.as_slice() {
            [] => result.write_error.as_ref().map(ToString::to_string),
            [only] => Some(only.to_string()),
            [first, others @ ..] => Some(format!("{first}; and {} more like this", others.len())),
        };
        if let Some(message) = blocker {
            return Some(AccessProblem { message, is_current: true, is_out_of_memory: false });
        }
        let error = result.out_of_memory.as_ref()?;
        let message = format!("redis is full and rejects new messages, groups and shards: {error}");
        Some(AccessProblem { message, is_current: true, is_out_of_memory: true })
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
