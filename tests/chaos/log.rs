//! Collects the responses that clients received and the intervals in which they read each shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use rsc_protocol::{FencingToken, MetadataVersion, Status};

/// A metadata version and its token, which together identify a state even after lost writes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Transition {
    pub(crate) version: MetadataVersion,
    pub(crate) token: String,
}

/// The `OK` response that let a client start a shard. Times are monotonic microseconds.
#[derive(Clone, Debug)]
pub(crate) struct Grant {
    pub(crate) transition: Transition,
    pub(crate) fencing_token: FencingToken,
    pub(crate) sent_us: u64,
    pub(crate) received_us: u64,
}

/// An interval in which one client incarnation read one shard.
#[derive(Clone, Debug)]
pub(crate) struct ReadInterval {
    pub(crate) shard: u32,
    /// The member ID and incarnation.
    pub(crate) reader: Arc<str>,
    pub(crate) from_us: u64,
    pub(crate) until_us: u64,
    pub(crate) grant: Grant,
}

/// The clients that received a transition in an `OK` response.
#[derive(Clone, Debug)]
pub(crate) struct Acknowledged {
    pub(crate) first_received_us: u64,
    pub(crate) readers: BTreeSet<Arc<str>>,
    /// Number of shards started by these responses.
    pub(crate) grants: usize,
}

#[derive(Default)]
pub(crate) struct Observations {
    pub(crate) intervals: Vec<ReadInterval>,
    pub(crate) acknowledged: BTreeMap<Transition, Acknowledged>,
    /// Counts by heartbeat status, error code or `no response`.
    pub(crate) responses: BTreeMap<String, u64>,
    /// The exit time of each incarnation.
    pub(crate) ended: BTreeMap<Arc<str>, u64>,
}

/// A shared handle to the observations.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Observations>>);

impl Log {
    pub(crate) fn observations(&self) -> MutexGuard<'_, Observations> {
        self.0.lock().unwrap()
    }

    pub(crate) fn record_read(&self, interval: ReadInterval) {
        if interval.until_us > interval.from_us {
            self.observations().intervals.push(interval);
        }
    }

    pub(crate) fn count_response(&self, name: &str) {
        *self.observations().responses.entry(name.to_owned()).or_default() += 1;
    }

    /// Records an applied response that let the reader start `started` shards.
    pub(crate) fn record_ack(&self, reader: &Arc<str>, status: Status, grant: &Grant, started: usize) {
        if status != Status::Ok {
            return;
        }
        let mut observations = self.observations();
        let ack = observations.acknowledged.entry(grant.transition.clone()).or_insert_with(|| Acknowledged {
            first_received_us: grant.received_us,
            readers: BTreeSet::new(),
            grants: 0,
        });
        ack.readers.insert(Arc::clone(reader));
        ack.grants += started;
    }

    pub(crate) fn record_exit(&self, reader: &Arc<str>, at_us: u64) {
        self.observations().ended.insert(Arc::clone(reader), at_us);
    }
}
