//! Decides how many replicas must confirm a write to a master (protocol: "In-sync replicas").
//!
//! A write needs all [in-sync replicas], as with Kafka's `acks=all`. Unlike in Kafka, each client and
//! coordinator keeps the set itself, and a failover can promote a replica outside it.
//!
//! The master cannot tell a replica that has died from one that has replaced it. If a lost replica leaves
//! the set too early, the old master confirms writes that the new one never gets. If it never leaves, the
//! stream stops. It therefore stays required until a [witness](super::witness) shows that the others still
//! follow this master, or, where there is no witness, for [`TIME_WITHOUT_WITNESS`].
//!
//! This module does no I/O and reads no clock.
//!
//! [in-sync replicas]: https://docs.confluent.io/kafka/design/replication.html

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::master_info::{MAX_LAG_SECONDS, MasterInfo, Replica};
use super::witness::Testimony;

/// How far a replica may be behind its master.
const MAX_LAG: Duration = Duration::from_secs(MAX_LAG_SECONDS);

/// How long after a replica's loss the witness is asked. A planned failover is known by then.
const FAILOVER_TIME: Duration = Duration::from_secs(3);

/// The witness must have heard from the master this long after the loss. The loss is known only to a
/// second, and whatever was heard before it says nothing about a partition.
const HEARD_AFTER: Duration = Duration::from_millis(1_500);

/// How long a lost replica stays required without a witness. A publish waits for 10 s by default.
const TIME_WITHOUT_WITNESS: Duration = Duration::from_secs(8);

/// How long a slow replica must keep up before it is in sync again.
///
/// Writers wait for it, so it catches up after each write. The next write shows that it is still slow
/// only after [`MAX_LAG`], so this must be longer.
const PROBATION: Duration = Duration::from_secs(3);

/// The master's offset is remembered at most this often.
const OFFSET_INTERVAL: Duration = Duration::from_millis(250);

/// A replica's state in one reply, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Current,
    /// It is silent, or lacks writes that are older than [`MAX_LAG`].
    Slow,
    /// It is connected, but has not acknowledged the offset from which it may join.
    Unacknowledged,
    /// It is receiving a full copy of the master's data.
    Resynchronizing,
    Absent,
}

impl Condition {
    /// `required_offset` is the one that the master had [`MAX_LAG`] ago.
    fn of(replica: &Replica<'_>, join_offset: u64, required_offset: u64) -> Self {
        if !replica.is_online {
            Condition::Resynchronizing
        } else if replica.offset == 0 || replica.offset < join_offset {
            Condition::Unacknowledged
        } else if replica.is_silent() || replica.offset < required_offset {
            Condition::Slow
        } else {
            Condition::Current
        }
    }
}

/// One replica in one reply. The best sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Listing {
    condition: Condition,
    offset: Reverse<u64>,
}

impl Listing {
    const ABSENT: Self = Listing { condition: Condition::Absent, offset: Reverse(0) };
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Standing {
    #[default]
    Outside,
    InSync,
    /// It has stopped confirming writes, but is still required.
    Lost {
        since: Instant,
    },
}

/// A replica that the master lists, or that is still required.
#[derive(Debug, Default)]
struct Tracked {
    standing: Standing,
    /// Its acknowledged offset as of the latest reply.
    offset: u64,
    /// When its [`PROBATION`] ends. `None` unless it is or has lately been slow.
    probation_until: Option<Instant>,
}

impl Tracked {
    fn update(&mut self, listing: Listing, reply: &Observation) {
        let Listing { condition, offset: Reverse(offset) } = listing;
        self.offset = offset;
        if condition == Condition::Slow {
            self.probation_until = Some(reply.received_at + PROBATION);
        }
        self.probation_until.take_if(|until| *until <= reply.sent_at);
        self.standing = match (self.standing, condition) {
            (_, Condition::Current) if self.probation_until.is_none() => Standing::InSync,
            (standing, Condition::Current) => standing,
            // It follows this master, so it has not replaced it.
            (Standing::Outside, _) | (_, Condition::Resynchronizing) => Standing::Outside,
            (Standing::InSync, Condition::Slow) => {
                Standing::Lost { since: reply.received_at.checked_sub(MAX_LAG).unwrap_or(reply.received_at) }
            }
            (Standing::InSync, _) => Standing::Lost { since: reply.received_at },
            (Standing::Lost { since }, _) if reply.releases(since) => Standing::Outside,
            (lost @ Standing::Lost { .. }, _) => lost,
        };
    }
}

/// The circumstances of one reply of the master.
struct Observation {
    sent_at: Instant,
    received_at: Instant,
    answer: Option<Answer>,
}

impl Observation {
    /// Returns whether a replica that was lost at `since` may leave the set.
    fn releases(&self, since: Instant) -> bool {
        let Some(Answer { asked_at, testimony }) = self.answer else { return false };
        match testimony {
            // Not `received_at`, because this process may have been paused while it waited for the reply.
            Testimony::Unavailable => since + TIME_WITHOUT_WITNESS <= self.sent_at,
            Testimony::HeardAt(at) => since + FAILOVER_TIME <= asked_at && since + HEARD_AFTER <= at,
            Testimony::Unheard | Testimony::Isolated => false,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Answer {
    asked_at: Instant,
    testimony: Testimony,
}

/// The replicas that others knew before this process first asked the master. One of them may have been
/// promoted since, so that the master no longer lists it.
#[derive(Clone, Debug, Default)]
pub(super) struct Expected {
    pub(super) count: usize,
    /// The master for which a coordinator has announced them as in sync. `None` if they are only known to
    /// run, and follow whichever master replies first.
    pub(super) replication_id: Option<String>,
}

/// Expected replicas that no reply has shown in sync. They count as lost since the first reply.
#[derive(Clone, Copy, Debug)]
struct Unseen {
    count: usize,
    since: Instant,
}

/// The in-sync replicas of the current master.
#[derive(Debug, Default)]
pub(super) struct InSyncReplicas {
    /// Identifies the master. `None` before its first reply.
    replication_id: Option<String>,
    /// Behind a NAT, several replicas share an address. They are ordered by their condition.
    by_address: BTreeMap<String, Vec<Tracked>>,
    /// The master's recent offsets and when they were received, oldest first.
    offsets: VecDeque<(Instant, u64)>,
    /// One reply does not show whether a replica is a moment or a minute behind. If a coordinator has said
    /// how many are in sync, each therefore joins only once it has reached the offset of the first reply.
    join_offset: u64,
    expected: Expected,
    unseen: Option<Unseen>,
    /// The witness's latest answer, while a replica is lost.
    answer: Option<Answer>,
}

impl InSyncReplicas {
    pub(super) fn new(expected: Expected) -> Self {
        InSyncReplicas { expected, ..Self::default() }
    }

    /// Applies a reply that the master wrote between `sent_at` and `received_at`.
    pub(super) fn observe(&mut self, info: &MasterInfo<'_>, sent_at: Instant, received_at: Instant) {
        if self.replication_id.as_deref() != Some(info.replication_id) {
            if self.replication_id.is_some() {
                // The new master must not wait for the former one, or for itself.
                *self = Self::default();
            }
            self.replication_id = Some(info.replication_id.to_owned());
            if self.expected.replication_id.as_ref().is_none_or(|id| id == info.replication_id) {
                self.unseen = Some(Unseen { count: self.expected.count, since: received_at });
            }
            if self.expected.replication_id.as_deref() == Some(info.replication_id) {
                self.join_offset = info.offset;
            }
        }

        let reply = Observation { sent_at, received_at, answer: self.answer };
        let required_offset = self.track_offset(info.offset, sent_at, received_at);
        let mut listed = BTreeMap::<String, Vec<Listing>>::new();
        for replica in &info.replicas {
            let condition = Condition::of(replica, self.join_offset, required_offset);
            let listing = Listing { condition, offset: Reverse(replica.offset) };
            listed.entry(replica.address()).or_default().push(listing);
            self.by_address.entry(replica.address()).or_default();
        }
        self.by_address.retain(|address, tracked| {
            update_address(tracked, listed.remove(address).unwrap_or_default(), &reply);
            !tracked.is_empty()
        });

        // The sentinels count a replica that is resynchronizing, but a coordinator does not.
        let resynchronizing = match self.expected.replication_id {
            None => info.replicas.iter().filter(|replica| !replica.is_online).count(),
            Some(_) => 0,
        };
        let count = self.expected.count.saturating_sub(self.member_count() + resynchronizing);
        let unseen = self.unseen.filter(|unseen| count > 0 && !reply.releases(unseen.since));
        self.unseen = unseen.map(|unseen| Unseen { count, ..unseen });
        if self.loss_times().next().is_none() {
            self.answer = None;
        }
    }

    /// Notes the master's offset, and returns the one that it had [`MAX_LAG`] ago, or else 0.
    fn track_offset(&mut self, offset: u64, sent_at: Instant, received_at: Instant) -> u64 {
        if self.offsets.back().is_none_or(|(at, _)| *at + OFFSET_INTERVAL <= received_at) {
            self.offsets.push_back((received_at, offset));
        }
        let is_old = |(at, _): &(Instant, u64)| *at + MAX_LAG <= sent_at;
        while self.offsets.get(1).is_some_and(is_old) {
            self.offsets.pop_front();
        }
        self.offsets.front().filter(|oldest| is_old(oldest)).map_or(0, |(_, offset)| *offset)
    }

    /// Returns whether a lost replica waits for the witness.
    pub(super) fn needs_witness(&self, now: Instant) -> bool {
        self.loss_times().any(|since| since + FAILOVER_TIME <= now)
    }

    /// Notes what the witness has said about this master. The next reply applies it.
    pub(super) fn hear(&mut self, testimony: Testimony, asked_at: Instant) {
        self.answer = Some(Answer { asked_at, testimony });
    }

    /// Returns whether the master is on the minority side of a partition, so that waiting is futile.
    pub(super) fn is_isolated(&self) -> bool {
        self.answer.is_some_and(|answer| answer.testimony == Testimony::Isolated)
    }

    /// Returns how many replicas must confirm a write, as of the latest reply.
    pub(super) fn required(&self) -> usize {
        self.member_count() + self.unseen.map_or(0, |unseen| unseen.count)
    }

    /// Counts the members that have acknowledged `offset`. A replica outside the set never stands in for one,
    /// because the member may be the one that has been promoted.
    pub(super) fn members_at(&self, offset: u64) -> usize {
        let has_offset =
            |replica: &&Tracked| replica.standing != Standing::Outside && replica.offset >= offset;
        self.by_address.values().flatten().filter(has_offset).count()
    }

    /// Counts the connected replicas that are not in the set.
    pub(super) fn outsiders(&self) -> usize {
        self.standings().filter(|standing| *standing == Standing::Outside).count()
    }

    /// Returns whether the master has no replica at all, in sync or not.
    pub(super) fn is_empty(&self) -> bool {
        self.by_address.is_empty() && self.unseen.is_none()
    }

    pub(super) fn replication_id(&self) -> Option<&str> {
        self.replication_id.as_deref()
    }

    /// Returns the addresses of the connected replicas that are too slow for the set.
    pub(super) fn too_slow(&self) -> Vec<String> {
        let is_too_slow =
            |replica: &Tracked| replica.standing == Standing::Outside && replica.probation_until.is_some();
        let addresses = self.by_address.iter().filter(|(_, tracked)| tracked.iter().any(is_too_slow));
        addresses.map(|(address, _)| address.clone()).collect()
    }

    fn member_count(&self) -> usize {
        self.standings().filter(|standing| *standing != Standing::Outside).count()
    }

    fn loss_times(&self) -> impl Iterator<Item = Instant> {
        let of_members = self.standings().filter_map(|standing| match standing {
            Standing::Lost { since } => Some(since),
            Standing::InSync | Standing::Outside => None,
        });
        of_members.chain(self.unseen.map(|unseen| unseen.since))
    }

    fn standings(&self) -> impl Iterator<Item = Standing> {
        self.by_address.values().flatten().map(|replica| replica.standing)
    }
}

/// Applies the `listings` that one reply has at an address, and forgets the replicas that are gone.
fn update_address(tracked: &mut Vec<Tracked>, mut listings: Vec<Listing>, reply: &Observation) {
    listings.sort_unstable();
    let count = tracked.len().max(listings.len());
    tracked.resize_with(count, Tracked::default);
    let mut listings = listings.into_iter();
    tracked.retain_mut(|replica| {
        let listing = listings.next().unwrap_or(Listing::ABSENT);
        replica.update(listing, reply);
        listing.condition != Condition::Absent || replica.standing != Standing::Outside
    });
}
