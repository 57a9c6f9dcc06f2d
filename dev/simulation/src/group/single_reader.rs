//! The main invariant: no two consumers believe they may read the same shard.
//!
//! The specification lists a few cases in which a bounded overlap cannot be prevented (protocol:
//! "Metadata correction"). This module recognises them and checks the bounds.

use super::coordinators::Heartbeat;
use super::world::World;
use crate::common::actor::ActorWorld;
use crate::common::consumer::Process;

/// A rollback or key loss in Redis.
#[derive(Clone, Debug)]
pub(crate) struct WriteLoss {
    pub(crate) at: i64,
    /// When a metadata correction next started or restarted.
    pub(crate) detected_at: Option<i64>,
}

/// A forward jump of Redis time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockJump {
    pub(crate) at: i64,
    /// Size of the jump in milliseconds.
    pub(crate) by: i64,
}

/// A committed grant.
#[derive(Clone, Debug)]
pub(crate) struct Grant {
    pub(crate) shard: u32,
    pub(crate) member: String,
    pub(crate) at: i64,
    /// The granting instance could not have detected a recent clock jump.
    pub(crate) missed_clock_jump: bool,
}

/// Two processes reading one shard in a case that the specification allows.
#[derive(Clone, Debug)]
pub(crate) struct AllowedOverlap {
    pub(crate) shard: u32,
    /// The process indexes.
    pub(crate) pair: (usize, usize),
    pub(crate) since: i64,
    /// The time by which the overlap must end.
    pub(crate) until: i64,
}

/// Two processes that use the same shard.
struct Overlap {
    shard: u32,
    /// The process indexes, the lower one first.
    pair: (usize, usize),
    /// Whether both read new messages. Otherwise at least one is only draining.
    both_read: bool,
}

/// Returns the overlaps that exist at `at`.
fn overlaps(processes: &[Process], at: i64) -> Vec<Overlap> {
    let mut readers: Vec<(u32, usize, bool)> = Vec::new();
    let mut overlaps = Vec::new();
    for (index, process) in processes.iter().enumerate() {
        for (shard, reading) in process.active_shards(at) {
            for (other_shard, other, other_reading) in &readers {
                if *other_shard == shard {
                    overlaps.push(Overlap {
                        shard,
                        pair: (*other, index),
                        both_read: reading && *other_reading,
                    });
                }
            }
            readers.push((shard, index, reading));
        }
    }
    overlaps
}

impl World {
    /// Reports any new overlap that is not one of the documented cases.
    pub(crate) fn check_single_reader(&mut self) {
        for Overlap { shard, pair: (one, other), .. } in overlaps(&self.processes, self.now) {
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
                        format!("shard {shard} is read by {one} and {other}: allowed until {until}")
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

    /// Returns when the overlap must end, or `None` if it is not allowed at all.
    fn overlap_deadline(&self, shard: u32, one: usize, other: usize) -> Option<i64> {
        let first = &self.processes[one];
        let second = &self.processes[other];
        let lease = self.timing.longest_lease;
        if first.member == second.member
            && !first.kind.has_instance()
            && !second.kind.has_instance()
            && (first.is_ambiguous || second.is_ambiguous)
        {
            return Some(i64::MAX);
        }
        // The coordinator attributes a duplicate's leave or release to the other process.
        if self.has_ambiguous_duplicate(one) || self.has_ambiguous_duplicate(other) {
            return Some(self.now + lease);
        }
        // A grant between a loss and its detection may overlap for one lease after the loss.
        let latest = |member: &str| {
            self.grants.iter().rev().find(|grant| grant.shard == shard && grant.member == member)
        };
        let grants: Vec<&Grant> = latest(first.member).into_iter().chain(latest(second.member)).collect();
        let by_loss = grants.iter().filter_map(|grant| self.undetected_loss_deadline(grant.at));
        // So may a response that repeats a grant which the rollback restored.
        let started = [first, second].into_iter().filter_map(|process| process.started.get(&shard));
        let by_repetition = started.filter_map(|at| self.undetected_loss_deadline(*at));
        // So may a grant by an instance that started too late to see a clock jump.
        let by_jump = grants.iter().filter(|grant| grant.missed_clock_jump).filter_map(|grant| {
            self.jumps.iter().filter(|jump| grant.at >= jump.at).map(|jump| jump.at + lease).max()
        });
        let by_small_jumps = self.small_jump_deadline(shard, first, second);
        // A stale heartbeat may release a shard that its sender reads until its lease ends.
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

    /// Returns the time one lease after the last write loss that was still undetected at `at`.
    fn undetected_loss_deadline(&self, at: i64) -> Option<i64> {
        let is_undetected =
            |loss: &&WriteLoss| at >= loss.at && loss.detected_at.is_none_or(|detected| at <= detected);
        self.losses.iter().filter(is_undetected).map(|loss| loss.at + self.timing.longest_lease).max()
    }

    /// Tracks heartbeats that were sent before the last write loss and have no sequence number.
    ///
    /// Once the metadata reaches their version again, the coordinator cannot tell that they are
    /// stale.
    pub(crate) fn track_stale_heartbeats(&mut self, heartbeats: &[Heartbeat]) {
        let Some(last) = self.losses.last().map(|loss| loss.at) else { return };
        for heartbeat in heartbeats {
            let process = &self.processes[heartbeat.process];
            if heartbeat.sent_at < last && !process.kind.has_sequence() {
                self.stale_heartbeats.push((process.member, self.now));
            }
        }
    }

    /// Allows for undetected clock jumps of up to a tenth of a lease (ADR 0003).
    ///
    /// They only affect clients that use their configured lease instead of the shorter one in the
    /// response.
    fn small_jump_deadline(&self, shard: u32, first: &Process, second: &Process) -> Option<i64> {
        let since = |process: &Process| process.started.get(&shard).copied();
        let former = if since(first) < since(second) { first } else { second };
        let tenth = self.timing.lease / 10;
        let unnoticed = self.recent_clock_gain(self.now, |jump| jump.by <= tenth).min(tenth);
        (former.uses_configured_lease() && unnoticed > 0).then_some(self.now + unnoticed)
    }

    /// Whether another process has the same member ID and cannot be distinguished from this one.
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

    /// Checks that allowed overlaps end in time. A process that is only draining does not count,
    /// because it reads no new messages.
    pub(crate) fn check_overlap_deadlines(&mut self) {
        if self.allowed_overlaps.is_empty() {
            return;
        }
        let current = overlaps(&self.processes, self.now);
        // Another loss during an overlap extends its deadline.
        let lease = self.timing.longest_lease;
        for overlap in &mut self.allowed_overlaps {
            let lost = self.losses.iter().filter(|loss| loss.at >= overlap.since && loss.at <= overlap.until);
            overlap.until = lost.map(|loss| loss.at + lease).fold(overlap.until, i64::max);
        }
        let ongoing = |overlap: &AllowedOverlap| {
            current.iter().find(|found| found.shard == overlap.shard && found.pair == overlap.pair)
        };
        let too_long = self.allowed_overlaps.iter().find(|overlap| {
            self.now > overlap.until && ongoing(overlap).is_some_and(|found| found.both_read)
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
