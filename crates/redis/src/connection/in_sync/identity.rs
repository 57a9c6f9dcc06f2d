//! Tells a promoted replica from a master that has restarted, or a former one that has returned.

use std::time::Duration;

use rsc_protocol::replicas::ReplicatedMaster;
use tokio::time::Instant;

use super::Report;
use crate::connection::master_info::{MasterInfo, ServerProcess};

/// How the master that replies is related to one that has replied before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Succession {
    Same,
    /// It has been promoted in place of the earlier one, or is the same process with a new history.
    Successor,
    /// Nothing shows that it has taken over.
    Unverified,
}

/// A master as of its latest reply.
#[derive(Debug)]
pub(super) struct Identity {
    replication_id: String,
    run_id: String,
    /// It was still running at this time.
    replied_at: Instant,
}

impl Identity {
    pub(super) fn of(report: &Report<'_>) -> Self {
        Identity {
            replication_id: report.info.replication_id.to_owned(),
            run_id: report.process.run_id.clone(),
            replied_at: report.sent_at,
        }
    }

    pub(super) fn announced(master: &ReplicatedMaster, requested_at: Instant) -> Self {
        // The coordinator rounds down.
        let silence = Duration::from_secs(u64::from(master.silent_seconds) + 1);
        Identity {
            replication_id: master.replication_id.clone(),
            run_id: master.run_id.clone(),
            replied_at: requested_at.checked_sub(silence).unwrap_or(requested_at),
        }
    }

    pub(super) fn describe(&self, announcement: &mut ReplicatedMaster, now: Instant) {
        let silence = now.saturating_duration_since(self.replied_at);
        announcement.replication_id.clone_from(&self.replication_id);
        announcement.run_id.clone_from(&self.run_id);
        announcement.silent_seconds = u32::try_from(silence.as_secs()).unwrap_or(u32::MAX);
    }

    pub(super) fn succession(&self, info: &MasterInfo<'_>, process: &ServerProcess) -> Succession {
        if info.replication_id == self.replication_id {
            return Succession::Same;
        }
        // A master that restarts from its snapshot also continues its former history, but unlike a replica,
        // it was not running beside itself.
        let continues_history = info.fork.is_some_and(|fork| fork.replication_id == self.replication_id);
        let is_promoted = continues_history && process.was_running_at(self.replied_at);
        if is_promoted || self.is_of(info, process) { Succession::Successor } else { Succession::Unverified }
    }

    /// Returns whether the same server has sent `info`. Its first replica gives it a new replication ID.
    pub(super) fn is_of(&self, info: &MasterInfo<'_>, process: &ServerProcess) -> bool {
        info.replication_id == self.replication_id
            || (!self.run_id.is_empty() && process.run_id == self.run_id)
    }
}
