//! Starts, stops and crashes the demo consumers on a repeating schedule.

use std::time::Instant;

use rsc_client::state::Settings;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::board::{Board, EventKind, EventLine};
use super::consumer::{Consumer, Report};
use super::traffic::Traffic;

/// Member ids of the demo consumers.
pub(crate) const NAMES: [&str; 3] = ["consumer-a", "consumer-b", "consumer-c"];

/// A scheduled action on a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Start,
    /// Leave the group gracefully.
    Leave,
    /// Abort without notifying the coordinator.
    Crash,
}

/// Entries are `(second, step, consumer index)`.
const STARTUP_STEPS: [(u64, Step, usize); 3] =
    [(0, Step::Start, 0), (2, Step::Start, 1), (4, Step::Start, 2)];
const FIRST_CYCLE_SECS: u64 = 8;
const CYCLE_SECS: u64 = 24;

/// Returns the steps due at `second`. A crashed consumer restarts only after its lease expires.
pub(crate) fn steps_at(second: u64) -> Vec<(Step, usize)> {
    let startup =
        STARTUP_STEPS.iter().filter(|(at, ..)| *at == second).map(|(_, step, index)| (*step, *index));
    let Some(since) = second.checked_sub(FIRST_CYCLE_SECS) else {
        return startup.collect();
    };
    let cycle = usize::try_from(since / CYCLE_SECS).unwrap_or(0);
    let (leaver, crasher) = ((cycle + 1) % NAMES.len(), (cycle + 2) % NAMES.len());
    let step = match since % CYCLE_SECS {
        0 => Some((Step::Leave, leaver)),
        5 => Some((Step::Start, leaver)),
        9 => Some((Step::Crash, crasher)),
        19 => Some((Step::Start, crasher)),
        _ => None,
    };
    startup.chain(step).collect()
}

struct ConsumerTask {
    leave: watch::Sender<bool>,
    task: JoinHandle<()>,
}

/// The running consumers.
pub(crate) struct ConsumerPool {
    group_url: String,
    http: reqwest::Client,
    settings: Settings,
    traffic: Option<Traffic>,
    reports: mpsc::UnboundedSender<Report>,
    running: [Option<ConsumerTask>; NAMES.len()],
}

impl ConsumerPool {
    /// Creates an empty pool. `traffic` is `None` when the demo runs without Redis.
    pub(crate) fn new(
        group_url: String,
        http: reqwest::Client,
        settings: Settings,
        traffic: Option<Traffic>,
        reports: mpsc::UnboundedSender<Report>,
    ) -> Self {
        ConsumerPool { group_url, http, settings, traffic, reports, running: [const { None }; NAMES.len()] }
    }

    /// Applies `step` to a consumer, unless the consumer is already in the resulting state.
    pub(crate) fn perform(&mut self, step: Step, index: usize, board: &mut Board) -> Option<EventLine> {
        match step {
            Step::Start => {
                self.start(index, board);
                None
            }
            Step::Leave => self.leave(index),
            Step::Crash => self.crash(index, board),
        }
    }

    fn is_running(&self, index: usize) -> bool {
        self.running[index].as_ref().is_some_and(|running| !running.task.is_finished())
    }

    fn start(&mut self, index: usize, board: &mut Board) {
        if self.is_running(index) {
            return;
        }
        let consumer = Consumer {
            index,
            generation: board.started(index),
            member_id: NAMES[index],
            url: format!("{}/members/{}/heartbeat", self.group_url, NAMES[index]),
            http: self.http.clone(),
            traffic: self.traffic.clone(),
            reports: self.reports.clone(),
        };
        let (leave, leave_requested) = watch::channel(false);
        let task = tokio::spawn(consumer.run(self.settings.clone(), leave_requested));
        self.running[index] = Some(ConsumerTask { leave, task });
    }

    fn leave(&mut self, index: usize) -> Option<EventLine> {
        let running = self.running[index].as_ref().filter(|running| !running.task.is_finished())?;
        running.leave.send_replace(true);
        let text = format!("{} is leaving and draining its shards", NAMES[index]);
        Some(EventLine::new(EventKind::Left, text))
    }

    fn crash(&mut self, index: usize, board: &mut Board) -> Option<EventLine> {
        let running = self.running[index].take().filter(|running| !running.task.is_finished())?;
        running.task.abort();
        Some(board.crashed(index, Instant::now()))
    }

    pub(crate) fn leave_all(&mut self) {
        for running in self.running.iter().flatten() {
            running.leave.send_replace(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_consumer_leaves_crashes_and_returns() {
        let mut running = [false; NAMES.len()];
        let mut seen = std::collections::BTreeSet::new();
        for second in 0..FIRST_CYCLE_SECS + 3 * CYCLE_SECS {
            for (step, index) in steps_at(second) {
                assert_eq!(running[index], step != Step::Start, "second {second}: {step:?} {index}");
                running[index] = step == Step::Start;
                seen.insert((format!("{step:?}"), index));
            }
        }
        assert_eq!(seen.len(), 9, "{seen:?}");
        assert!(running.iter().all(|running| *running));
    }
}
