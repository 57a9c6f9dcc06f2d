//! Decides which replicas must confirm a write to a master (protocol: "In-sync replicas").
//!
//! A write needs all [in-sync replicas], as with Kafka's `acks=all`. Unlike in Kafka, each client and
//! coordinator keeps the set itself, and a master that has been replaced does not know it.
//!
//! Two events put a master in *doubt*: it loses a replica, which may have been promoted, or it is
//! *unverified*, because it does not continue the master that this process knows. If a doubt ends too early, a
//! former master confirms writes that the new one never gets. If it never ends, the stream stops. Writes
//! therefore wait until a [witness](super::witness) vouches for the master, or, where there is no witness, for
//! [`TIME_WITHOUT_WITNESS`].
//!
//! This module decides about doubts. `identity` recognizes a master, `set` follows its replicas, and `replica`
//! has the transitions of one. None of them does I/O or reads a clock.
//!
//! [in-sync replicas]: https://docs.confluent.io/kafka/design/replication.html

mod identity;
mod ranking;
mod replica;
mod set;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
mod wait_counts;

use std::time::Duration;

use rsc_protocol::replicas::ReplicatedMaster;
use tokio::time::Instant;

use self::identity::{Identity, Succession};
pub use self::ranking::Ranking;
pub(super) use self::replica::Transition;
pub(super) use self::set::ReplicaSet;
pub(super) use self::wait_counts::WaitCount;
use super::hello::Hello;
use super::master_info::{MasterInfo, Position, ServerProcess};
use super::witness::Testimony;

/// How long after the latest loss a witness can vouch. A planned failover is known by then.
const FAILOVER_TIME: Duration = Duration::from_secs(3);

/// The witness must have heard from the master this long after the loss. The loss is known only to a
/// second, and whatever was heard before it says nothing about a partition.
const HEARD_AFTER: Duration = Duration::from_millis(1_500);

/// How long a doubt lasts without a witness. A publish waits for 10 s by default.
const TIME_WITHOUT_WITNESS: Duration = Duration::from_secs(8);

/// How long it lasts while overheard sentinels name another master. They demote this one within 18 s.
const TIME_WITH_VETO: Duration = Duration::from_secs(20);

/// One reply of a master, which it wrote between `sent_at` and `received_at`.
#[derive(Debug)]
pub(super) struct Report<'a> {
    pub(super) info: &'a MasterInfo<'a>,
    pub(super) process: &'a ServerProcess,
    /// The result of a `WAIT` before it, on a connection that has written.
    pub(super) wait: Option<WaitCount>,
    pub(super) sent_at: Instant,
    pub(super) received_at: Instant,
}

#[derive(Debug)]
struct Master {
    identity: Identity,
    replicas: ReplicaSet,
}

impl Master {
    fn new(report: &Report<'_>, replicas: ReplicaSet) -> Self {
        Master { identity: Identity::of(report), replicas }
    }
}

/// A master that has restarted, or a former one that has returned. No replica that joins it can vouch for it,
/// because another one may have been promoted.
#[derive(Debug)]
struct Unverified {
    master: Master,
    since: Instant,
}

/// The statements of others about the master during its present doubt.
#[derive(Debug, Default)]
struct Evidence {
    /// The witness's latest testimony, and when it was asked.
    testimony: Option<(Testimony, Instant)>,
    /// The overheard announcement with the highest epoch.
    hello: Option<Hello>,
    /// The address at which the master has accepted a connection.
    own_address: Option<String>,
}

/// The master that a process trusts, and its in-sync replicas.
#[derive(Debug, Default)]
pub(super) struct InSyncReplicas {
    /// `None` before the first reply, unless a coordinator has announced it.
    known: Option<Master>,
    /// Set while the replies come from another master.
    unverified: Option<Unverified>,
    evidence: Evidence,
    /// One for each sentinel that has replied.
    rankings: Vec<Ranking>,
    has_had_members: bool,
    /// Whether `WAIT` has ever counted a replica, here or for the coordinator.
    has_wait_counted: bool,
    /// Whether the master has kept a backlog since before its first reply, for replicas that it then had.
    has_earlier_backlog: bool,
}

impl InSyncReplicas {
    /// Starts with what a coordinator knew at `requested_at`, because a failover may have begun since.
    pub(super) fn announced(master: &ReplicatedMaster, requested_at: Instant) -> Self {
        let identity = Identity::announced(master, requested_at);
        let known = Master { identity, replicas: ReplicaSet::announced(master) };
        InSyncReplicas {
            known: Some(known),
            has_had_members: true,
            has_wait_counted: master.replicas > 0,
            ..Self::default()
        }
    }

    /// Applies a reply, and returns the replicas that it has moved, by their addresses.
    pub(super) fn observe(&mut self, report: &Report<'_>) -> Vec<(String, Transition)> {
        self.identify(report);
        self.has_wait_counted |= report.wait.is_some_and(|wait| wait.confirmed > 0);
        let is_vouched_for = self.is_vouched_for();
        let rankings = &self.rankings;
        let master =
            self.unverified.as_mut().map(|unverified| &mut unverified.master).or(self.known.as_mut());
        let Some(master) = master else { return Vec::new() };
        master.identity = Identity::of(report);
        let losses_before = master.replicas.latest_loss();
        let mut transitions = master.replicas.update(report, rankings, self.has_wait_counted);
        // The testimony is older than a loss that this very reply shows.
        if is_vouched_for && master.replicas.latest_loss() <= losses_before {
            transitions.extend(master.replicas.release());
            if let Some(unverified) = self.unverified.take() {
                self.known = Some(unverified.master);
            }
        }
        self.has_had_members |= self.replicas().is_some_and(|replicas| replicas.required() > 0);
        self.has_earlier_backlog &= report.info.has_backlog;
        if self.latest_loss().is_none() {
            self.evidence = Evidence::default();
        }
        transitions
    }

    /// Finds out whether the known master, its successor or an unverified master has replied.
    fn identify(&mut self, report: &Report<'_>) {
        let Some(known) = &self.known else {
            // The sentinels may know of a replica that has just left, to replace this master.
            let running = self.rankings.iter().map(Ranking::running_replicas).max().unwrap_or(0);
            self.known = Some(Master::new(report, ReplicaSet::expecting(running)));
            self.has_earlier_backlog = report.info.has_backlog;
            return;
        };
        let previous = self.unverified.take();
        match known.identity.succession(report.info, report.process) {
            Succession::Same if previous.is_none() => return,
            Succession::Same => {}
            Succession::Unverified if self.has_had_replicas() => match previous {
                Some(unverified) if unverified.master.identity.is_of(report.info, report.process) => {
                    self.unverified = Some(unverified);
                    return;
                }
                _ => {
                    let master = Master::new(report, ReplicaSet::default());
                    self.unverified = Some(Unverified { master, since: report.received_at });
                }
            },
            // A new master must not wait for the former one, or for itself. Nothing can have replaced a
            // master that never had a replica.
            Succession::Successor | Succession::Unverified => {
                self.known = Some(Master::new(report, ReplicaSet::default()));
            }
        }
        self.evidence = Evidence::default();
    }

    /// Returns when the latest of the events happened that keep the master in doubt.
    fn latest_loss(&self) -> Option<Instant> {
        let of_replicas = self.replicas().and_then(ReplicaSet::latest_loss);
        of_replicas.max(self.unverified.as_ref().map(|unverified| unverified.since))
    }

    /// Returns whether the evidence ends the doubt. All losses end together, because a failover takes the
    /// replicas from a master one after another.
    fn is_vouched_for(&self) -> bool {
        let Some(loss) = self.latest_loss() else { return false };
        match self.evidence.testimony {
            Some((Testimony::HeardAt(heard_at), asked_at)) => {
                loss + FAILOVER_TIME <= asked_at && loss + HEARD_AFTER <= heard_at
            }
            Some((Testimony::Unavailable, asked_at)) if self.is_vetoed() => loss + TIME_WITH_VETO <= asked_at,
            Some((Testimony::Unavailable, asked_at)) => loss + TIME_WITHOUT_WITNESS <= asked_at,
            Some((Testimony::Unheard | Testimony::Isolated, _)) | None => false,
        }
    }

    /// Returns whether overheard sentinels name another master.
    fn is_vetoed(&self) -> bool {
        let Some(hello) = &self.evidence.hello else { return false };
        if self.evidence.own_address.as_ref() == Some(&hello.master) {
            return false;
        }
        // The name can still be this master's, as a host name or behind a NAT. For the known master that is
        // likely, unless one of its replicas has that name. An unverified master gets no such benefit.
        self.unverified.is_some()
            || self.replicas().is_some_and(|replicas| replicas.has_listed(&hello.master))
    }

    /// Returns whether the master may have been replaced.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.latest_loss().is_some()
    }

    /// Returns whether a witness may by now have heard from the master in doubt.
    pub(super) fn needs_witness(&self, now: Instant) -> bool {
        self.latest_loss().is_some_and(|loss| loss + HEARD_AFTER <= now)
    }

    /// Notes what the witness has said about the master. The next reply applies it.
    pub(super) fn hear(&mut self, testimony: Testimony, asked_at: Instant) {
        self.evidence.testimony = Some((testimony, asked_at));
    }

    /// Notes what a subscription to the sentinels' channel has learned. `own_address` is that of the master.
    pub(super) fn overhear(&mut self, hello: Option<Hello>, own_address: Option<String>) {
        let evidence = &mut self.evidence;
        evidence.hello = evidence.hello.take().max(hello);
        evidence.own_address = own_address.or(evidence.own_address.take());
    }

    /// Notes how each sentinel ranks the replicas. The next reply applies it.
    pub(super) fn rank(&mut self, rankings: Vec<Ranking>) {
        self.rankings = rankings;
    }

    /// Returns whether a process in doubt should leave its master for the one that has sent `info`.
    pub(super) fn prefers(&self, info: &MasterInfo<'_>, process: &ServerProcess) -> bool {
        let after = |master: &Master| master.identity.succession(info, process);
        let after_known = self.known.as_ref().map(after);
        match &self.unverified {
            None => after_known == Some(Succession::Successor),
            // A replica can follow a restarted master for a moment before it is promoted.
            Some(unverified) => {
                after_known != Some(Succession::Unverified)
                    || after(&unverified.master) == Succession::Successor
            }
        }
    }

    /// Returns whether the master is on the minority side of a partition, so that waiting is futile.
    pub(super) fn is_isolated(&self) -> bool {
        matches!(self.evidence.testimony, Some((Testimony::Isolated, _)))
    }

    pub(super) fn is_unverified(&self) -> bool {
        self.unverified.is_some()
    }

    /// Returns the replicas of the master that has replied last.
    pub(super) fn replicas(&self) -> Option<&ReplicaSet> {
        let master = self.unverified.as_ref().map(|unverified| &unverified.master).or(self.known.as_ref());
        master.map(|master| &master.replicas)
    }

    /// Returns how many replicas must confirm a write, as of the latest reply.
    ///
    /// An unverified master needs one more than it has: the one that may have replaced it.
    pub(super) fn required(&self) -> usize {
        self.replicas().map_or(0, ReplicaSet::required) + usize::from(self.unverified.is_some())
    }

    /// Counts the replicas that have a write, given the latest reply and the `WAIT` before it.
    ///
    /// A replica outside the set counts only once every member does, because the member that is missing may
    /// have been promoted. `position` is that of an earlier reply that followed the write.
    pub(super) fn confirmations(
        &self,
        info: &MasterInfo<'_>,
        wait_count: usize,
        position: Option<&Position>,
    ) -> usize {
        let Some(replicas) = self.replicas() else { return 0 };
        let (members, all) = if info.has_offsets() {
            let by_position = position.map(|position| position.offset).filter(|offset| *offset > 0);
            let offset = info.offset_confirmed_by(wait_count).into_iter().chain(by_position).min();
            let members = offset.map_or(0, |offset| replicas.members_at(offset));
            (members, offset.map_or(0, |offset| info.replicas_at(offset)))
        } else {
            (replicas.listed_members().min(wait_count), 0)
        };
        if members < self.required() { members } else { all.max(wait_count) }
    }

    /// Returns whether the master or its predecessors are known to have had replicas.
    pub(super) fn has_had_replicas(&self) -> bool {
        self.has_had_members || self.has_earlier_backlog
    }

    /// Returns whether writes were protected once, and are not now.
    pub(super) fn has_lost_replicas(&self) -> bool {
        // A replica that is never promoted explains a backlog, and has never protected a write.
        let has_backlog_for_others =
            self.has_earlier_backlog && !self.replicas().is_some_and(ReplicaSet::has_unpromotable);
        self.required() == 0 && (self.has_had_members || has_backlog_for_others)
    }

    /// Describes the known master, which owns `slot`, for clients.
    pub(super) fn announcement(&self, slot: u16, now: Instant) -> ReplicatedMaster {
        let mut announcement = ReplicatedMaster { slot, ..ReplicatedMaster::default() };
        if let Some(known) = &self.known {
            known.identity.describe(&mut announcement, now);
            known.replicas.describe(&mut announcement);
        }
        announcement
    }
}
