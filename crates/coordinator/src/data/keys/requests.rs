//! Stores requests for the owners of a group's shards (protocol: "Requests").

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::key_requests::{KeyRequest, MAX_REQUESTS_BYTES};
use rsc_protocol::keys::shard_key;
use rsc_protocol::pending::ShardReport;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::KeyView;
use tokio::time::Instant;

use crate::data::DataOperations;
use crate::data::stream::failed;
use crate::metrics;

/// Number of shards that are read or written concurrently.
const MAX_IN_FLIGHT: usize = 16;
/// How long a request waits for acknowledgements. An owner reads its requests once per second.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(4);
/// How long a request waits for an owner to make room in its list.
const MAX_STALL: Duration = Duration::from_secs(15);
/// How long a request about many messages may take.
pub(super) const MAX_DURATION: Duration = Duration::from_secs(45);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Leaves room for the last error in the 1,024 characters of `rsc-error`.
pub(super) const MAX_REQUESTER_CHARS: usize = 200;
/// The number of messages that one script checks or stores.
pub(super) const BATCH_SIZE: usize = 1_000;
/// Requests about single messages must leave room for one to skip a backlog.
pub(super) const MAX_LIST_BYTES: usize = MAX_REQUESTS_BYTES / 4 * 3;

/// The requests about single messages of one shard.
pub(super) struct ShardRequests {
    pub(super) shard: u32,
    /// False also while the owner drains the shard.
    pub(super) has_owner: bool,
    pub(super) requests: Vec<KeyRequest>,
    /// How many of the requests, from the first one on, have been stored.
    pub(super) stored: usize,
}

/// Returns whether `owner` has promised to follow requests in `report`, or can be expected to.
///
/// A new owner stores its first report only after `on_assigned`, which can take long. Until then it is
/// expected to, unless its heartbeats show a client without the protocol's extensions.
pub(super) fn follows_requests(group: &Group, owner: &str, report: Option<&ShardReport>) -> bool {
    match report.filter(|report| report.is_from(owner, group.instance_id_of(owner))) {
        Some(own_report) => own_report.key_list.is_some(),
        None => group.members.get(owner).is_some_and(|member| member.keeps_order),
    }
}

/// Returns the error for shards whose lists have taken no request.
pub(super) fn list_full(shards: &ShardSet) -> CoordinatorError {
    let message = format!("too many requests wait for an owner in {}", shards.describe());
    CoordinatorError::new(ErrorCode::SkipListFull, message)
        .with_hint("resume the shards, or start a consumer")
}

/// Runs `work` for several shards at a time, and returns the results in their order.
pub(super) async fn for_each_shard<T, Work: Future<Output = Result<T>>>(
    data: &DataOperations,
    shards: Vec<u32>,
    work: impl FnMut(u32) -> Work,
) -> Result<Vec<T>> {
    stream::iter(shards).map(work).buffered(data.storage.concurrency(MAX_IN_FLIGHT)).try_collect().await
}

impl DataOperations {
    /// Runs a skip or a retry in its own task, and counts it as `name` unless it is a dry run.
    pub(super) async fn run_request<T: Send + 'static>(
        &self,
        name: &'static str,
        dry_run: bool,
        operation: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let counted = async move {
            let result = operation.await;
            if !dry_run {
                metrics::admin_operation(name, &result);
            }
            result
        };
        self.tasks.run_detached((!dry_run).then_some(InDoubt::KeyRequest), counted).await
    }

    /// Checks that the owners of `shards` all follow requests.
    ///
    /// # Errors
    /// `SKIP_NOT_SUPPORTED` if one does not.
    pub(super) async fn check_owners(&self, group: &Group, shards: &ShardSet) -> Result<()> {
        let owners = &group.owners();
        let check = |shard: u32| async move {
            let Some(&owner) = owners.get(&shard) else { return Ok(()) };
            // Only the report is needed, so any key will do.
            let report = self.read_key_view(&group.key, shard, b"").await?.report;
            if follows_requests(group, owner, report.as_ref()) {
                return Ok(());
            }
            let message = format!("member {owner:?} has not promised to follow requests in shard {shard}");
            let hint = "its client can neither retry nor skip on request, so remove a message with XACK, \
                        which keeps no copy";
            Err(CoordinatorError::new(ErrorCode::SkipNotSupported, message).with_hint(hint))
        };
        for_each_shard(self, shards.iter().collect(), check).await.map(drop)
    }

    pub(super) async fn read_key_view(&self, group: &GroupKey, shard: u32, key: &[u8]) -> Result<KeyView> {
        let view = self.storage.messages()?.key_view(group, shard, key).await;
        view.map_err(failed("read blocked keys", &shard_key(group.stream_prefix(), shard)))
    }

    /// Fills the lists of all shards until every request is stored, or no owner makes room any more.
    ///
    /// A shard's list is short, so this works in rounds, and continues as the owners empty the lists.
    pub(super) async fn store_requests(
        &self,
        group: &GroupKey,
        shards: &mut [ShardRequests],
        deadline: Instant,
    ) -> Result<()> {
        let mut progress_at = Instant::now();
        loop {
            let batches: Vec<_> = shards.iter().map(|shard| self.store_next_batch(group, shard)).collect();
            let concurrency = self.storage.concurrency(MAX_IN_FLIGHT);
            let counts: Vec<usize> = stream::iter(batches).buffered(concurrency).try_collect().await?;
            let has_progress = counts.iter().any(|added| *added > 0);
            for (shard, added) in shards.iter_mut().zip(counts) {
                shard.stored += added;
            }
            if self.must_stop(deadline) {
                return Ok(());
            }
            if has_progress {
                progress_at = Instant::now();
                continue;
            }
            let awaits_room =
                shards.iter().any(|shard| shard.has_owner && shard.stored < shard.requests.len());
            if !awaits_room || progress_at.elapsed() >= MAX_STALL {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns how many of the batch the shard's list has taken.
    async fn store_next_batch(&self, group: &GroupKey, shard: &ShardRequests) -> Result<usize> {
        let Some(batch) = shard.requests[shard.stored..].chunks(BATCH_SIZE).next() else { return Ok(0) };
        self.add_requests(group, shard.shard, batch, MAX_LIST_BYTES).await
    }

    /// Returns whether a request has to answer with what it has done so far.
    pub(super) fn must_stop(&self, deadline: Instant) -> bool {
        Instant::now() >= deadline || self.runtime.shutdown.is_terminating()
    }

    /// Stores `requests` while the shard's list stays within `max_bytes`, and returns how many it has taken.
    pub(super) async fn add_requests(
        &self,
        group: &GroupKey,
        shard: u32,
        requests: &[KeyRequest],
        max_bytes: usize,
    ) -> Result<usize> {
        let added = self.storage.messages()?.add_requests(group, shard, requests, max_bytes).await;
        let added = added.map_err(failed("store a request", &shard_key(group.stream_prefix(), shard)));
        // Other shards may have their requests, whatever has become of this one.
        added.map_err(|error| error.with_in_doubt(InDoubt::KeyRequest))
    }
}
