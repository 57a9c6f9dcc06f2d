//! Stores requests for the owners of a group's shards (protocol: "Requests").

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use rsc_actors::error::{CoordinatorError, InDoubt, Result};
use rsc_group_core::Group;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::keys::shard_key;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::KeyView;
use tokio::time::Instant;

use super::DataOperations;
use super::skip::POLL_INTERVAL;
use super::stream::failed;
use crate::stream::groups::load_group;

/// Number of shards that are read or written concurrently.
const MAX_IN_FLIGHT: usize = 16;
/// How long a request waits for the first report of an owner that has just been granted a shard.
const FIRST_REPORT_WAIT: Duration = Duration::from_secs(3);

/// Runs `work` for several shards at a time, and returns the results in their order.
pub(super) async fn for_each_shard<T, Work: Future<Output = Result<T>>>(
    data: &DataOperations,
    shards: Vec<u32>,
    work: impl FnMut(u32) -> Work,
) -> Result<Vec<T>> {
    stream::iter(shards).map(work).buffered(data.storage.concurrency(MAX_IN_FLIGHT)).try_collect().await
}

impl DataOperations {
    /// Loads a group whose owners have all promised to follow requests.
    ///
    /// # Errors
    /// Same as [`load_group`], plus `SKIP_NOT_SUPPORTED`.
    pub(super) async fn load_group_for_requests(&self, key: &GroupKey) -> Result<Group> {
        let deadline = Instant::now() + FIRST_REPORT_WAIT;
        loop {
            let group = load_group(&self.catalog, key).await?;
            let Some(refusal) = self.find_unsupported_owner(&group).await? else { return Ok(group) };
            if Instant::now() >= deadline {
                return Err(refusal);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn find_unsupported_owner(&self, group: &Group) -> Result<Option<CoordinatorError>> {
        let owners = &group.owners();
        let check = |shard: u32| async move {
            let Some(&owner) = owners.get(&shard) else { return Ok(None) };
            // Only the report is needed, so any key will do.
            let report = self.read_key_view(&group.key, shard, b"").await?.report;
            let report = report.filter(|report| report.is_from(owner, group.instance_id_of(owner)));
            if report.is_some_and(|report| report.key_list.is_some()) {
                return Ok(None);
            }
            let message = format!("member {owner:?} has not promised to follow requests in shard {shard}");
            let hint =
                "if it has just started, try again; otherwise its client does not support this operation";
            Ok(Some(CoordinatorError::new(ErrorCode::SkipNotSupported, message).with_hint(hint)))
        };
        let refusals = for_each_shard(self, group.read_set().iter().collect(), check).await?;
        Ok(refusals.into_iter().flatten().next())
    }

    pub(super) async fn read_key_view(&self, group: &GroupKey, shard: u32, key: &[u8]) -> Result<KeyView> {
        let view = self.storage.messages()?.key_view(group, shard, key).await;
        view.map_err(failed("read blocked keys", &shard_key(group.stream_prefix(), shard)))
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
