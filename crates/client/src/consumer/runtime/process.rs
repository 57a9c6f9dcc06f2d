//! Shares the core's [`Process`] among the consumers of this process.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rsc_consumer_core::{ConsumerId, Process};
use tokio::sync::mpsc::UnboundedSender;

use super::background::Job;
use crate::clock::Clock;

/// With its process ID, because a forked child has none of its parent's consumers.
static CURRENT: Mutex<Option<(u32, Arc<SharedProcess>)>> = Mutex::new(None);

pub(crate) struct SharedProcess {
    pub(crate) clock: Clock,
    /// Locked after a consumer's core.
    pub(super) state: Mutex<Process>,
    /// The background task of each consumer.
    pub(super) consumers: Mutex<HashMap<ConsumerId, UnboundedSender<Job>>>,
}

impl SharedProcess {
    pub(crate) fn current() -> Arc<Self> {
        let process_id = std::process::id();
        let mut current = CURRENT.lock();
        current.take_if(|(id, _)| *id != process_id);
        let create =
            || SharedProcess { clock: Clock::new(), state: Mutex::default(), consumers: Mutex::default() };
        Arc::clone(&current.get_or_insert_with(|| (process_id, Arc::new(create()))).1)
    }

    pub(super) fn wake(&self, consumer: ConsumerId) {
        if let Some(jobs) = self.consumers.lock().get(&consumer) {
            let _ = jobs.send(Job::Tick);
        }
    }

    /// Forgets a consumer, and wakes the others, which may have been waiting for it.
    pub(super) fn remove(&self, consumer: ConsumerId) {
        self.state.lock().remove_consumer(consumer);
        let mut consumers = self.consumers.lock();
        consumers.remove(&consumer);
        for jobs in consumers.values() {
            let _ = jobs.send(Job::Tick);
        }
    }
}
