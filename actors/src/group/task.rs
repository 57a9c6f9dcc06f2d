//! Slow work on a group's shards, which the actor runs beside its transactions.
//!
//! The metadata says which task the group needs, so any instance can resume it after a crash, and
//! several instances may run it at once. A task works on the shards and then submits a command that
//! records the result. It repeats until the metadata calls for another task or for none, at which
//! point the actor cancels it. A task must therefore be idempotent and safe to cancel anywhere.

use std::time::Duration;

use rsc_group_core::{Command, Group, ShardSet};
use rsc_protocol::GroupKey;
use rsc_protocol::backoff::Backoff;
use rsc_protocol::controls::Seek;
use rsc_protocol::ordering::ShardLayout;
use rsc_store::confirmed;
use tokio::sync::Mutex;

use crate::handle::message::Request;
use crate::handle::registry::GroupHandle;
use crate::storage::provision::provision;
use crate::storage::watermark::{Measured, Measurement};
use crate::storage::{Storage, seek};

const RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_PROVISIONING_DELAY: Duration = Duration::from_secs(30);

/// A task and its inputs. The actor restarts a task whose inputs have changed.
#[derive(Clone, PartialEq)]
pub(super) enum Task {
    /// Completes an interrupted creation.
    Provision { shards: ShardSet, layout: ShardLayout },
    /// Runs the next phase of a seek.
    Seek(Seek),
    /// Raises the watermark as the group finishes older layouts, and holds the keys that have not.
    MeasureWatermark(Measured),
}

/// The result of one attempt at a task.
enum Attempt {
    /// The work is done, and this command records that.
    Done(Command),
    /// The attempt has waited for the group's members, and they have not finished yet.
    StillWaiting,
    /// The attempt failed and has reported why.
    Failed,
}

impl Task {
    /// Returns the task that `group` needs, if any. It never needs two at once.
    pub(super) fn needed_by(group: &Group) -> Option<Self> {
        if group.provisioning_pending {
            return Some(Self::Provision {
                shards: group.read_set().to_set(),
                layout: group.ordering.layout,
            });
        }
        // The end of a seek invalidates every earlier measurement, so the watermark waits for it.
        if group.controls.seek.is_some() {
            return group.ready_seek().cloned().map(Self::Seek);
        }
        let ordering = &group.ordering;
        if !ordering.needs_measuring() || group.metadata_correction.is_some() {
            return None;
        }
        Some(Self::MeasureWatermark(Measured {
            ordering: ordering.clone(),
            read_set: group.read_set().to_set(),
            has_members: group.live_members().next().is_some(),
        }))
    }

    /// Returns whether the task measures a wait for a resize.
    pub(super) fn measures_wait(&self) -> bool {
        matches!(self, Self::MeasureWatermark(measured) if measured.ordering.is_waiting())
    }

    /// Repeats the task until it is cancelled, or until it waits for a group without members.
    pub(super) async fn run(
        &self,
        storage: &Storage,
        group: &GroupKey,
        handle: &GroupHandle,
        measurement: &Mutex<Measurement>,
    ) {
        let mut backoff = match self {
            Self::Provision { .. } => {
                Backoff::new(storage.settings.tick_interval * 2, MAX_PROVISIONING_DELAY)
            }
            Self::Seek(_) | Self::MeasureWatermark(_) => Backoff::new(RETRY_DELAY, RETRY_DELAY),
        };
        loop {
            match confirmed(self.attempt(storage, group, handle, measurement)).await {
                // A successful commit changes the metadata, which cancels this task. Whatever else
                // happens to the command, the task tries again.
                Attempt::Done(command) => {
                    if let Ok(reply) = handle.inbox.push(Request::Command(command)) {
                        let _ = reply.await;
                    }
                }
                Attempt::StillWaiting if handle.status.stats().has_members => continue,
                // No member can make progress. The group's next transaction starts the task again.
                Attempt::StillWaiting => return,
                Attempt::Failed => {}
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn attempt(
        &self,
        storage: &Storage,
        group: &GroupKey,
        handle: &GroupHandle,
        measurement: &Mutex<Measurement>,
    ) -> Attempt {
        match self {
            Self::Provision { shards, layout } => {
                tracing::info!(%group, shards = shards.len(), "resuming the creation of the group's streams");
                match provision(storage, group, shards, Some(*layout)).await {
                    Ok(()) => Attempt::Done(Command::Provisioned),
                    Err(error) => {
                        handle.status.stats().error = Some(error);
                        Attempt::Failed
                    }
                }
            }
            Self::Seek(ready) => {
                match seek::advance(storage, group, ready.clone()).await {
                    Ok(Some(change)) => return Attempt::Done(Command::Control(Box::new(change))),
                    Ok(None) => {}
                    Err(error) => tracing::warn!(%group, %error, "failed to move cursors; retrying"),
                }
                // A peer may have advanced the seek. The tick reloads the metadata.
                handle.inbox.request_tick();
                Attempt::Failed
            }
            Self::MeasureWatermark(measured) => {
                match measurement.lock().await.await_progress(storage, group, measured).await {
                    Ok(Some(raise)) => Attempt::Done(Command::RaiseWatermark(Box::new(raise))),
                    Ok(None) => Attempt::StillWaiting,
                    Err(error) => {
                        tracing::warn!(%group, %error, "failed to measure the watermark; retrying");
                        Attempt::Failed
                    }
                }
            }
        }
    }
}
