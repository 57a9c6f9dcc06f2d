//! One coordinator's actor of the group: the turn of `rsc-actors`, its round trips as separate events.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use rsc_core::{Command, Decision, Group, Loaded, StoreVersion};
use rsc_protocol::HeartbeatRequest;

use crate::plan::Timing;
use crate::waits::LongPolls;
use crate::watch::GraceTracker;

/// A heartbeat that waits for its turn.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    /// The message.
    pub(crate) request: Rc<HeartbeatRequest>,
    /// The process that sent it.
    pub(crate) process: usize,
    /// When.
    pub(crate) sent_at: i64,
}

/// A decision whose commit is on its way, or got no answer.
#[derive(Clone, Debug)]
pub(crate) struct PendingCommit {
    /// What was decided.
    pub(crate) decision: Rc<Decision>,
    /// The stamp it was decided on.
    pub(crate) expected: StoreVersion,
    /// When it was decided.
    pub(crate) decided_at: i64,
    /// Redis time as *enter* returned it.
    pub(crate) now: rsc_protocol::Timestamp,
    /// Heartbeats that it answers.
    pub(crate) jobs: Vec<Job>,
    /// Whether the first command was the actor's own evidence of a loss.
    pub(crate) reports_loss: bool,
    /// The actor cannot know that time has jumped.
    pub(crate) missed_clock_jump: bool,
}

/// Where a turn is.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    /// *enter* is on its way.
    Locking {
        /// When it was sent.
        sent_at: i64,
    },
    /// *commit* is on its way.
    Committing(Box<PendingCommit>),
    /// The decision waits to be sent, or its answers to leave.
    Waiting,
}

/// A turn under way.
#[derive(Clone, Debug)]
pub(crate) struct Txn {
    /// Heartbeats to be answered.
    pub(crate) jobs: Vec<Job>,
    /// Where it is.
    pub(crate) stage: Stage,
    /// A commit without an answer.
    pub(crate) in_doubt: Option<Box<PendingCommit>>,
    /// Conflicts so far.
    pub(crate) conflicts: u32,
    /// Lost answers so far.
    pub(crate) timeouts: u32,
    /// Until when the mutex may be waited for.
    pub(crate) deadline: i64,
    /// The round trip under way, 0 for none: an answer to an older one is late.
    pub(crate) rpc: u64,
    /// The mutex token in use.
    pub(crate) token: String,
}

/// The actor of the group on one instance.
#[derive(Debug)]
pub(crate) struct Coordinator {
    /// Which run of the process this is; what was meant for an earlier one is lost.
    pub(crate) generation: u64,
    /// Runs.
    pub(crate) alive: bool,
    /// Stands still until then.
    pub(crate) paused_until: i64,
    /// Waiting heartbeats.
    pub(crate) queue: VecDeque<Job>,
    /// The turn under way.
    pub(crate) txn: Option<Txn>,
    /// Members that an operator wants to be evicted; asked for together with the next batch.
    pub(crate) evictions: Vec<String>,
    /// The remembered state.
    pub(crate) cached: Option<Loaded>,
    /// No member of it is due before.
    pub(crate) next_member_deadline: Option<rsc_protocol::Timestamp>,
    /// The highest version it has seen.
    pub(crate) seen_version: u64,
    /// Tokens that may hold the mutex although nobody works under them.
    pub(crate) stale_tokens: Vec<String>,
    /// May it judge?
    pub(crate) grace: GraceTracker,
    /// It found that Redis lost writes, and has not recorded that yet.
    pub(crate) loss_to_report: bool,
    /// When it found so last.
    pub(crate) loss_detected_at: Option<i64>,
    /// Heartbeats whose answers it holds back.
    pub(crate) long_polls: LongPolls,
    /// Numbers its timers.
    pub(crate) timer: u64,
    tokens: u64,
    rpc_count: u64,
}

impl Coordinator {
    /// A process that has just started.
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
            seen_version: 0,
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

    /// A mutex token nobody has used.
    pub(crate) fn next_token(&mut self, index: usize) -> String {
        self.tokens += 1;
        format!("c{index}.{}.{}", self.generation, self.tokens)
    }

    /// The number of the next round trip.
    pub(crate) fn next_rpc(&mut self) -> u64 {
        self.rpc_count += 1;
        self.rpc_count
    }

    /// Remembers a token whose message got no answer.
    pub(crate) fn mark_token_stale(&mut self, token: String) {
        if self.stale_tokens.len() == 8 {
            self.stale_tokens.remove(0);
        }
        self.stale_tokens.push(token);
    }

    /// The commands of a batch.
    #[must_use]
    pub(crate) fn commands(&self, jobs: &[Job]) -> Vec<Command> {
        let loss = self
            .loss_to_report
            .then_some(Command::LostWrites { observed_metadata_version: self.seen_version });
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

/// Takes the older ones of several heartbeats of one member out: before a batch is applied to a state that may
/// already contain it.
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

/// Whether what is stored is exactly what was decided, written once.
#[must_use]
pub(crate) fn is_stored(pending: &PendingCommit, group: &Group, version: &StoreVersion) -> bool {
    version.live_revision == pending.expected.live_revision + 1
        && version.revision == pending.decision.group.store_revision
        && *group == pending.decision.group
}
