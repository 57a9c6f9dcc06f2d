//! The repeating schedule on which the demo's consumers start, leave and crash.

/// One of the demo's consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Member {
    A,
    B,
    C,
}

impl Member {
    pub(super) const ALL: [Member; 3] = [Member::A, Member::B, Member::C];

    /// Returns the member ID.
    pub(super) fn id(self) -> &'static str {
        match self {
            Member::A => "consumer-a",
            Member::B => "consumer-b",
            Member::C => "consumer-c",
        }
    }
}

/// A scheduled action on a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Start(Member),
    /// Leave the group gracefully.
    Leave(Member),
    /// Stop without notifying the coordinator.
    Crash(Member),
}

const FIRST_CYCLE_SECS: u64 = 8;
const CYCLE_SECS: u64 = 24;

/// Returns the step that is due `second` seconds into the demo.
///
/// After all consumers have started, each cycle lets one of them leave and another crash. The
/// crashed consumer restarts only after its lease has expired.
pub(super) fn step_at(second: u64) -> Option<Step> {
    let Some(since_first_cycle) = second.checked_sub(FIRST_CYCLE_SECS) else {
        return match second {
            0 => Some(Step::Start(Member::A)),
            2 => Some(Step::Start(Member::B)),
            4 => Some(Step::Start(Member::C)),
            _ => None,
        };
    };
    let cycle = since_first_cycle / CYCLE_SECS;
    let (leaving, crashing) = match cycle % 3 {
        0 => (Member::B, Member::C),
        1 => (Member::C, Member::A),
        _ => (Member::A, Member::B),
    };
    match since_first_cycle % CYCLE_SECS {
        0 => Some(Step::Leave(leaving)),
        5 => Some(Step::Start(leaving)),
        9 => Some(Step::Crash(crashing)),
        19 => Some(Step::Start(crashing)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_consumer_leaves_crashes_and_returns() {
        let steps: Vec<Step> = (0..FIRST_CYCLE_SECS + 3 * CYCLE_SECS).filter_map(step_at).collect();
        let mut running = BTreeSet::new();
        for step in &steps {
            let is_possible = match *step {
                Step::Start(member) => running.insert(member),
                Step::Leave(member) | Step::Crash(member) => running.remove(&member),
            };
            assert!(is_possible, "{step:?} in {steps:?}");
        }
        assert_eq!(BTreeSet::from_iter(&steps).len(), 9, "{steps:?}");
        assert_eq!(running.len(), Member::ALL.len());
    }
}
