//! Executes the resize planner's actions one at a time.

use std::collections::{BTreeMap, VecDeque};

use rsc_group_core::resize::{Action, DrainCheck, Plan};

use super::streams::{Failure, Stream};

/// Runs up to `actions` actions under traffic, consuming and advancing time while waiting.
///
/// Returns false if the stream settled first.
pub fn run_with_traffic(stream: &mut Stream, driver: &mut Driver, actions: usize) -> bool {
    let mut done = 0;
    for _ in 0..1_000 {
        if done == actions {
            return true;
        }
        stream.traffic();
        match driver.step(stream).unwrap() {
            None => done += 1,
            Some(next) if next.is_settled() => return false,
            Some(_) => {
                stream.consume();
                stream.advance(7_000);
            }
        }
    }
    panic!("stream did not settle: {:#?}", stream.plan(&BTreeMap::new()));
}

/// One coordinator instance's in-memory resize state. Drop it to simulate a crash.
#[derive(Clone, Default)]
pub struct Driver {
    checks: BTreeMap<u32, DrainCheck>,
    queue: VecDeque<Action>,
    /// Applies each step twice to check idempotence.
    pub twice: bool,
    pub last_action: Option<Action>,
}

impl Driver {
    pub fn twice() -> Self {
        Driver { twice: true, ..Driver::default() }
    }

    /// Executes one action, or returns the plan if it has none.
    pub fn step(&mut self, stream: &mut Stream) -> Result<Option<Plan>, Failure> {
        if self.queue.is_empty() {
            let next = stream.plan(&self.checks);
            if next.actions.is_empty() {
                self.checks.clear();
                return Ok(Some(next));
            }
            self.queue.extend(next.actions);
        }
        let action = self.queue.pop_front().unwrap();
        let result = self.execute(stream, &action);
        self.last_action = Some(action);
        if result.is_err() {
            *self = Driver { twice: self.twice, ..Driver::default() };
        }
        result.map(|()| None)
    }

    pub fn plan(&self, stream: &Stream) -> Plan {
        stream.plan(&self.checks)
    }

    pub fn is_idle(&self) -> bool {
        self.checks.is_empty() && self.queue.is_empty()
    }

    pub fn next_action(&self) -> Option<&Action> {
        self.queue.front()
    }

    fn execute(&mut self, stream: &mut Stream, action: &Action) -> Result<(), Failure> {
        match action {
            Action::CheckDrained(shards) => self.checks.extend(stream.check_drained(shards)),
            Action::RaiseFences { .. } | Action::ReadFences(_) => {}
            Action::Delete(shards) => self.checks.extend(stream.delete(shards)),
            Action::Provision { group, shards } => {
                self.checks.clear();
                stream.provision(group, shards)?;
            }
            Action::Step { group, resharding_id, step } => {
                self.checks.clear();
                stream.step(group, resharding_id, step.clone())?;
                if self.twice {
                    let before = (stream.versions(), stream.loaded());
                    stream.step(group, resharding_id, step.clone())?;
                    assert_eq!((stream.versions(), stream.loaded()), before, "{} again", step.name());
                }
            }
        }
        Ok(())
    }

    /// Runs until the plan has no actions.
    pub fn run(&mut self, stream: &mut Stream) -> Result<Plan, Failure> {
        for _ in 0..1_000 {
            if let Some(next) = self.step(stream)? {
                return Ok(next);
            }
        }
        panic!("stream did not settle: {:#?}", stream.plan(&self.checks));
    }
}
