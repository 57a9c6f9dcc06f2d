//! Checks the clients' observations against the write history in Redis.

use std::collections::BTreeMap;

use super::log::{Acknowledged, Observations, ReadInterval, Transition};
use super::plan::LEASE;
use crate::history::{History, Loss, Term};

/// Tolerance for the millisecond resolution of Redis timestamps.
const TOLERATED_US: u64 = 1_000;

/// A period in which two clients read the same shard.
#[derive(Clone, Debug)]
pub(crate) struct Overlap {
    pub(crate) first: ReadInterval,
    /// The interval with the later grant.
    pub(crate) second: ReadInterval,
    pub(crate) overlap_us: u64,
    /// `None` if the overlap is a violation.
    pub(crate) exemption: Option<Exemption>,
}

/// A documented case in which the protocol cannot prevent an overlap (protocol: "Metadata
/// correction").
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exemption {
    /// The shard was granted after Redis lost writes and before the loss was detected.
    GrantedBeforeDetection,
    /// One of the two grants was written by a master that had been replaced.
    SplitBrain,
}

/// A transition that was acknowledged and lost.
#[derive(Clone, Debug)]
pub(crate) struct LostTransition {
    pub(crate) transition: Transition,
    pub(crate) ack: Acknowledged,
    pub(crate) loss: Loss,
    /// Time from the new master's first write to the start of a correction, if one started in time.
    pub(crate) detected_after_us: Option<u64>,
    /// No client that saw the transition could report it in time (protocol: "Known limits").
    pub(crate) undetectable: bool,
}

#[derive(Debug)]
pub(crate) struct Verdict {
    pub(crate) history: History,
    pub(crate) acknowledged: usize,
    pub(crate) grants: usize,
    pub(crate) lost: Vec<LostTransition>,
    pub(crate) overlaps: Vec<Overlap>,
    pub(crate) violations: Vec<String>,
}

/// A master killed within this time of a write may not have sent the write to `MONITOR`.
const KILL_WINDOW_US: u64 = 1_000_000;

/// Treats unobserved transitions that were acknowledged around a master kill as lost.
///
/// If such a write in fact survived, later revisions show a gap, which is reported.
fn infer_unseen_writes(
    history: &mut History,
    observations: &Observations,
    wall_us: u64,
    master_kills_us: &[u64],
) {
    for (transition, ack) in &observations.acknowledged {
        let is_near_kill = |killed_us: &&u64| {
            ack.first_received_us + KILL_WINDOW_US > **killed_us
                && ack.first_received_us < **killed_us + KILL_WINDOW_US
        };
        let Some(&killed_us) = master_kills_us.iter().find(is_near_kill) else { continue };
        let next = history.terms.iter().position(|term| term.first_write_us > killed_us + wall_us);
        if let (false, Some(term)) = (history.written_us.contains_key(transition), next) {
            history.written_us.insert(transition.clone(), 0);
            history.lost.insert(transition.clone(), Loss::NotReplicated { term });
            history.terms[term].lost += 1;
            history.lost_writes += 1;
        }
    }
}

/// Runs all checks. `wall_us` is the offset of the servers' clock from the monotonic clock.
pub(crate) fn check(
    mut history: History,
    observations: &Observations,
    wall_us: u64,
    master_kills_us: &[u64],
) -> Verdict {
    infer_unseen_writes(&mut history, observations, wall_us, master_kills_us);
    let mut violations = history.contradictions.clone();
    let mut lost = Vec::new();
    for (transition, ack) in &observations.acknowledged {
        let Some(&written_us) = history.written_us.get(transition) else {
            violations.push(format!("acknowledged but never written: {transition:?} to {ack:?}"));
            continue;
        };
        if ack.first_received_us + wall_us + TOLERATED_US < written_us {
            violations.push(format!(
                "acknowledged before it was written at {written_us}: {transition:?} to {ack:?}"
            ));
        }
        if let Some(&loss) = history.lost.get(transition) {
            lost.push(lost_transition(&history, observations, wall_us, transition, ack, loss));
        }
    }
    for lost in lost.iter().filter(|lost| lost.detected_after_us.is_none() && !lost.undetectable) {
        let LostTransition { transition, ack, loss, .. } = lost;
        violations.push(format!("undetected loss ({loss:?}) of {transition:?}, acknowledged to {ack:?}"));
    }
    let overlaps = overlaps(&history, observations, wall_us);
    for overlap in &overlaps {
        let Overlap { first, second, overlap_us, exemption } = overlap;
        let description = format!("{overlap_us} µs: {first:?} and {second:?}");
        if exemption.is_none() {
            violations.push(format!("unexpected overlap of {description}"));
        } else if *overlap_us > u64::try_from(LEASE.as_micros()).unwrap() {
            violations.push(format!("overlap longer than a lease: {description}"));
        }
    }
    violations.extend(fencing_token_regressions(observations));
    if history.unseen > 0 {
        violations.push(format!("the monitor missed {} writes", history.unseen));
    }
    let acknowledged = observations.acknowledged.len();
    let grants = observations.acknowledged.values().map(|ack| ack.grants).sum();
    Verdict { history, acknowledged, grants, lost, overlaps, violations }
}

/// The time within which a correction must start.
///
/// Members heartbeat every 500 ms; the rest allows for slow machines and coordinator restarts.
fn detection_bound_us() -> u64 {
    u64::try_from((LEASE * 2).as_micros()).unwrap()
}

fn first_correction_us(history: &History, after_us: u64) -> Option<u64> {
    history.corrections.iter().map(|correction| correction.at_us).find(|&at_us| at_us >= after_us)
}

fn lost_transition(
    history: &History,
    observations: &Observations,
    wall_us: u64,
    transition: &Transition,
    ack: &Acknowledged,
    loss: Loss,
) -> LostTransition {
    let from_us = match loss {
        Loss::NotReplicated { term } => history.terms[term].first_write_us,
        Loss::ByReplacedMaster => history.written_us[transition],
    };
    let detected_after_us = first_correction_us(history, from_us)
        .map(|correction_us| correction_us - from_us)
        .filter(|after_us| *after_us <= detection_bound_us());
    let was_running =
        |reader| observations.ended.get(reader).is_none_or(|ended_us| ended_us + wall_us > from_us);
    // The reader's own heartbeat raises the version by one at most, so others had passed the lost one.
    let was_overtaken = |reader| {
        let seen = observations.acknowledged.iter().filter(|(_, later)| later.readers.contains(reader));
        let seen_since = seen.filter(|(later, _)| history.written_us.get(later) >= Some(&from_us));
        let first_version = seen_since.map(|(later, _)| later.version).min();
        ack.grants == 0 && first_version.is_some_and(|first| first.0 > transition.version.0 + 1)
    };
    LostTransition {
        transition: transition.clone(),
        ack: ack.clone(),
        loss,
        detected_after_us,
        undetectable: !ack.readers.iter().any(|reader| was_running(reader) && !was_overtaken(reader)),
    }
}

fn overlaps(history: &History, observations: &Observations, wall_us: u64) -> Vec<Overlap> {
    let mut by_shard: BTreeMap<u32, Vec<&ReadInterval>> = BTreeMap::new();
    for interval in &observations.intervals {
        by_shard.entry(interval.shard).or_default().push(interval);
    }
    let mut found = Vec::new();
    for intervals in by_shard.values_mut() {
        intervals.sort_by_key(|interval| (interval.from_us, interval.until_us));
        for (index, &one) in intervals.iter().enumerate() {
            let others = intervals[index + 1..].iter().take_while(|other| other.from_us < one.until_us);
            for &other in others.filter(|other| other.reader != one.reader) {
                let overlap_us = one.until_us.min(other.until_us) - other.from_us;
                if overlap_us <= TOLERATED_US {
                    continue;
                }
                let is_later = one.grant.sent_us > other.grant.sent_us;
                let (first, second) = if is_later { (other, one) } else { (one, other) };
                let exemption = exemption(history, wall_us, first, second);
                found.push(Overlap { first: first.clone(), second: second.clone(), overlap_us, exemption });
            }
        }
    }
    found
}

fn exemption(
    history: &History,
    wall_us: u64,
    first: &ReadInterval,
    second: &ReadInterval,
) -> Option<Exemption> {
    let by_old_master = |interval: &ReadInterval| {
        history.lost.get(&interval.grant.transition) == Some(&Loss::ByReplacedMaster)
    };
    if by_old_master(first) || by_old_master(second) {
        return Some(Exemption::SplitBrain);
    }
    // The first term has no predecessor.
    let is_in_window = |term: &Term| {
        // If no correction started within a lease, no client was left to report the loss.
        let lease_us = u64::try_from(LEASE.as_micros()).unwrap();
        let until_us = first_correction_us(history, term.first_write_us)
            .unwrap_or(u64::MAX)
            .min(term.first_write_us + lease_us);
        let (sent_us, received_us) = (second.grant.sent_us + wall_us, second.grant.received_us + wall_us);
        term.lost > 0 && sent_us <= until_us && received_us >= term.since_us
    };
    history.terms.iter().skip(1).any(is_in_window).then_some(Exemption::GrantedBeforeDetection)
}

/// Checks that a shard's fencing token increases with each grant, even after lost writes (protocol:
/// "Heartbeats").
fn fencing_token_regressions(observations: &Observations) -> Vec<String> {
    let mut by_shard: BTreeMap<u32, Vec<&ReadInterval>> = BTreeMap::new();
    for interval in &observations.intervals {
        by_shard.entry(interval.shard).or_default().push(interval);
    }
    let mut violations = Vec::new();
    for intervals in by_shard.values_mut() {
        intervals.sort_by_key(|interval| interval.grant.received_us);
        for pair in intervals.windows(2) {
            let (before, after) = (&pair[0].grant, &pair[1].grant);
            let is_other = pair[0].reader != pair[1].reader;
            // Concurrent requests have no defined order.
            let is_later = after.sent_us > before.received_us;
            let goes_back = after.fencing_token < before.fencing_token
                || (is_other && after.fencing_token == before.fencing_token);
            if is_later && goes_back {
                violations.push(format!("fencing token regressed: {:?}, then {:?}", pair[0], pair[1]));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rsc_protocol::{FencingToken, MetadataVersion};

    use super::super::log::Grant;
    use super::*;
    use crate::history::Correction;

    const LOST: Loss = Loss::NotReplicated { term: 1 };

    fn transition(version: u64) -> Transition {
        Transition { version: MetadataVersion(version), token: format!("token {version}") }
    }

    /// Versions 1 to 9, written at 1 s to 9 s. Version 5 is lost: the second master was promoted at
    /// 5.5 s and first wrote at 6 s.
    fn history(corrections_us: &[u64]) -> History {
        let written = |version| (transition(version), version * 1_000_000);
        History {
            terms: vec![
                Term { since_us: 0, first_write_us: 0, lost: 0 },
                Term { since_us: 5_500_000, first_write_us: 6_000_000, lost: 1 },
            ],
            corrections: corrections_us
                .iter()
                .map(|&at_us| Correction { at_us, is_restart: false })
                .collect(),
            durable: (1..10).filter(|version| *version != 5).map(transition).collect(),
            lost: [(transition(5), LOST)].into(),
            written_us: (1..10).map(written).collect(),
            ..History::default()
        }
    }

    fn interval(reader: &str, version: u64, from_us: u64, until_us: u64) -> ReadInterval {
        let grant = Grant {
            transition: transition(version),
            fencing_token: FencingToken(version),
            sent_us: from_us - 1_000,
            received_us: from_us,
        };
        ReadInterval { shard: 0, reader: Arc::from(reader), from_us, until_us, grant }
    }

    fn observations(intervals: &[ReadInterval]) -> Observations {
        let mut observations = Observations { intervals: intervals.to_vec(), ..Observations::default() };
        for interval in intervals {
            let ack = Acknowledged {
                first_received_us: interval.grant.received_us,
                readers: [Arc::clone(&interval.reader)].into(),
                grants: 1,
            };
            observations.acknowledged.insert(interval.grant.transition.clone(), ack);
        }
        observations
    }

    fn violations(history: History, intervals: &[ReadInterval]) -> Vec<String> {
        check(history, &observations(intervals), 0, &[]).violations
    }

    fn expect_one(found: &[String], about: &str) {
        assert!(found.len() == 1 && found[0].contains(about), "{about}: {found:#?}");
    }

    #[test]
    fn accepts_consecutive_readers() {
        let intervals = [interval("a", 1, 1_000_000, 2_000_000), interval("b", 2, 2_000_000, 3_000_000)];
        assert!(violations(history(&[]), &intervals).is_empty());
    }

    #[test]
    fn allows_overlap_only_after_undetected_loss() {
        let a = interval("a", 1, 1_000_000, 8_000_000);
        let before_the_loss = [a.clone(), interval("b", 3, 3_000_000, 4_000_000)];
        expect_one(&violations(history(&[6_500_000]), &before_the_loss), "unexpected overlap");
        let before_detection = [a.clone(), interval("b", 6, 6_300_000, 8_000_000)];
        assert!(violations(history(&[6_500_000]), &before_detection).is_empty());
        let after_detection = [a.clone(), interval("b", 7, 7_000_000, 8_000_000)];
        expect_one(&violations(history(&[6_500_000]), &after_detection), "unexpected overlap");
        let for_too_long = [interval("a", 1, 1_000_000, 20_000_000), interval("b", 6, 6_300_000, 20_000_000)];
        expect_one(&violations(history(&[6_500_000]), &for_too_long), "longer than a lease");
        let nothing_was_lost = History {
            terms: vec![Term { since_us: 0, first_write_us: 0, lost: 0 }; 2],
            ..history(&[6_500_000])
        };
        expect_one(&violations(nothing_was_lost, &before_detection), "unexpected overlap");
    }

    #[test]
    fn reports_undetected_loss() {
        let ack = [interval("a", 5, 5_000_000, 6_000_000)];
        assert!(violations(history(&[6_500_000]), &ack).is_empty());
        expect_one(&violations(history(&[]), &ack), "undetected loss");
        expect_one(&violations(history(&[5_900_000, 15_000_000]), &ack), "undetected loss");
        // A client that has already exited cannot report the loss.
        let mut observations = observations(&ack);
        observations.ended.insert(Arc::from("a"), 5_900_000);
        let verdict = check(history(&[]), &observations, 0, &[]);
        assert!(verdict.violations.is_empty() && verdict.lost[0].undetectable, "{verdict:?}");
    }

    #[test]
    fn allows_a_loss_without_grants_that_other_writes_have_overtaken() {
        for (next_version, lost_grants, expected_violations) in [(7, 0, 0), (6, 0, 1), (7, 1, 1)] {
            let lost = interval("a", 5, 5_000_000, 6_000_000);
            let mut observations = observations(&[lost, interval("a", next_version, 8_000_000, 9_000_000)]);
            observations.acknowledged.get_mut(&transition(5)).unwrap().grants = lost_grants;
            let found = check(history(&[]), &observations, 0, &[]).violations;
            assert_eq!(found.len(), expected_violations, "{next_version}, {lost_grants}: {found:?}");
        }
    }

    #[test]
    fn reports_acknowledgement_before_write() {
        let unknown = [interval("a", 12, 5_000_000, 6_000_000)];
        expect_one(&violations(history(&[]), &unknown), "never written");
        // Allowed if the master was killed at that moment.
        assert!(check(history(&[6_500_000]), &observations(&unknown), 0, &[5_000_100]).violations.is_empty());
        let early = [interval("a", 4, 3_900_000, 4_500_000)];
        expect_one(&violations(history(&[]), &early), "before it was written");
    }

    #[test]
    fn reports_fencing_token_regression() {
        let mut intervals = [interval("a", 1, 1_000_000, 2_000_000), interval("b", 2, 2_500_000, 3_000_000)];
        intervals[1].grant.fencing_token = FencingToken(1);
        expect_one(&violations(history(&[]), &intervals), "regressed");
    }
}
