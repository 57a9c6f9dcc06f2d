//! The state of a simulated coordinator: one actor per group and the resharding driver.

use std::collections::VecDeque;
use std::rc::Rc;

use rsc_core::{Command, Decision, Loaded, MigrationStep, StoreVersion};
use rsc_protocol::{HeartbeatRequest, MetadataVersion, Timestamp};

use super::driver::Driver;
use super::world::GROUPS;
use crate::common::grace::GraceTracker;
use crate::common::plan::Timing;

/// A request to a group actor. `call_id` matches a reply to the driver's call.
#[derive(Clone, Debug)]
pub(crate) enum Job {
    Heartbeat {
        request: Rc<HeartbeatRequest>,
        process: usize,
    },
    /// Applies a step of the migration `id`.
    Migrate {
        id: String,
        step: Box<MigrationStep>,
        call_id: u64,
    },
    /// Marks the group's streams as created.
    Provisioned {
        call_id: u64,
    },
}

impl Job {
    pub(crate) fn command(&self) -> Command {
        match self {
            Job::Heartbeat { request, .. } => Command::Heartbeat {
                path_member_id: request.member_id.clone(),
                request: (**request).clone().into(),
            },
            Job::Migrate { id, step, .. } => {
                Command::Migrate { resharding_id: id.clone(), step: (**step).clone() }
            }
            Job::Provisioned { .. } => Command::Provisioned,
        }
    }
}

/// A decision that is being committed.
#[derive(Clone, Debug)]
pub(crate) struct PendingCommit {
    pub(crate) decision: Rc<Decision>,
    /// The store version on which the decision is based.
    pub(crate) expected: StoreVersion,
    /// Redis time when the lock was acquired.
    pub(crate) now: Timestamp,
    pub(crate) jobs: Vec<Job>,
    /// Whether the batch starts with `Command::LostWrites`.
    pub(crate) reports_loss: bool,
}

/// The Redis call that a transaction is waiting for.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    /// Holds the time at which the call was sent.
    Locking(i64),
    Committing(Box<PendingCommit>),
    /// No call is in flight; the next step is scheduled.
    Waiting,
}

/// The next step of a transaction.
#[derive(Debug)]
pub(crate) enum Step {
    LockAndLoad,
    Commit(Box<PendingCommit>),
    Reply(Box<PendingCommit>),
}

/// A running transaction: lock and load, decide, commit, reply.
#[derive(Clone, Debug)]
pub(crate) struct Txn {
    pub(crate) jobs: Vec<Job>,
    pub(crate) stage: Stage,
    /// A commit that timed out and may have been applied.
    pub(crate) in_doubt: Option<Box<PendingCommit>>,
    /// Conflicts and timeouts so far.
    pub(crate) attempts: u32,
    /// Deadline for acquiring the mutex.
    pub(crate) deadline: i64,
    /// ID of the in-flight Redis call, or 0.
    pub(crate) rpc: u64,
    pub(crate) token: String,
}

/// One group's actor on one instance.
#[derive(Debug)]
pub(crate) struct Actor {
    pub(crate) queue: VecDeque<Job>,
    pub(crate) txn: Option<Txn>,
    pub(crate) cached: Option<Loaded>,
    pub(crate) seen_version: MetadataVersion,
    /// Tokens of timed-out calls, which may still hold the mutex.
    pub(crate) stale_tokens: Vec<String>,
    pub(crate) grace: GraceTracker,
    /// Lost writes were detected, and the correction is not yet committed.
    pub(crate) loss_to_report: bool,
    pub(crate) timer: u64,
}

/// A coordinator process.
#[derive(Debug)]
pub(crate) struct Coordinator {
    /// Changes on every crash and restart. Events for older generations are dropped.
    pub(crate) generation: u64,
    pub(crate) alive: bool,
    pub(crate) paused_until: i64,
    /// Indexed by group.
    pub(crate) actors: Vec<Actor>,
    pub(crate) driver: Driver,
}

impl Coordinator {
    #[must_use]
    pub(crate) fn new(generation: u64, now: i64, timing: &Timing) -> Self {
        let actor = |_| Actor {
            queue: VecDeque::new(),
            txn: None,
            cached: None,
            seen_version: MetadataVersion(0),
            stale_tokens: Vec::new(),
            grace: GraceTracker::new(timing.lease, now),
            loss_to_report: false,
            timer: 0,
        };
        Coordinator {
            generation,
            alive: true,
            paused_until: 0,
            actors: (0..GROUPS.len()).map(actor).collect(),
            driver: Driver::default(),
        }
    }
}
