//! Keeps crash suspects apart among all consumers of the process (protocol: "Retries").
//!
//! A crash ends the handlers of every stream, so a message runs alone only if the other consumers run
//! nothing either. Each consumer publishes what its scheduler is doing, with the time at which that stops
//! counting. One that hangs or has stopped therefore cannot hold up the others for ever.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedMutexGuard};

use crate::clock::Clock;
use crate::consumer::schedule::Occupancy;

/// With its process ID, because a forked child has none of its parent's consumers.
static PROCESS: Mutex<Option<(u32, Arc<Process>)>> = Mutex::new(None);

#[derive(Default)]
struct Process {
    consumers: Mutex<Vec<Consumer>>,
    /// Held by the suspect whose turn it is.
    suspect: Arc<tokio::sync::Mutex<()>>,
}

struct Consumer {
    /// Wakes one of its receivers, and identifies it.
    has_work: Arc<Notify>,
    clock: Clock,
    occupancy: Occupancy,
}

/// A consumer's entry among those of its process. Dropping it removes the entry.
pub(super) struct Registration {
    process: Arc<Process>,
    has_work: Arc<Notify>,
}

/// A view of the other consumers, which start no call while it exists.
pub(super) struct Neighbors<'a> {
    consumers: MutexGuard<'a, Vec<Consumer>>,
    own: &'a Arc<Notify>,
}

/// A suspect's permission to run before the others. Dropping it lets the next one start.
pub(crate) type Turn = OwnedMutexGuard<()>;

impl Registration {
    pub(super) fn new(has_work: Arc<Notify>, clock: Clock) -> Self {
        let process_id = std::process::id();
        let mut current = PROCESS.lock();
        current.take_if(|(id, _)| *id != process_id);
        let (_, process) = current.get_or_insert_with(|| (process_id, Arc::default()));
        let consumer = Consumer { has_work: Arc::clone(&has_work), clock, occupancy: Occupancy::default() };
        process.consumers.lock().push(consumer);
        Registration { process: Arc::clone(process), has_work }
    }

    pub(super) fn neighbors(&self) -> Neighbors<'_> {
        Neighbors { consumers: self.process.consumers.lock(), own: &self.has_work }
    }

    /// Waits for at most `limit` until no other suspect is running.
    pub(super) async fn wait_for_turn(&self, limit: Duration) -> Option<Turn> {
        tokio::time::timeout(limit, Arc::clone(&self.process.suspect).lock_owned()).await.ok()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.process.consumers.lock().retain(|consumer| !Arc::ptr_eq(&consumer.has_work, &self.has_work));
    }
}

impl Neighbors<'_> {
    fn others(&self) -> impl Iterator<Item = &Consumer> {
        self.consumers.iter().filter(|consumer| !Arc::ptr_eq(&consumer.has_work, self.own))
    }

    /// Returns whether another consumer runs a message alone, or waits to do so.
    pub(super) fn have_lone_call(&self) -> bool {
        self.others().any(|other| other.occupancy.alone_until.is_some_and(|until| other.clock.now() < until))
    }

    /// Returns whether no other consumer has a running call.
    pub(super) fn are_idle(&self) -> bool {
        self.others().all(|other| other.occupancy.busy_until.is_none_or(|until| other.clock.now() >= until))
    }

    /// Publishes this consumer's state, and wakes the others if they may be waiting for it.
    pub(super) fn publish(mut self, occupancy: Occupancy) {
        let own = self.consumers.iter_mut().find(|consumer| Arc::ptr_eq(&consumer.has_work, self.own));
        let Some(previous) = own.map(|own| std::mem::replace(&mut own.occupancy, occupancy)) else { return };
        let has_ended_lone_call = previous.alone_until.is_some() && occupancy.alone_until.is_none();
        let has_become_idle = previous.busy_until.is_some() && occupancy.busy_until.is_none();
        for other in self.others() {
            if has_ended_lone_call || (has_become_idle && other.occupancy.alone_until.is_some()) {
                other.has_work.notify_one();
            }
        }
    }
}
