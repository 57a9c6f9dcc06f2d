//! Follows the replicas of one master through its replies.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rsc_protocol::replicas::ReplicatedMaster;
use tokio::time::Instant;

use super::Report;
use super::ranking::Ranking;
use super::replica::{Condition, Listing, Prospect, Replica, Standing, Surroundings, Transition};
use super::wait_counts::WaitCounts;
use crate::connection::master_info::{ListedReplica, MAX_LAG};

/// How far a replica may be behind while another member keeps up. Unasked, it acknowledges every second.
const MAX_LAG_BESIDE_MEMBER: Duration = Duration::from_millis(1_200);

/// The master's offset is remembered at most this often.
const OFFSET_INTERVAL: Duration = Duration::from_millis(50);

/// The master's recent offsets and when they were received, oldest first.
#[derive(Debug, Default)]
struct OffsetHistory(VecDeque<(Instant, u64)>);

impl OffsetHistory {
    fn record(&mut self, report: &Report<'_>) {
        if self.0.back().is_none_or(|(at, _)| *at + OFFSET_INTERVAL <= report.received_at) {
            self.0.push_back((report.received_at, report.info.offset));
        }
        while self.0.get(1).is_some_and(|(at, _)| *at + MAX_LAG <= report.sent_at) {
            self.0.pop_front();
        }
    }

    /// Returns an offset that the master had `age` before `now`, or else 0.
    fn before(&self, age: Duration, now: Instant) -> u64 {
        self.0.iter().rfind(|(at, _)| *at + age <= now).map_or(0, |(_, offset)| *offset)
    }
}

/// The replicas of one master.
#[derive(Debug, Default)]
pub(crate) struct ReplicaSet {
    /// Behind a NAT, several replicas share an address. They are ordered by their condition.
    by_address: BTreeMap<String, Vec<Replica>>,
    offsets: OffsetHistory,
    /// `None` while the master reports offsets.
    wait_counts: Option<WaitCounts>,
    /// How many members others knew before the first reply. 0 once they have been seen or released.
    expected: usize,
    /// The time of the first reply, since when the expected members that it lacks count as lost.
    first_reply_at: Option<Instant>,
}

impl ReplicaSet {
    pub(super) fn expecting(expected: usize) -> Self {
        ReplicaSet { expected, ..Self::default() }
    }

    pub(super) fn announced(master: &ReplicatedMaster) -> Self {
        let mut set = Self::expecting(usize::try_from(master.replicas).unwrap_or(usize::MAX));
        for address in &master.members {
            set.by_address.entry(address.clone()).or_default().push(Replica::announced_in_sync());
        }
        for address in &master.slow_replicas {
            set.by_address.entry(address.clone()).or_default().push(Replica::announced_slow());
        }
        set
    }

    pub(super) fn describe(&self, announcement: &mut ReplicatedMaster) {
        announcement.replicas = u32::try_from(self.required()).unwrap_or(u32::MAX);
        announcement.members = self.member_addresses();
        announcement.slow_replicas = self.too_slow();
    }

    /// Applies a reply of this set's master.
    pub(super) fn update(
        &mut self,
        report: &Report<'_>,
        rankings: &[Ranking],
        has_wait_counted: bool,
    ) -> Vec<(String, Transition)> {
        self.first_reply_at.get_or_insert(report.received_at);
        self.offsets.record(report);
        self.count_waits(report);
        self.apply_listings(report);
        self.compare_replicas(report, rankings, self.lacks_offsets() && !has_wait_counted);
        let transitions = self.move_replicas(|replica| replica.update(report.sent_at, report.received_at));
        self.by_address.retain(|_, replicas| {
            replicas.retain(|replica| !replica.is_gone(report.received_at));
            !replicas.is_empty()
        });
        if self.unseen() == 0 {
            self.expected = 0;
        }
        transitions
    }

    /// Ends all losses, because the master has been vouched for.
    pub(super) fn release(&mut self) -> Vec<(String, Transition)> {
        self.expected = 0;
        self.move_replicas(Replica::release)
    }

    fn move_replicas(
        &mut self,
        mut step: impl FnMut(&mut Replica) -> Option<Transition>,
    ) -> Vec<(String, Transition)> {
        let mut transitions = Vec::new();
        for (address, replicas) in &mut self.by_address {
            transitions
                .extend(replicas.iter_mut().filter_map(&mut step).map(|moved| (address.clone(), moved)));
        }
        transitions
    }

    fn count_waits(&mut self, report: &Report<'_>) {
        if report.info.has_offsets() {
            self.wait_counts = None;
            return;
        }
        let required = self.required();
        let wait_counts = self.wait_counts.get_or_insert_default();
        if let Some(wait) = report.wait {
            wait_counts.observe(wait, required, report.sent_at);
        }
    }

    /// Gives each replica its listing in `report`.
    fn apply_listings(&mut self, report: &Report<'_>) {
        let mut listed = BTreeMap::<String, Vec<Listing>>::new();
        let (online, copying): (Vec<_>, Vec<_>) = report.info.replicas.iter().partition(|row| row.is_online);
        for (index, row) in online.into_iter().chain(copying).enumerate() {
            listed.entry(row.address()).or_default().push(self.listing(row, index, report.sent_at));
            self.by_address.entry(row.address()).or_default();
        }
        for (address, replicas) in &mut self.by_address {
            let mut listings = listed.remove(address).unwrap_or_default();
            listings.sort_unstable();
            listings.resize(listings.len().max(replicas.len()), Listing::default());
            replicas.resize_with(listings.len(), Replica::default);
            replicas.iter_mut().zip(listings).for_each(|(replica, listing)| replica.listing = listing);
        }
    }

    fn listing(&self, row: &ListedReplica<'_>, index: usize, sent_at: Instant) -> Listing {
        let condition = match &self.wait_counts {
            _ if !row.is_online => Condition::Copying,
            Some(wait_counts) => wait_counts.condition(index, sent_at),
            None if row.offset == 0 => Condition::Copying,
            None if row.is_silent() || row.offset < self.offsets.before(MAX_LAG, sent_at) => {
                Condition::Slow { behind: MAX_LAG }
            }
            None => Condition::Current,
        };
        let is_following = row.is_online && row.offset > 0 && !row.is_silent();
        Listing { condition, offset: Reverse(row.offset), is_following }
    }

    /// Gives each replica its surroundings, and holds it to the stricter limit if another member meets that.
    fn compare_replicas(&mut self, report: &Report<'_>, rankings: &[Ranking], is_wait_unproven: bool) {
        let recent_offset = self.offsets.before(MAX_LAG_BESIDE_MEMBER, report.sent_at);
        let is_recent = |replica: &Replica| replica.listing.offset.0 >= recent_offset;
        let keeps_up = |replica: &Replica| {
            replica.standing == Standing::InSync
                && replica.listing.condition == Condition::Current
                && is_recent(replica)
        };
        let healthy_members = self.replicas().filter(|replica| keeps_up(replica)).count();
        let choices: Vec<String> =
            rankings.iter().filter_map(|ranking| self.choice_of(ranking, keeps_up)).collect();
        for (address, replicas) in &mut self.by_address {
            let prospect = match Ranking::never_promote(rankings, address) {
                true => Prospect::Never,
                false if choices.contains(address) => Prospect::Next,
                false => Prospect::Possible,
            };
            for replica in replicas {
                let has_other_member = healthy_members > usize::from(keeps_up(replica));
                replica.surroundings = Surroundings { has_other_member, prospect, is_wait_unproven };
                if has_other_member && replica.listing.condition == Condition::Current && !is_recent(replica)
                {
                    replica.listing.condition = Condition::Slow { behind: MAX_LAG_BESIDE_MEMBER };
                }
            }
        }
    }

    /// Returns the address of the replica that the sentinel would promote, among those that could be required.
    ///
    /// Of equal priorities it takes the highest offset, and that has every write that a healthy member has.
    fn choice_of(&self, ranking: &Ranking, keeps_up: impl Fn(&Replica) -> bool) -> Option<String> {
        let candidates = self.by_address.iter().filter_map(|(address, replicas)| {
            let replica =
                replicas.first().filter(|replica| replica.is_required() || replica.listing.is_following)?;
            Some((ranking.eligible_priority(address)?, !keeps_up(replica), replica.listing.offset, address))
        });
        candidates.min().map(|(.., address)| address.clone())
    }

    /// Returns how many replicas must confirm a write.
    pub(crate) fn required(&self) -> usize {
        self.members().count() + self.unseen()
    }

    fn unseen(&self) -> usize {
        self.expected.saturating_sub(self.members().count())
    }

    pub(super) fn latest_loss(&self) -> Option<Instant> {
        let of_members = self.replicas().filter_map(|replica| match replica.standing {
            Standing::Lost { since } => Some(since),
            Standing::Outside | Standing::InSync | Standing::Chosen => None,
        });
        of_members.max().max(self.first_reply_at.filter(|_| self.unseen() > 0))
    }

    /// Counts the members that have acknowledged `offset`, which is above 0.
    pub(super) fn members_at(&self, offset: u64) -> usize {
        self.members().filter(|replica| replica.listing.offset.0 >= offset).count()
    }

    /// Returns the offset up to which every member has the writes of a master that is at `master_offset`.
    pub(crate) fn confirmed_offset(&self, master_offset: u64) -> u64 {
        let unseen = (self.unseen() > 0).then_some(0);
        self.members().map(|replica| replica.listing.offset.0).chain(unseen).min().unwrap_or(master_offset)
    }

    pub(super) fn listed_members(&self) -> usize {
        self.members().filter(|replica| replica.is_listed()).count()
    }

    /// Counts the connected replicas that are not in the set.
    pub(crate) fn outsiders(&self) -> usize {
        self.replicas().filter(|replica| replica.is_listed() && !replica.is_required()).count()
    }

    pub(super) fn has_listed(&self, address: &str) -> bool {
        self.by_address.contains_key(address)
    }

    pub(super) fn has_unpromotable(&self) -> bool {
        self.replicas().any(|replica| replica.is_listed() && replica.surroundings.prospect == Prospect::Never)
    }

    /// Returns whether a change of the sentinels' ranking could change the set.
    pub(crate) fn depends_on_ranking(&self) -> bool {
        self.replicas().any(|replica| match replica.standing {
            Standing::InSync => false,
            Standing::Outside => {
                replica.listing.is_following && replica.surroundings.prospect != Prospect::Never
            }
            Standing::Lost { .. } | Standing::Chosen => true,
        })
    }

    /// Returns whether the master's latest reply had no offsets, so that only `WAIT` confirms writes.
    pub(crate) fn lacks_offsets(&self) -> bool {
        self.wait_counts.is_some()
    }

    /// See [`WaitCounts::is_short`].
    pub(crate) fn is_wait_short(&self) -> bool {
        self.wait_counts.as_ref().is_some_and(WaitCounts::is_short)
    }

    /// Returns the addresses of the members.
    pub(crate) fn member_addresses(&self) -> Vec<String> {
        self.addresses(Replica::is_required)
    }

    /// Returns the addresses of the connected replicas that could be promoted, but are too slow for the set.
    pub(crate) fn too_slow(&self) -> Vec<String> {
        self.addresses(|replica| {
            let is_promotable = replica.surroundings.prospect != Prospect::Never;
            !replica.is_required() && replica.is_listed() && replica.is_on_probation && is_promotable
        })
    }

    /// Returns the addresses of the replicas that are required only because they would be promoted.
    pub(crate) fn chosen(&self) -> Vec<String> {
        self.addresses(|replica| replica.standing == Standing::Chosen)
    }

    fn addresses(&self, is_wanted: impl Fn(&Replica) -> bool) -> Vec<String> {
        let mut addresses = Vec::new();
        for (address, replicas) in &self.by_address {
            addresses.extend(replicas.iter().filter(|replica| is_wanted(replica)).map(|_| address.clone()));
        }
        addresses
    }

    fn members(&self) -> impl Iterator<Item = &Replica> {
        self.replicas().filter(|replica| replica.is_required())
    }

    fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.by_address.values().flatten()
    }
}
