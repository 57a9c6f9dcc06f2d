//! Crashes, restarts and pauses of coordinators.

use super::coordinator::Coordinator;
use super::plan::{ModelMutant, Mutant};
use super::world::{Event, World};

impl World {
    /// Crashes a coordinator, dropping its work, and schedules its restart.
    pub(crate) fn crash_coordinator(&mut self, index: usize) {
        self.generations += 1;
        let coordinator = &mut self.coordinators[index];
        coordinator.alive = false;
        coordinator.generation = self.generations;
        coordinator.txn = None;
        coordinator.queue.clear();
        let delay = self.rng.between(1, self.timing.lease * 2);
        self.schedule(self.now + delay, Event::StartCoordinator { coordinator: index });
    }

    /// Crashes the first running coordinator, unless it is the only one.
    pub(crate) fn crash_first_coordinator(&mut self) {
        let mut living = (0..self.coordinators.len()).filter(|index| self.coordinators[*index].alive);
        if let (Some(index), Some(_)) = (living.next(), living.next()) {
            self.log(|_| format!("coordinator {index} crashes together with Redis"));
            self.crash_coordinator(index);
        }
    }

    pub(crate) fn start_coordinator(&mut self, index: usize) {
        if self.coordinators[index].alive {
            return;
        }
        self.generations += 1;
        self.log(|_| format!("coordinator {index} starts"));
        self.coordinators[index] = Coordinator::new(self.generations, self.now, &self.timing);
        self.start_polling(index);
        // A new actor loads its group immediately.
        self.start_txn(index);
    }

    /// Schedules the supervisor's first poll.
    pub(crate) fn start_polling(&mut self, index: usize) {
        let generation = self.coordinators[index].generation;
        self.coordinators[index].grace.ignores_other_commits =
            self.plan.has_mutant(ModelMutant::OnlyOwnCommitsSeen);
        self.schedule(self.now + self.timing.lease / 3, Event::Poll { coordinator: index, generation });
    }

    pub(crate) fn pause_coordinator(&mut self, index: usize, length: i64) {
        let until = self.now + length;
        let coordinator = &mut self.coordinators[index];
        coordinator.paused_until = coordinator.paused_until.max(until);
        coordinator.grace.stalled(length, until);
    }

    #[must_use]
    pub(crate) fn core_mutant(&self) -> Option<rsc_core::mutants::Mutant> {
        match self.plan.mutant {
            Some(Mutant::Core(mutant)) => Some(mutant),
            _ => None,
        }
    }
}
