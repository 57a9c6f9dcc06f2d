//! Samples the shards of production consumers in virtual time, and applies the production problem rules.

use rsc_consumer_core::test_harness::{Message, Options, Service, Shard};

use super::super::*;
use crate::monitoring::sample::reports::shards_to_examine;

pub(super) const MEMBERS: usize = 3;
const SHARDS_PER_MEMBER: usize = 2;
const SHARDS: usize = MEMBERS * SHARDS_PER_MEMBER;
const SAMPLE_SECONDS: u64 = 5;
/// The `for` of `RscMessagesNotFlowing`. An error may also lapse for this long, which leaves the rest of the
/// alert's `keep_firing_for` for slow restarts and scrapes.
const ALERT_SECONDS: u64 = 60;

/// A consumer group and its coordinator. All times are in seconds.
pub(super) struct Group {
    members: Vec<Service>,
    /// Whether a member loses its shards as soon as it crashes, instead of when it restarts.
    pub(super) has_wills: bool,
    now: u64,
    sample: Option<Sample>,
    /// The time and the first kind of each sample that had an error.
    pub(super) errors: Vec<(u64, ProblemKind)>,
}

impl Group {
    /// The remainder of a key by [`MEMBERS`] selects its member.
    pub(super) fn start(options: &Options, messages: &[Message]) -> Self {
        let start_member = |member: usize| {
            let mut options = Options { shards_per_stream: SHARDS_PER_MEMBER, ..options.clone() };
            options.settings.member_id = format!("member-{member}");
            Service::start(
                options,
                messages.iter().copied().filter(|message| message.key % MEMBERS == member),
            )
        };
        Group {
            members: (0..MEMBERS).map(start_member).collect(),
            has_wills: false,
            now: 0,
            sample: None,
            errors: Vec::new(),
        }
    }

    pub(super) fn deploy(&mut self) {
        self.members.iter_mut().for_each(Service::deploy);
    }

    /// Returns the last sample.
    pub(super) fn run_until(&mut self, end: u64) -> &Sample {
        while self.now < end {
            self.now += SAMPLE_SECONDS;
            for member in &mut self.members {
                member.run_until(|member| member.now.as_secs() >= self.now);
            }
            let sample = self.take_sample();
            self.errors.extend(sample.problems.first().map(|problem| (self.now, problem.kind)));
            self.sample = Some(sample);
        }
        self.sample.as_ref().unwrap()
    }

    fn shard(&self, index: usize) -> &Shard {
        &self.members[index / SHARDS_PER_MEMBER].shards[index % SHARDS_PER_MEMBER]
    }

    fn report(&self, index: u32) -> Option<ShardReport> {
        ShardReport::decode(self.shard(index as usize).report.as_bytes())
    }

    fn owner(&self, index: u32) -> Option<String> {
        let last_owner = self.report(index)?.member_id;
        let is_running = last_owner == self.members[index as usize / SHARDS_PER_MEMBER].member_id();
        (is_running || !self.has_wills).then_some(last_owner)
    }

    fn take_sample(&self) -> Sample {
        let mut group = SampledGroup::owned_by("", SHARDS as u32).without_members();
        for index in 0..SHARDS as u32 {
            if let Some(owner) = self.owner(index) {
                group.has_members = true;
                group.assign(index, &owner);
            }
        }
        let now = Duration::from_secs(self.now);
        let shards: [_; SHARDS] = std::array::from_fn(|index| sample_shard(self.shard(index), now));
        let dead_letters = (0..SHARDS).map(|index| self.shard(index).dead_letters.len() as u64).sum();
        let previous = self.sample.as_ref();
        let redis_time = Timestamp::from_millis(now.as_millis() as i64);
        let mut sample =
            sample_at(previous, &Arc::new(group), Wait::default(), shards, redis_time, Some(dead_letters));

        let settings = LagSettings::default();
        let read = |index| Some((index, self.report(index)?));
        let reports =
            shards_to_examine(&sample, previous, settings.stall_timeout).iter().filter_map(read).collect();
        problems::add_to_sample(&mut sample, previous, &group_key(), &reports, &settings);
        sample
    }

    /// Returns the first error with which errors had lasted long enough to page.
    pub(super) fn first_page(&self) -> Option<(u64, ProblemKind)> {
        let mut unbroken = self.errors.chunk_by(|(earlier, _), (later, _)| later - earlier == SAMPLE_SECONDS);
        unbroken.find_map(|errors| errors.get((ALERT_SECONDS / SAMPLE_SECONDS) as usize).copied())
    }

    /// Returns whether the first page is still open.
    pub(super) fn is_paging(&self) -> bool {
        let Some((paged_at, _)) = self.first_page() else { return false };
        let times = self.errors.iter().map(|(time, _)| *time).filter(|time| *time >= paged_at);
        Vec::from_iter(times.chain([self.now])).windows(2).all(|pair| pair[1] - pair[0] < ALERT_SECONDS)
    }
}

fn sample_shard(shard: &Shard, now: Duration) -> GroupSample {
    GroupSample {
        cursor: shard.last_delivered,
        unread: shard.unread(now).count() as u64,
        next_id: shard.unread(now).next(),
        pending: shard.pending.len() as u64,
        oldest_pending_id: shard.pending.keys().next().copied(),
        ..GroupSample::default()
    }
}
