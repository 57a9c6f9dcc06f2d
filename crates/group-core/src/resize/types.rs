//! The planner's inputs and outputs.

use std::collections::BTreeMap;

use rsc_protocol::ordering::ShardLayout;
use rsc_protocol::{GroupKey, ShardSet, Timestamp};

use crate::config::Settings;
use crate::model::group::Group;
use crate::model::migration::MigrationStep;
use crate::model::ordering::ShardFence;

/// The result of checking whether a shard is drained.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DrainCheck {
    /// The key is absent, or has every coordinated group and no undelivered or pending messages in
    /// any Redis consumer group.
    pub is_empty: bool,
    /// The key exists.
    pub exists: bool,
    /// Emptiness took several scans to verify, so the atomic check required for deletion cannot
    /// pass.
    pub is_scattered: bool,
    /// Coordinated groups that do not exist on the key.
    pub missing_groups: Vec<String>,
}

/// The planner's input.
#[derive(Clone, Copy, Debug)]
pub struct StreamView<'v> {
    /// Every group of the prefix, loaded from the store.
    pub groups: &'v [Group],
    /// Redis time.
    pub now: Timestamp,
    /// The timing configuration.
    pub settings: &'v Settings,
    /// Drain checks made since the last step, by shard.
    pub checks: &'v BTreeMap<u32, DrainCheck>,
    /// Shard fences read since shards were last provisioned, by shard.
    pub fences: &'v BTreeMap<u32, ShardFence>,
    /// An unused migration id, in case a repair is needed.
    pub fresh_id: &'v str,
}

/// An operation for the caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Create the Redis consumer group on these shards.
    Provision {
        /// The group.
        group: GroupKey,
        /// The shards.
        shards: ShardSet,
    },
    /// Submit a [`crate::Command::Migrate`] to a group.
    Step {
        /// The group.
        group: GroupKey,
        /// The migration.
        resharding_id: String,
        /// The step.
        step: MigrationStep,
    },
    /// Raise the fences of these shards and add the results to [`StreamView::fences`].
    RaiseFences {
        /// The layout.
        layout: ShardLayout,
        /// The shards.
        shards: ShardSet,
    },
    /// Read the fences of these shards and add them to [`StreamView::fences`].
    ReadFences(ShardSet),
    /// Check these shards and add the results to [`StreamView::checks`].
    CheckDrained(ShardSet),
    /// Atomically delete each shard if it is still empty, and update [`StreamView::checks`].
    Delete(ShardSet),
}

/// The planner's output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The actions to perform now, in order.
    pub actions: Vec<Action>,
    /// When to plan again, if the migration is waiting for a known time.
    pub wake_at: Option<Timestamp>,
    /// A human-readable reason for waiting, or empty.
    pub waits_for: String,
}

impl Plan {
    pub(crate) fn run(run: Vec<Action>) -> Self {
        Plan { actions: run, ..Plan::default() }
    }

    pub(crate) fn wait(waits_for: impl Into<String>, wake_at: Option<Timestamp>) -> Self {
        Plan { actions: Vec::new(), wake_at, waits_for: waits_for.into() }
    }

    /// Returns whether all groups agree and no migration is running.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.actions.is_empty() && self.waits_for.is_empty()
    }
}
