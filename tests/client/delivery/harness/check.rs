//! Compares what was published with what the logs tell.
//!
//! What must hold, whatever was killed:
//!
//! 1. Every record that Redis has taken was handled. (That it was also acknowledged is asked of Redis: nothing is pending in the end.)
//! 2. Within each shard the first deliveries of the records come in the order of their ids. There is no exception: what a dead process had
//!    read ahead is taken over before anything new is read, and what failed was delivered in its turn before.
//! 3. A record that is delivered again has a reason. Its delivery before
//!    - failed and said so, or
//!    - was in a process that was killed, and Redis had the record pending under that process's names when it was dead, or
//!    - was in a shard that the log calls lost. Such records are the last ones of that shard's time there, for acknowledgements
//!      are sent in order, and all in all no more than the process says it could not acknowledge, and one in a handler for each loss.
//! 4. The n-th delivery has a delivery count of n at least.
//! 5. The times of a shard at its members follow each other: a later one has a higher fencing token from its first moment, and begins
//!    after the one before was revoked, or killed; one that was lost has had its last record before, but for one that was on its way into the
//!    handler when the process was stopped. A shard that is given back may return to the very member at once, under the same token: the
//!    coordinator had changed its mind before it heard that it was given back.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::lives::{HandlerCall, Id, Outcome, ProcessExit, ProcessHistory, Session, SessionEnd};
use super::publisher::Published;

/// So many of a kind are shown.
const MAX_SHOWN: usize = 20;

/// Figures, and what must not be.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings {
    pub(crate) messages: usize,
    pub(crate) late: usize,
    pub(crate) deliveries: u64,
    /// Deliveries beyond the first of a record, by reason.
    pub(crate) after_failure: u64,
    pub(crate) after_kill: u64,
    pub(crate) after_loss: u64,
    /// Records that were handled to the end more than once.
    pub(crate) handled_again: usize,
    pub(crate) kills: usize,
    /// What was pending under their names when they were dead.
    pub(crate) in_flight_at_kills: usize,
    pub(crate) losses: usize,
    pub(crate) refused_acks: u64,
    pub(crate) sessions: usize,
    /// Deliveries that say that they are not the first.
    pub(crate) counted_again: u64,
    pub(crate) violations: Vec<String>,
}

impl Findings {
    /// Deliveries beyond the first of a record.
    pub(crate) fn duplicates(&self) -> u64 {
        self.after_failure + self.after_kill + self.after_loss
    }

    /// Fails when something was found.
    pub(crate) fn assert_no_violations(&self) {
        let shown = &self.violations[..self.violations.len().min(MAX_SHOWN)];
        assert!(shown.is_empty(), "{} violations, such as {shown:#?}", self.violations.len());
    }
}

#[derive(Clone, Copy, Default)]
struct Count {
    delivered: u8,
    handled: u8,
}

/// The time of a shard at a member of a process.
#[derive(Clone, Copy)]
struct Ownership<'l> {
    /// Where the process stands among the lives.
    process: usize,
    history: &'l ProcessHistory,
    session: &'l Session,
}

impl Ownership<'_> {
    fn describe(&self) -> String {
        let Session { member, shard, tokens, .. } = self.session;
        format!("shard {shard} at {member} (process {}, tokens {tokens:?})", self.process)
    }

    /// Until when the shard was in use here.
    fn until_us(&self) -> u64 {
        match (self.session.end, &self.history.end) {
            (Some((SessionEnd::Revoked, at_us)), _) => at_us,
            (None, ProcessExit::Killed { at_us, .. }) => *at_us,
            // A process may stand still between the look at its lease and the line about one record.
            _ => self.session.delivered_us.1,
        }
    }
}

/// What was delivered again, and what had become of it before.
#[derive(Default)]
struct Redeliveries {
    /// The delivery before, of those that come again.
    before: HashMap<u32, (usize, Outcome)>,
    /// By visit: those whose shard was lost there.
    lost: BTreeMap<usize, BTreeSet<Id>>,
}

/// Compares.
pub(crate) fn check(histories: &[ProcessHistory], published: &Published) -> Findings {
    let mut findings = Findings {
        messages: published.accepted.iter().filter(|accepted| **accepted).count(),
        late: published.late.len(),
        ..Findings::default()
    };
    for (process, history) in histories.iter().enumerate() {
        findings.refused_acks += history.refused_acks;
        if let ProcessExit::Killed { in_flight, .. } = &history.end {
            findings.kills += 1;
            findings.in_flight_at_kills += in_flight.len();
        }
        let describe = |text: &String| format!("process {process}, {}: {text}", history.name);
        findings.violations.extend(history.log_errors.iter().map(describe));
    }
    let counts = count(histories, published, &mut findings);
    let mut ownerships: Vec<Ownership<'_>> = Vec::new();
    for (process, history) in histories.iter().enumerate() {
        ownerships.extend(history.sessions.iter().map(|session| Ownership { process, history, session }));
    }
    ownerships.sort_by_key(|ownership| {
        (ownership.session.shard, ownership.session.tokens, ownership.session.assigned_us)
    });
    findings.sessions = ownerships.len();
    check_exclusive_ownership(&ownerships, &mut findings);
    check_deliveries(&ownerships, &counts, &mut findings);
    findings
}

/// How often each record was delivered and handled; finds what nobody handled.
fn count(histories: &[ProcessHistory], published: &Published, findings: &mut Findings) -> Vec<Count> {
    let mut counts = vec![Count::default(); published.accepted.len()];
    for call in histories.iter().flat_map(|history| &history.sessions).flat_map(|session| &session.calls) {
        findings.deliveries += 1;
        findings.counted_again += u64::from(call.deliveries != 1);
        let Some(count) = counts.get_mut(at(call.sequence)) else {
            findings.violations.push(format!("{call:?} was never published"));
            continue;
        };
        count.delivered = count.delivered.saturating_add(1);
        count.handled = count.handled.saturating_add(u8::from(call.outcome == Outcome::Handled));
    }
    let late: BTreeSet<usize> = published.late.iter().map(|number| at(*number)).collect();
    for (number, (count, accepted)) in counts.iter().zip(&published.accepted).enumerate() {
        findings.handled_again += usize::from(count.handled > 1);
        if *accepted && count.handled == 0 && !late.contains(&number) {
            findings.violations.push(format!("record {number} is lost: delivered {} times", count.delivered));
        }
    }
    counts
}

fn at(sequence: u32) -> usize {
    usize::try_from(sequence).unwrap()
}

/// Point 5.
fn check_exclusive_ownership(ownerships: &[Ownership<'_>], findings: &mut Findings) {
    for ownership in ownerships {
        findings.losses += usize::from(ownership.session.end.is_some_and(|(end, _)| end == SessionEnd::Lost));
        if ownership.session.end.is_none() && matches!(ownership.history.end, ProcessExit::Stopped) {
            findings.violations.push(format!("{} has no end", ownership.describe()));
        }
    }
    for pair in ownerships.windows(2).filter(|pair| pair[0].session.shard == pair[1].session.shard) {
        let (before, after) = (&pair[0], &pair[1]);
        // The same grant once more: it was given back before the coordinator heard of it, or lost and joined again before anything
        // was reported as owned (protocol 4.1 rule 6, the same join again). Nobody had it in between, or its token would be higher.
        let returns = before.process == after.process
            && before.session.member == after.session.member
            && before.session.end.is_some();
        let is_higher = after.session.tokens.0 > before.session.tokens.1
            || (returns && after.session.tokens.0 == before.session.tokens.1);
        if !is_higher || after.session.assigned_us < before.until_us() {
            let overlap_us = before.until_us().saturating_sub(after.session.assigned_us);
            let (before, after) = (before.describe(), after.describe());
            findings.violations.push(format!("two readers for {overlap_us} µs: {before}, {after}"));
        }
    }
}

/// Points 2 to 4.
fn check_deliveries(ownerships: &[Ownership<'_>], counts: &[Count], findings: &mut Findings) {
    let mut redeliveries = Redeliveries::default();
    let mut seen: HashMap<u32, u8> = HashMap::new();
    let mut highest: Option<(u32, Id)> = None;
    for (index, ownership) in ownerships.iter().enumerate() {
        let shard = ownership.session.shard;
        for call in &ownership.session.calls {
            let is_redelivered = counts.get(at(call.sequence)).is_some_and(|count| count.delivered > 1);
            let nth = if is_redelivered { seen.entry(call.sequence).or_default() } else { &mut 0 };
            *nth = nth.saturating_add(1);
            if call.deliveries < *nth {
                findings.violations.push(format!("{call:?} is delivery {nth}: {}", ownership.describe()));
            }
            if *nth == 1 {
                if highest.is_some_and(|(at, id)| at == shard && id >= call.id()) {
                    let describe = ownership.describe();
                    findings.violations.push(format!("{call:?} comes after {highest:?}: {describe}"));
                }
                highest = Some((shard, call.id()));
            }
            if is_redelivered
                && let Some((before, outcome)) =
                    redeliveries.before.insert(call.sequence, (index, call.outcome))
            {
                check_redelivery(ownerships, &mut redeliveries, findings, call, (before, outcome), index);
            }
        }
    }
    check_losses(ownerships, &redeliveries, findings);
}

/// Point 3, one delivery.
fn check_redelivery(
    ownerships: &[Ownership<'_>],
    redeliveries: &mut Redeliveries,
    findings: &mut Findings,
    call: &HandlerCall,
    (before, outcome): (usize, Outcome),
    now: usize,
) {
    let Ownership { history, session, .. } = ownerships[before];
    let is_elsewhere = before != now;
    match (&history.end, session.end) {
        _ if outcome == Outcome::Failed => findings.after_failure += 1,
        (_, Some((SessionEnd::Lost, _))) if is_elsewhere => {
            findings.after_loss += 1;
            redeliveries.lost.entry(before).or_default().insert(call.id());
        }
        (ProcessExit::Killed { in_flight, .. }, None)
            if is_elsewhere && in_flight.contains(&(session.shard, call.id())) =>
        {
            findings.after_kill += 1;
        }
        _ => {
            let (before, now) = (ownerships[before].describe(), ownerships[now].describe());
            findings.violations.push(format!("{call:?} comes again without a reason: {before}, then {now}"));
        }
    }
}

/// Point 3, what was lost.
fn check_losses(ownerships: &[Ownership<'_>], redeliveries: &Redeliveries, findings: &mut Findings) {
    let mut by_process = BTreeMap::<usize, u64>::new();
    for (index, ids) in &redeliveries.lost {
        let ownership = &ownerships[*index];
        *by_process.entry(ownership.process).or_default() += u64::try_from(ids.len()).unwrap();
        let handled = ownership.session.calls.iter().filter(|call| call.outcome != Outcome::Failed);
        let unexpected = handled.skip_while(|call| !ids.contains(&call.id()));
        let unexpected = unexpected.filter(|call| !ids.contains(&call.id())).count();
        if unexpected > 0 {
            let describe = ownership.describe();
            findings
                .violations
                .push(format!("{describe}: {unexpected} were acknowledged after others that were not"));
        }
    }
    for (process, repeated) in by_process {
        let history = ownerships.iter().find(|ownership| ownership.process == process).unwrap().history;
        let is_lost = |session: &&Session| session.end.is_some_and(|(end, _)| end == SessionEnd::Lost);
        let losses = u64::try_from(history.sessions.iter().filter(is_lost).count()).unwrap();
        if repeated > history.refused_acks + losses {
            let refused = history.refused_acks;
            findings.violations.push(format!(
                "{}: {repeated} came again after {losses} losses, and {refused} were not acknowledged",
                history.name
            ));
        }
    }
}
