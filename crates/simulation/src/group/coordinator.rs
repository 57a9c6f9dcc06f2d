//! The state of a simulated group actor.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use rsc_core::{Command, Decision, Group, Loaded, StoreVersion};
use rsc_protocol::{HeartbeatRequest, MetadataVersion};

use super::long_poll::LongPolls;
use crate::common::grace::GraceTracker;
use crate::common::plan::Timing;

/// A queued heartbeat.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    pub(crate) request: Rc<HeartbeatRequest>,
    /// Index of the sending process.
    pub(crate) process: usize,
    pub(crate) sent_at: i64,
}

/// A decision that is being committed.
#[derive(Clone, Debug)]
pub(crate) struct PendingCommit {
    pub(crate) decision: Rc<Decision>,
    /// The store version on which the decision is based.
    pub(crate) expected: StoreVersion,
    pub(crate) decided_at: i64,
    /// Redis time when the lock was acquired.
    pub(crate) now: rsc_protocol::Timestamp,
    pub(crate) jobs: Vec<Job>,
    /// Whether the batch starts with `Command::LostWrites`.
    pub(crate) reports_loss: bool,
    /// The actor could not have detected a recent clock jump.
    pub(crate) missed_clock_jump: bool,
}

/// The Redis call that a transaction is waiting for.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    Locking {
        sent_at: i64,
    },
    Committing(Box<PendingCommit>),
    /// No call is in flight; the next step is scheduled.
    Waiting,
}

/// A running transaction: lock and load, decide, commit, reply.
#[derive(Clone, Debug)]
pub(crate) struct Txn {
    pub(crate) jobs: Vec<Job>,
    pub(crate) stage: Stage,
    /// A commit that timed out and may have been applied.
    pub(crate) in_doubt: Option<Box<PendingCommit>>,
    pub(crate) conflicts: u32,
    pub(crate) timeouts: u32,
    /// Deadline for acquiring the mutex.
    pub(crate) deadline: i64,
    /// ID of the in-flight Redis call, or 0. Replies to other calls are ignored.
    pub(crate) rpc: u64,
    /// The mutex token in use.
    pub(crate) token: String,
}

/// A coordinator instance with its single group actor.
#[derive(Debug)]
pub(crate) struct Coordinator {
    /// Changes on every crash and restart. Events for older generations are dropped.
    pub(crate) generation: u64,
    pub(crate) alive: bool,
    pub(crate) paused_until: i64,
    pub(crate) queue: VecDeque<Job>,
    pub(crate) txn: Option<Txn>,
    /// Members to evict with the next batch.
    pub(crate) evictions: Vec<String>,
    pub(crate) cached: Option<Loaded>,
    /// No member deadline in the cached group is earlier than this.
    pub(crate) next_member_deadline: Option<rsc_protocol::Timestamp>,
    /// The highest metadata version seen.
    pub(crate) seen_version: MetadataVersion,
    /// Tokens of timed-out calls, which may still hold the mutex.
    pub(crate) stale_tokens: Vec<String>,
    pub(crate) grace: GraceTracker,
    /// Lost writes were detected, and the correction is not yet committed.
    pub(crate) loss_to_report: bool,
    pub(crate) loss_detected_at: Option<i64>,
    pub(crate) long_polls: LongPolls,
    /// ID of the current timer. Older timers are ignored.
    pub(crate) timer: u64,
    tokens: u64,
    rpc_count: u64,
}

impl Coordinator {
    #[must_use]
    pub(crate) fn new(generation: u64, now: i64, timing: &Timing) -> Self {
        Coordinator {
            generation,
            alive: true,
            paused_until: 0,
            queue: VecDeque::new(),
            txn: None,
            evictions: Vec::new(),
            cached: None,
            next_member_deadline: None,
            seen_version: MetadataVersion(0),
            stale_tokens: Vec::new(),
            grace: GraceTracker::new(timing.lease, now),
            loss_to_report: false,
            loss_detected_at: None,
            long_polls: LongPolls::default(),
            timer: 0,
            tokens: 0,
            rpc_count: 0,
        }
    }

    pub(crate) fn next_token(&mut self, index: usize) -> String {
        self.tokens += 1;
        format!("c{index}.{}.{}", self.generation, self.tokens)
    }

    pub(crate) fn next_rpc(&mut self) -> u64 {
        self.rpc_count += 1;
        self.rpc_count
    }

    pub(crate) fn mark_token_stale(&mut self, token: String) {
        if self.stale_tokens.len() == 8 {
            self.stale_tokens.remove(0);
        }
        self.stale_tokens.push(token);
    }

    #[must_use]
    pub(crate) fn commands(&self, jobs: &[Job]) -> Vec<Command> {
        let loss = self.loss_to_report.then_some(Command::LostWrites {
            observed_metadata_version: self.seen_version,
            longest_lease_ms: 0,
        });
        let heartbeats = jobs.iter().map(|job| Command::Heartbeat {
            path_member_id: job.request.member_id.clone(),
            request: (*job.request).clone().into(),
        });
        let evictions = self.evictions.iter().map(|id| Command::Evict { member_id: id.clone() });
        let mut commands: Vec<Command> = loss.into_iter().chain(evictions).chain(heartbeats).collect();
        if commands.is_empty() {
            commands.push(Command::Tick);
        }
        commands
    }
}

/// Removes and returns all but the newest heartbeat of each member.
///
/// Needed before reapplying a batch to a state that may already include it.
pub(crate) fn keep_newest_of_each_member(jobs: &mut Vec<Job>) -> Vec<Job> {
    let mut seen = BTreeSet::new();
    let (mut kept, mut older) = (Vec::new(), Vec::new());
    for job in std::mem::take(jobs).into_iter().rev() {
        if seen.insert(job.request.member_id.clone()) { kept.push(job) } else { older.push(job) }
    }
    kept.reverse();
    *jobs = kept;
    older
}

/// Whether the stored state is exactly the result of `pending`.
#[must_use]
pub(crate) fn is_stored(pending: &PendingCommit, group: &Group, version: &StoreVersion) -> bool {
    version.live_revision == pending.expected.live_revision + 1
        && version.revision == pending.decision.group.store_revision
        && *group == pending.decision.group
}
