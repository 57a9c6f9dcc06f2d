//! Checks that a stored request to skip a backlog is never dropped (protocol: "Requests").
//!
//! A message may start until its owner has read the request, unless a resize was holding it.

use rsc_consumer_core::{Admission, Answer, Reply, SessionId};
use rsc_protocol::key_requests::{BacklogRequest, KeyRequest};

use super::consumer::CallMessage;
use super::fences::entry_id;
use super::world::StreamWorld;
use crate::common::actor::ActorWorld;

impl StreamWorld {
    fn covered_messages(&self, shard: u32, request: &BacklogRequest) -> Vec<u64> {
        let messages = self.streams.keys.get(&shard).into_iter().flat_map(|stream| &stream.messages);
        let key_of = |id: &u64| self.streams.partition_keys.get(id).map(Vec::as_slice);
        messages.copied().filter(|id| request.covers(entry_id(*id), key_of(id))).collect()
    }

    fn covered_by_any(&self, shard: u32, requests: &[KeyRequest]) -> Vec<u64> {
        let covered_by = |request: &KeyRequest| match request {
            KeyRequest::SkipBacklog(backlog) => self.covered_messages(shard, backlog),
            KeyRequest::Retry { .. } | KeyRequest::Skip { .. } => Vec::new(),
        };
        requests.iter().flat_map(covered_by).collect()
    }

    /// Forbids the start of those messages of a new request that wait for the watermarks.
    pub(crate) fn observe_stored_skip(&mut self, group: usize, shard: u32, request: &BacklogRequest) {
        // Without its shard fence, a message's epoch counts as that of another stream.
        if self.params.plain_group == Some(group) || self.counts.lost_fences > 0 {
            return;
        }
        let covered = self.covered_messages(shard, request);
        for consumer in self.consumers.iter_mut().filter(|consumer| consumer.group == group) {
            let Some(member) = &consumer.member.state else { continue };
            let is_held = |id: &&u64| {
                let epoch = self.streams.stamps.get(id).copied().unwrap_or(0);
                member.watermarks().admit(Some(&request.key), epoch) != Admission::Start
            };
            for session in consumer.sessions.values_mut().filter(|session| session.shard == shard) {
                session.skipped.extend(covered.iter().filter(|id| **id <= session.last_read).filter(is_held));
            }
        }
    }

    /// Notes the messages and the requests that a session learns of.
    pub(crate) fn observe_answer(&mut self, consumer: usize, id: SessionId, answer: &Answer) {
        let Some(shard) = self.consumers[consumer].sessions.get(&id).map(|session| session.shard) else {
            return;
        };
        match answer {
            Ok(Reply::Requests(requests)) => {
                let covered = self.covered_by_any(shard, requests);
                self.consumers[consumer]
                    .sessions
                    .entry(id)
                    .and_modify(|session| session.skipped.extend(covered));
            }
            Ok(Reply::Read { entries, .. }) => {
                let Some(last) = entries.last().map(|entry| entry.position.milliseconds) else { return };
                self.consumers[consumer].sessions.entry(id).and_modify(|session| session.last_read = last);
            }
            _ => {}
        }
    }

    /// Checks a message that is about to start.
    pub(crate) fn check_not_skipped(&mut self, consumer: usize, message: &CallMessage) {
        let session = &self.consumers[consumer].sessions[&message.session];
        if session.skipped.contains(&message.id) && self.losses == 0 && !session.has_lost_state {
            self.report_violation(format!("skip-is-kept: consumer {consumer} starts message {}", message.id));
        }
    }

    /// Checks that the requests which a session reports as `ended` cover no unfinished message.
    pub(crate) fn check_skips_ended(&mut self, consumer: usize, id: SessionId, ended: &[KeyRequest]) {
        let group = self.consumers[consumer].group;
        let session = &self.consumers[consumer].sessions[&id];
        let Some(cursor) = self.streams.group(session.shard, group) else { return };
        if self.losses > 0 || session.has_lost_state {
            return;
        }
        let is_unfinished = |id: &u64| {
            (*id > cursor.delivered || cursor.pending.contains_key(id)) && !self.has_result(group, *id)
        };
        if let Some(id) = self.covered_by_any(session.shard, ended).into_iter().find(is_unfinished) {
            self.report_violation(format!(
                "skip-is-kept: consumer {consumer} ends the request for message {id}"
            ));
        }
    }
}
