//! Commits the end of a member's process (protocol: "Last will").

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rsc_actors::error::{CoordinatorError, Result};
use rsc_actors::storage::retained;
use rsc_actors::{Actors, Request};
use rsc_group_core::Command;
use rsc_protocol::backoff::Backoff;
use rsc_protocol::will::WillRequest;
use rsc_protocol::{ErrorCode, GroupKey};
use tokio::time::{Instant, sleep};

use crate::stream::groups::load_group;
use crate::{Coordinator, metrics};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// An incarnation's will. Dropping it cancels it.
pub struct Will {
    actors: Actors,
    group: GroupKey,
    member_id: String,
    instance_id: String,
    ended: Arc<EndedProcesses>,
}

impl Coordinator {
    /// Accepts a will without calling Redis. One of an unknown member or incarnation has no effect.
    ///
    /// # Errors
    /// `FORBIDDEN` if the secret is not the incarnation's, or `COORDINATOR_TERMINATING`.
    pub fn accept_will(&self, group: GroupKey, member_id: String, request: WillRequest) -> Result<Will> {
        if !request.is_authentic() {
            let message = "the will's secret does not belong to its instanceId";
            return Err(CoordinatorError::new(ErrorCode::Forbidden, message));
        }
        if self.is_terminating() {
            return Err(CoordinatorError::terminating());
        }
        metrics::will_registered();
        Ok(Will {
            actors: self.actors.clone(),
            group,
            member_id,
            instance_id: request.instance_id,
            ended: Arc::clone(&self.ended_processes),
        })
    }
}

impl Will {
    /// Frees the incarnation's shards and retained keys. The caller must know that its process has ended.
    ///
    /// Retries for one lease, after which the member and its records expire anyway.
    pub async fn execute(self) {
        let deadline = Instant::now() + self.actors.catalog().storage.settings.lease();
        // Records and metadata can be on different servers, so neither step waits for the other.
        tokio::join!(self.end_membership(deadline), self.free_retained_keys(deadline));
    }

    async fn end_membership(&self, deadline: Instant) {
        let Will { actors, group, member_id, .. } = self;
        let instance_id = self.instance_id.clone();
        let command = Command::ProcessEnded { member_id: member_id.clone(), instance_id };
        let mut backoff = RETRY_BACKOFF;
        while let Err(error) = actors.submit(group, Request::Command(command.clone())).await {
            if error.code == ErrorCode::GroupNotFound {
                return;
            }
            if error.code == ErrorCode::CoordinatorTerminating || Instant::now() >= deadline {
                tracing::warn!(%group, member_id, %error, "failed to execute a will; the lease applies");
                return;
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Searches the group's shards for records, unless another will's search takes this one along.
    async fn free_retained_keys(&self, deadline: Instant) {
        let group = &self.group;
        if !self.ended.add(group, &self.instance_id, deadline) {
            return;
        }
        let mut backoff = RETRY_BACKOFF;
        while let Some(instance_ids) = self.ended.next_search(group) {
            match self.remove_records(&instance_ids).await {
                Ok(true) => self.ended.remove(group, &instance_ids),
                Err(error) if error.code == ErrorCode::GroupNotFound => {
                    self.ended.remove(group, &instance_ids)
                }
                Ok(false) | Err(_) => sleep(backoff.next_delay()).await,
            }
        }
    }

    async fn remove_records(&self, instance_ids: &BTreeSet<String>) -> Result<bool> {
        let catalog = self.actors.catalog();
        let group = load_group(catalog, &self.group).await?;
        let removal = retained::remove_left_by(&catalog.storage, &group, instance_ids).await;
        removal.map_err(|error| {
            CoordinatorError::store_logged(&error, "free retained keys", group.key.stream_prefix())
        })
    }
}

impl Drop for Will {
    fn drop(&mut self) {
        metrics::will_ended();
    }
}

/// The incarnations whose records have yet to be removed, each with the time at which that is given up.
///
/// A search reads every shard of a group. When many members end together, they therefore share one.
/// A group has an entry for as long as one of its wills is searching.
#[derive(Default)]
pub(crate) struct EndedProcesses(Mutex<HashMap<GroupKey, BTreeMap<String, Instant>>>);

impl EndedProcesses {
    /// Adds an incarnation, and returns whether the caller has to do the searching.
    fn add(&self, group: &GroupKey, instance_id: &str, deadline: Instant) -> bool {
        let mut groups = self.0.lock();
        let is_first = !groups.contains_key(group);
        groups.entry(group.clone()).or_default().insert(instance_id.to_owned(), deadline);
        is_first
    }

    /// Returns the incarnations to search for, or `None` if the caller's searching has ended.
    fn next_search(&self, group: &GroupKey) -> Option<BTreeSet<String>> {
        let mut groups = self.0.lock();
        let waiting = groups.get_mut(group)?;
        waiting.retain(|_, deadline| Instant::now() < *deadline);
        if waiting.is_empty() {
            groups.remove(group);
            return None;
        }
        Some(waiting.keys().cloned().collect())
    }

    fn remove(&self, group: &GroupKey, instance_ids: &BTreeSet<String>) {
        if let Some(waiting) = self.0.lock().get_mut(group) {
            waiting.retain(|instance_id, _| !instance_ids.contains(instance_id));
        }
    }
}
