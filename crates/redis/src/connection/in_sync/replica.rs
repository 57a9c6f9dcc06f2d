//! The standing of one replica, and the transitions that change it.
//!
//! ```text
//!            Joined            Lost
//! Outside ───────────> InSync ──────> Lost ── Released ──> Outside
//!    │                   ^             │ ^
//!    │                   ├── Joined ───┤ │ Lost
//!    │                   │             v │
//!    └──── Chosen ───────┴──────────> Chosen
//! ```
//!
//! Writes wait for a replica in every standing but `Outside`.

use std::cmp::Reverse;
use std::time::Duration;

use tokio::time::Instant;

/// How long a slow replica must keep up before it is in sync again, if the set has no other member.
///
/// Writers wait for it, so it catches up after each write. The next write shows that it is still slow
/// only after [`MAX_LAG`](crate::connection::master_info::MAX_LAG), so this must be longer.
const MIN_PROBATION: Duration = Duration::from_secs(3);

/// The same while another member protects the writes. It doubles with each relapse, because each one pauses
/// them. Without another member, so long a time would leave them unprotected.
const FIRST_PROBATION: Duration = Duration::from_secs(10);
const MAX_PROBATION: Duration = Duration::from_mins(5);

/// A replica's losses are forgotten once it has been healthy, or gone, for this long.
const MEMORY: Duration = Duration::from_mins(10);

/// A replica's state in one reply, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Condition {
    Current,
    /// The master reports no offsets, and `WAIT` has neither counted it nor missed it for long.
    Untested,
    /// It is silent, or lacks writes that are older than `behind`.
    Slow {
        behind: Duration,
    },
    /// It is receiving or loading a full copy of the master's data.
    Copying,
    #[default]
    Absent,
}

/// One replica in one reply. The best sorts first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Listing {
    pub(super) condition: Condition,
    pub(super) offset: Reverse<u64>,
    /// Whether its acknowledgements arrive, however late.
    pub(super) is_following: bool,
}

/// The facts about the rest of the deployment that decide about one replica.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Surroundings {
    /// Whether another replica is in sync and keeps up.
    pub(super) has_other_member: bool,
    pub(super) prospect: Prospect,
    /// Whether only `WAIT` can confirm writes, and it has never been seen to count a replica.
    pub(super) is_wait_unproven: bool,
}

/// Whether a failover would promote a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Prospect {
    Never,
    #[default]
    Possible,
    /// A sentinel would choose it now.
    Next,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Standing {
    #[default]
    Outside,
    InSync,
    /// It has stopped confirming writes in time, and may have been promoted.
    Lost {
        since: Instant,
    },
    /// It is not in sync, but a failover would promote it, and drop the writes that it lacks.
    Chosen,
}

/// A change of a replica's standing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transition {
    Joined,
    Lost,
    /// The master has been vouched for, so the replica has not replaced it.
    Released,
    Chosen,
    /// It leaves without a doubt, because it cannot be promoted, or nothing may ever confirm a write.
    Dismissed,
}

/// A replica that the master lists or has lately listed, or that is still required.
#[derive(Debug, Default)]
pub(super) struct Replica {
    pub(super) standing: Standing,
    /// Its state in the latest reply.
    pub(super) listing: Listing,
    pub(super) surroundings: Surroundings,
    /// Whether it has been slow or has relapsed, and has not joined since.
    pub(super) is_on_probation: bool,
    losses: u32,
    /// The latest replies in which it was not current, was listed, and was following.
    troubled_at: Option<Instant>,
    listed_at: Option<Instant>,
    following_at: Option<Instant>,
}

impl Replica {
    /// Returns one that a coordinator has announced as in sync.
    pub(super) fn announced_in_sync() -> Self {
        Replica { standing: Standing::InSync, ..Self::default() }
    }

    /// Returns one that a coordinator has announced as too slow. One reply would not show that.
    pub(super) fn announced_slow() -> Self {
        Replica { is_on_probation: true, losses: 1, ..Self::default() }
    }

    pub(super) fn is_required(&self) -> bool {
        self.standing != Standing::Outside
    }

    pub(super) fn is_listed(&self) -> bool {
        self.listing.condition != Condition::Absent
    }

    /// Returns whether nothing needs to be remembered about it.
    pub(super) fn is_gone(&self, now: Instant) -> bool {
        let is_remembered = self.losses > 0 && self.listed_at.is_none_or(|at| now < at + MEMORY);
        !self.is_required() && !self.is_listed() && !is_remembered
    }

    /// Applies its `listing` and `surroundings`, which are from a reply between `sent_at` and `received_at`.
    pub(super) fn update(&mut self, sent_at: Instant, received_at: Instant) -> Option<Transition> {
        self.remember(received_at);
        let (standing, transition) = self.next(sent_at, received_at)?;
        match (self.standing, standing) {
            (Standing::InSync, Standing::Lost { .. }) => self.losses = self.losses.saturating_add(1),
            (_, Standing::InSync) => self.is_on_probation = false,
            _ => {}
        }
        self.standing = standing;
        Some(transition)
    }

    fn remember(&mut self, now: Instant) {
        if self.is_listed() || self.listed_at.is_none() {
            self.listed_at = Some(now);
        }
        if self.listing.is_following {
            self.following_at = Some(now);
        }
        if self.is_on_probation {
            self.troubled_at.get_or_insert(now);
        }
        if self.keeps_up() {
            if self.troubled_at.take_if(|at| *at + MEMORY <= now).is_some() {
                self.losses = 0;
            }
        } else {
            self.troubled_at = Some(now);
            // A replica that has restarted once protects writes again at once.
            let has_relapsed = self.losses > 1 || (self.losses == 1 && self.standing == Standing::InSync);
            self.is_on_probation |= has_relapsed || matches!(self.listing.condition, Condition::Slow { .. });
        }
    }

    fn next(&self, sent_at: Instant, received_at: Instant) -> Option<(Standing, Transition)> {
        let lost = |since: Instant| Some((Standing::Lost { since }, Transition::Lost));
        if self.surroundings.prospect == Prospect::Never {
            return self.is_required().then_some((Standing::Outside, Transition::Dismissed));
        }
        match (self.standing, self.listing.condition) {
            (Standing::InSync, _) if self.keeps_up() => None,
            (Standing::InSync, Condition::Slow { .. }) if self.surroundings.is_wait_unproven => {
                Some((Standing::Outside, Transition::Dismissed))
            }
            (Standing::InSync, Condition::Slow { behind }) => {
                lost(received_at.checked_sub(behind).unwrap_or(received_at))
            }
            (Standing::InSync, _) => lost(received_at),
            _ if self.may_join(sent_at) => Some((Standing::InSync, Transition::Joined)),
            (Standing::Chosen, _) if !self.stays_chosen() => lost(self.following_at.unwrap_or(received_at)),
            // One that is new or still copying would stop the writes for as long as its copy takes.
            (Standing::Outside, _) if self.stays_chosen() && self.listing.is_following => {
                Some((Standing::Chosen, Transition::Chosen))
            }
            (Standing::Outside | Standing::Lost { .. } | Standing::Chosen, _) => None,
        }
    }

    /// Ends its loss, because the master has been vouched for.
    pub(super) fn release(&mut self) -> Option<Transition> {
        let Standing::Lost { .. } = self.standing else { return None };
        let (standing, transition) = if self.stays_chosen() {
            (Standing::Chosen, Transition::Chosen)
        } else {
            (Standing::Outside, Transition::Released)
        };
        self.standing = standing;
        Some(transition)
    }

    fn keeps_up(&self) -> bool {
        match self.listing.condition {
            Condition::Current => true,
            Condition::Untested => !self.is_on_probation,
            Condition::Slow { .. } | Condition::Copying | Condition::Absent => false,
        }
    }

    fn may_join(&self, now: Instant) -> bool {
        let has_served = || self.troubled_at.is_none_or(|at| at + self.probation() <= now);
        self.keeps_up() && (!self.is_on_probation || has_served())
    }

    fn probation(&self) -> Duration {
        if !self.surroundings.has_other_member {
            return MIN_PROBATION;
        }
        let doublings = self.losses.saturating_sub(1);
        FIRST_PROBATION.saturating_mul(2_u32.saturating_pow(doublings)).min(MAX_PROBATION)
    }

    /// Returns whether writes must wait for it although it is not in sync.
    ///
    /// The last replica is let go once it has stopped following, or its master could not outlive it.
    fn stays_chosen(&self) -> bool {
        let Surroundings { has_other_member, prospect, .. } = self.surroundings;
        prospect == Prospect::Next && (self.listing.is_following || has_other_member)
    }
}
