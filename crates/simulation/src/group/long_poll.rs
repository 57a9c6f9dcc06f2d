//! Heartbeats parked until their assignment changes (protocol: "Long polling").

use std::collections::BTreeMap;

use rsc_core::{ParkedHeartbeat, Reply};
use rsc_protocol::HeartbeatResponse;

use super::coordinator::{Job, PendingCommit};
use super::world::World;

/// The parked heartbeats of one coordinator.
#[derive(Debug, Default)]
pub(crate) struct LongPolls {
    /// The engine's view of the parked heartbeats.
    pub(crate) parked: rsc_core::LongPolls,
    jobs: BTreeMap<String, (Job, i64)>,
}

impl LongPolls {
    pub(crate) fn next_deadline(&self) -> Option<i64> {
        self.jobs.values().map(|(_, until)| *until).min()
    }

    /// Marks expired long polls, so that the next decision responds to them.
    pub(crate) fn mark_due(&mut self, now: i64) {
        for (id, _) in self.jobs.iter().filter(|(_, (_, until))| *until <= now) {
            self.parked.mark_due(id);
        }
    }

    /// Removes and returns the expired long polls.
    pub(crate) fn take_due(&mut self, now: i64) -> Vec<Job> {
        let is_due = |(_, (_, until)): &(&String, &(Job, i64))| *until <= now;
        let due: Vec<String> = self.jobs.iter().filter(is_due).map(|(id, _)| id.clone()).collect();
        due.iter().filter_map(|id| self.take(id)).collect()
    }

    fn take(&mut self, id: &str) -> Option<Job> {
        self.parked.remove(id);
        self.jobs.remove(id).map(|(job, _)| job)
    }

    fn park(&mut self, parked: ParkedHeartbeat, job: Job, until: i64) {
        let id = parked.request.member_id.clone();
        self.parked.insert(parked);
        self.jobs.insert(id, (job, until));
    }
}

impl World {
    /// After a commit, responds to released long polls, then responds to or parks each new
    /// heartbeat.
    pub(crate) fn respond_or_park_all(&mut self, index: usize, pending: &PendingCommit) {
        for response in &pending.decision.long_poll_responses {
            if let Some(job) = self.coordinators[index].long_polls.take(&response.member_id) {
                self.log(|_| format!("         {} is unparked", response.member_id));
                let response = Some(response.clone());
                self.respond(job.process, &job.request.request_id, response, pending.decided_at);
            }
        }
        let replies = &pending.decision.replies;
        let heartbeats = replies.iter().skip(replies.len().saturating_sub(pending.jobs.len()));
        for (job, reply) in pending.jobs.iter().zip(heartbeats) {
            match reply {
                Reply::Heartbeat(response) => self.respond_or_park(index, pending, job, response),
                Reply::Rejected { .. } | Reply::Evicted(_) | Reply::Done => {
                    self.send_reply(pending, job, reply)
                }
            }
        }
        self.coordinators[index].long_polls.parked.mark_checked(&pending.decision.group);
    }

    fn respond_or_park(
        &mut self,
        index: usize,
        pending: &PendingCommit,
        job: &Job,
        response: &HeartbeatResponse,
    ) {
        let parked = ParkedHeartbeat::try_park(&pending.decision.group, &job.request, response);
        let Some(parked) = parked else {
            return self.send_reply(pending, job, &Reply::Heartbeat(Box::new(response.clone())));
        };
        let wait = job.request.wait_ms.unwrap_or(0).min(self.timing.core.max_wait_ms());
        let until = self.now + i64::try_from(wait).unwrap_or(i64::MAX / 4);
        self.log(|_| format!("         {} is parked", job.request.member_id));
        self.coordinators[index].long_polls.park(parked, job.clone(), until);
    }
}
