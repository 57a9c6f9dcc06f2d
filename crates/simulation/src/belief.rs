//! The main invariant, on what consumers believe: no shard is read by two of them, but as documented.

use crate::check::{self, AllowedOverlap, Grant, WriteLoss};
use crate::coordinator::Job;
use crate::process::Process;
use crate::world::World;

impl World {
    /// No shard is read by two processes that believe in their lease.
    pub(crate) fn check_single_reader(&mut self) {
        for (shard, one, other, _) in check::overlaps(&self.processes, self.now) {
            let is_allowed = self
                .allowed_overlaps
                .iter()
                .any(|overlap| overlap.shard == shard && overlap.pair == (one, other));
            if is_allowed {
                continue;
            }
            match self.overlap_deadline(shard, one, other) {
                Some(until) => {
                    self.allowed_overlap_count += 1;
                    self.log(|_| {
                        format!("shard {shard} is read by {one} and {other}: excused until {until}")
                    });
                    let since = self.now;
                    self.allowed_overlaps.push(AllowedOverlap { shard, pair: (one, other), since, until });
                }
                None => self.report_violation(format!(
                    "one-reader: shard {shard} is read by processes {one} and {other}"
                )),
            }
        }
    }

    /// Until when two may read one shard, if that is one of the cases that remain (protocol 5, *What
    /// remains*).
    fn overlap_deadline(&self, shard: u32, one: usize, other: usize) -> Option<i64> {
        let (first, second) = (&self.processes[one], &self.processes[other]);
        let lease = self.timing.lease;
        if first.member == second.member
            && !first.kind.has_instance()
            && !second.kind.has_instance()
            && (first.is_ambiguous || second.is_ambiguous)
        {
            return Some(i64::MAX);
        }
        // What its twin says is taken for its own word: that it left, that it gave a shard back.
        if self.has_ambiguous_duplicate(one) || self.has_ambiguous_duplicate(other) {
            return Some(self.now + lease);
        }
        // A grant made between a loss and its first sign, for at most one lease of the party that was lost.
        let latest = |member: &str| {
            self.grants.iter().rev().find(|grant| grant.shard == shard && grant.member == member)
        };
        let grants: Vec<&Grant> = latest(first.member).into_iter().chain(latest(second.member)).collect();
        let by_loss = grants.iter().filter_map(|grant| {
            let is_undetected = |loss: &&WriteLoss| {
                grant.at >= loss.at && loss.detected_at.is_none_or(|detected| grant.at <= detected)
            };
            self.losses.iter().filter(is_undetected).map(|loss| loss.at + lease).max()
        });
        // The same by an answer that repeats a grant which the record has again.
        let started = [first, second].into_iter().filter_map(|process| process.started.get(&shard));
        let by_repetition = started.filter_map(|at| {
            let is_undetected =
                |loss: &&WriteLoss| *at >= loss.at && loss.detected_at.is_none_or(|detected| *at <= detected);
            self.losses.iter().filter(is_undetected).map(|loss| loss.at + lease).max()
        });
        // A grant by an instance that cannot know that time has jumped.
        let by_jump = grants.iter().filter(|grant| grant.missed_clock_jump).filter_map(|grant| {
            self.jumps.iter().filter(|jump| grant.at >= jump.at).map(|jump| jump.at + lease).max()
        });
        let by_small_jumps = self.small_jump_deadline(shard, first, second);
        // What a message of a lost history gave back is read on until the lease of who had sent it is over.
        let stale_heartbeats = self
            .stale_heartbeats
            .iter()
            .rev()
            .find(|(member, _)| [first.member, second.member].contains(member));
        let by_stale_heartbeats = stale_heartbeats.map(|(_, at)| at + lease);
        let deadlines = by_stale_heartbeats
            .into_iter()
            .chain(by_loss.chain(by_repetition))
            .chain(by_jump)
            .chain(by_small_jumps);
        deadlines.max().filter(|until| *until > self.now)
    }

    /// A message that was sent before Redis lost writes and arrives when the record has reached its version again looks
    /// like a present one, unless it carries a sequence: nothing else tells how old it is.
    pub(crate) fn track_stale_heartbeats(&mut self, jobs: &[Job]) {
        let Some(last) = self.losses.last().map(|loss| loss.at) else { return };
        let stale_heartbeats = jobs.iter().filter(|job| job.sent_at < last);
        let stale_heartbeats =
            stale_heartbeats.map(|job| &self.processes[job.process]).filter(|it| !it.kind.has_sequence());
        let stale_heartbeats: Vec<_> = stale_heartbeats.map(|process| (process.member, self.now)).collect();
        self.stale_heartbeats.extend(stale_heartbeats);
    }

    /// Who counts the whole lease by its own configuration reads so much longer than its recorded lease as Redis
    /// time has gained unnoticed, a tenth of a lease at most (ADR 0012). Who counts the lease that it was told
    /// does not.
    fn small_jump_deadline(&self, shard: u32, first: &Process, second: &Process) -> Option<i64> {
        let since = |process: &Process| process.started.get(&shard).copied();
        let former = if since(first) < since(second) { first } else { second };
        let tenth = self.timing.lease / 10;
        let unnoticed = self.recent_clock_gain(|jump| jump.by <= tenth).min(tenth);
        (former.uses_configured_lease() && unnoticed > 0).then_some(self.now + unnoticed)
    }

    /// Whether a process shares its id with another that cannot be told from it (protocol 5, *What remains*).
    fn has_ambiguous_duplicate(&self, index: usize) -> bool {
        let process = &self.processes[index];
        let is_duplicate = |(other, duplicate): (usize, &Process)| {
            other != index
                && duplicate.member == process.member
                && duplicate.has_joined
                && !duplicate.kind.has_instance()
                && (duplicate.is_ambiguous || process.is_ambiguous)
        };
        !process.kind.has_instance() && self.processes.iter().enumerate().any(is_duplicate)
    }

    /// An excused overlap of two readers ends in time. (Who only drains any more has been told to stop, and
    /// reads nothing new: protocol 5.)
    pub(crate) fn check_overlap_deadlines(&mut self) {
        if self.allowed_overlaps.is_empty() {
            return;
        }
        let now = check::overlaps(&self.processes, self.now);
        // A loss in the middle of such an overlap makes one of the two a party of a lost future.
        let lease = self.timing.lease;
        for overlap in &mut self.allowed_overlaps {
            let lost = self.losses.iter().filter(|loss| loss.at >= overlap.since && loss.at <= overlap.until);
            overlap.until = lost.map(|loss| loss.at + lease).fold(overlap.until, i64::max);
        }
        let ongoing = |overlap: &AllowedOverlap| {
            now.iter()
                .find(|(shard, one, other, _)| *shard == overlap.shard && (*one, *other) == overlap.pair)
        };
        let too_long = self.allowed_overlaps.iter().find(|overlap| {
            self.now > overlap.until && ongoing(overlap).is_some_and(|(_, _, _, both_read)| *both_read)
        });
        if let Some(overlap) = too_long {
            let message = format!(
                "one-reader: shard {} is read by processes {:?} for longer than a lease",
                overlap.shard, overlap.pair
            );
            self.report_violation(message);
        }
        self.allowed_overlaps.retain(|overlap| ongoing(overlap).is_some());
    }
}
