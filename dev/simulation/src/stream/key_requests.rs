//! An operator who retries and skips messages, and skips the backlogs of keys (protocol: "Requests").

use rsc_consumer_core::{CallId, SessionId};
use rsc_protocol::key_requests::{BacklogRequest, Disposal, KeyRequest};

use super::consumer::{Call, CallMessage, HandlerKind};
use super::fences::entry_id;
use super::world::{GROUPS, StreamWorld};
use crate::common::actor::ActorWorld;

impl StreamWorld {
    /// Makes a request about a random pending message, or about its key.
    pub(crate) fn make_request(&mut self) {
        let group = self.rng.below(GROUPS.len());
        let cursors =
            self.streams.keys.iter().filter_map(|(shard, stream)| Some((*shard, stream.groups.get(&group)?)));
        let pending: Vec<(u32, u64, u64)> = cursors
            .flat_map(|(shard, cursor)| {
                cursor.pending.iter().map(move |(id, entry)| (shard, *id, entry.count))
            })
            .collect();
        let Some(&(shard, id, attempts)) = pending.get(self.rng.below(pending.len())) else { return };
        match (self.streams.partition_keys.get(&id).cloned(), self.rng.below(5)) {
            (Some(key), 0) => self.skip_backlog(group, &key, &Disposal::Discard, false),
            (Some(key), 1) => self.skip_backlog(
                group,
                &key,
                &Disposal::DeadLetter { requester: "operator".to_owned() },
                false,
            ),
            (_, 2) => self.store_request(group, shard, KeyRequest::Retry { id: entry_id(id), attempts }),
            _ => {
                self.handling.skipped_messages.insert((group, id));
                let requester = "operator".to_owned();
                self.store_request(group, shard, KeyRequest::Skip { id: entry_id(id), requester });
            }
        }
    }

    /// Sometimes has the application stop the key of the newest message, in a run with many skips.
    pub(crate) fn maybe_skip_newest_key(&mut self, group: usize) {
        if self.plan.has_many_skips()
            && self.faults_enabled
            && self.rng.chance(0.3)
            && let Some(key) = self.streams.partition_keys.get(&self.streams.last_id).cloned()
        {
            self.skip_backlog(group, &key, &Disposal::Discard, true);
        }
    }

    /// Has the application cancel the key of a call, if that is still running.
    pub(crate) fn request_cancel(&mut self, consumer: usize, call: CallId) {
        let state = &self.consumers[consumer];
        let group = state.group;
        let Some(call) = state.calls.get(&call) else { return };
        let Some(key) = self.streams.partition_keys.get(&call.messages[0].id).cloned() else { return };
        let disposal = if self.rng.chance(0.5) {
            Disposal::Discard
        } else {
            Disposal::DeadLetter { requester: "application".to_owned() }
        };
        self.skip_backlog(group, &key, &disposal, true);
    }

    /// Returns whether a request in the shard of `message` cancels the call that has that message.
    fn cancels(&self, request: &BacklogRequest, call: &Call, message: &CallMessage) -> bool {
        let has_key = |other: &CallMessage| self.streams.partition_keys.get(&other.id) == Some(&request.key);
        request.cancels_call && entry_id(message.id) <= request.last_id && call.messages.iter().all(has_key)
    }

    /// Checks that a call which is cancelled on request has such a request, and only its key.
    pub(crate) fn check_cancel_has_cause(&mut self, consumer: usize, id: CallId) {
        self.counts.cancelled_calls += 1;
        let state = &self.consumers[consumer];
        let Some(call) = state.calls.get(&id) else { return };
        let is_requested = call.messages.iter().any(|message| {
            let requests = self.handling.backlog_requests.get(&(state.group, message.shard));
            requests.into_iter().flatten().any(|request| self.cancels(request, call, message))
        });
        if !is_requested || state.options.handler == HandlerKind::Pull {
            let id = call.messages[0].id;
            self.report_violation(format!("cancel-has-cause: consumer {consumer} cancels message {id}"));
        }
    }

    /// Checks that a session which has just read `requests` has cancelled the calls that they name.
    pub(crate) fn check_cancels_followed(
        &mut self,
        consumer: usize,
        session: SessionId,
        requests: &[KeyRequest],
    ) {
        let state = &self.consumers[consumer];
        if state.options.handler == HandlerKind::Pull {
            return;
        }
        let is_requested = |call: &Call, message: &CallMessage| {
            requests.iter().any(|request| matches!(request, KeyRequest::SkipBacklog(backlog) if self.cancels(backlog, call, message)))
        };
        let missed = state.calls.values().filter(|call| call.first_cancellation.is_none()).find_map(|call| {
            call.messages.iter().find(|message| message.session == session && is_requested(call, message))
        });
        if let Some(id) = missed.map(|message| message.id) {
            self.report_violation(format!(
                "cancel-is-followed: consumer {consumer} goes on with message {id}"
            ));
        }
    }

    fn skip_backlog(&mut self, group: usize, key: &[u8], disposal: &Disposal, cancels_call: bool) {
        let shards = self.streams.keys.iter().filter(|(_, stream)| stream.groups.contains_key(&group));
        let last_ids: Vec<(u32, u64)> =
            shards.filter_map(|(shard, stream)| Some((*shard, *stream.messages.last()?))).collect();
        for (shard, last_id) in last_ids {
            let request = BacklogRequest {
                key: key.to_vec(),
                last_id: entry_id(last_id),
                disposal: disposal.clone(),
                cancels_call,
            };
            self.handling.backlog_requests.entry((group, shard)).or_default().push(request.clone());
            self.observe_stored_skip(group, shard, &request);
            self.store_request(group, shard, KeyRequest::SkipBacklog(request));
        }
    }

    fn store_request(&mut self, group: usize, shard: u32, request: KeyRequest) {
        self.log(|world| format!("an operator asks {} in shard {shard} to {request}", world.name(group)));
        if let Some(stream) = self.streams.keys.get_mut(&shard) {
            stream.requests.entry(group).or_default().push(request);
        }
    }
}
