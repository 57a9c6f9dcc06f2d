//! Shares the core's [`Process`] among the consumers of this process.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rsc_consumer_core::{ConsumerId, Process};
use tokio::sync::mpsc::UnboundedSender;

use super::background::Job;
use crate::clock::Clock;
use crate::consumer::context::Context;

/// With its process ID, because a forked child has none of its parent's consumers.
static CURRENT: Mutex<Option<(u32, Arc<SharedProcess>)>> = Mutex::new(None);

pub(crate) struct SharedProcess {
    pub(crate) clock: Clock,
    /// Locked after a consumer's core.
    pub(super) state: Mutex<Process>,
    /// The background task of each consumer.
    consumers: Mutex<HashMap<ConsumerId, UnboundedSender<Job>>>,
    /// The group hash of each consumer that has not begun to stop.
    open_consumers: Mutex<HashMap<ConsumerId, u64>>,
}

impl SharedProcess {
    pub(crate) fn current() -> Arc<Self> {
        let process_id = std::process::id();
        let mut current = CURRENT.lock();
        current.take_if(|(id, _)| *id != process_id);
        let create = || SharedProcess {
            clock: Clock::new(),
            state: Mutex::default(),
            consumers: Mutex::default(),
            open_consumers: Mutex::default(),
        };
        Arc::clone(&current.get_or_insert_with(|| (process_id, Arc::new(create()))).1)
    }

    /// Adds a consumer, and warns if it is the second one of its group. Tests do that on purpose, but an
    /// application may expect each of its handlers to get every message.
    pub(super) fn add(&self, consumer: ConsumerId, context: &Context, jobs: UnboundedSender<Job>) {
        self.consumers.lock().insert(consumer, jobs);
        let group_hash = context.options.core.group_hash;
        let mut open_consumers = self.open_consumers.lock();
        open_consumers.insert(consumer, group_hash);
        let in_group = open_consumers.values().filter(|other| **other == group_hash).count();
        drop(open_consumers);
        if in_group == 2 {
            log!(
                warn,
                context.group,
                hint = "use one handler for all types of message, or give each handler its own group",
                "two consumers of one group in this process; each gets only some of the messages"
            );
        }
    }

    /// Notes that a consumer hands out no more messages, so another one can replace it without a warning.
    pub(super) fn close(&self, consumer: ConsumerId) {
        self.open_consumers.lock().remove(&consumer);
    }

    pub(super) fn wake(&self, consumer: ConsumerId) {
        if let Some(jobs) = self.consumers.lock().get(&consumer) {
            let _ = jobs.send(Job::Tick);
        }
    }

    /// Forgets a consumer, and wakes the others, which may have been waiting for it.
    pub(super) fn remove(&self, consumer: ConsumerId) {
        self.close(consumer);
        self.state.lock().remove_consumer(consumer);
        let mut consumers = self.consumers.lock();
        consumers.remove(&consumer);
        for jobs in consumers.values() {
            let _ = jobs.send(Job::Tick);
        }
    }
}
