//! A member that the test drives over HTTP, one heartbeat at a time.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use rsc_protocol::admin::GroupState;
use rsc_protocol::{GroupKey, HeartbeatRequest, HeartbeatResponse};

use super::member_state::MemberState;
use crate::http::api::Api;
use crate::wait::wait_until;

/// A [`MemberState`] connected to a coordinator.
#[derive(Clone)]
pub struct Member {
    api: Api,
    group: GroupKey,
    state: MemberState,
}

impl Member {
    /// Creates a member that has not joined yet.
    pub fn new(api: &Api, group: &GroupKey, id: &str) -> Self {
        Member { api: api.clone(), group: group.clone(), state: MemberState::new(id) }
    }

    /// Creates a member that sends no `instanceId`.
    pub fn without_instance_id(api: &Api, group: &GroupKey, id: &str) -> Self {
        let mut member = Member::new(api, group, id);
        member.instance_id = None;
        member
    }

    /// Returns the member id.
    pub fn id(&self) -> &str {
        &self.state.id
    }

    /// Returns the member's group.
    pub fn group(&self) -> &GroupKey {
        &self.group
    }

    /// Sends future heartbeats to another coordinator.
    pub fn connect_to(&mut self, api: &Api) {
        self.api = api.clone();
    }

    /// Sends the next heartbeat and applies the response.
    pub async fn heartbeat(&mut self) -> HeartbeatResponse {
        let request = self.request();
        self.send(&request).await
    }

    /// Sends a heartbeat derived from [`MemberState::request`] and applies the response.
    pub async fn send(&mut self, request: &HeartbeatRequest) -> HeartbeatResponse {
        let response = self.api.heartbeat(&self.group, request).await;
        assert_eq!(response.response_to, request.request_id);
        self.apply(&response);
        response
    }

    /// Sends the next heartbeat without applying the response, as if it had been lost.
    pub async fn heartbeat_ignoring_response(&mut self) -> HeartbeatResponse {
        let request = self.request();
        self.api.heartbeat(&self.group, &request).await
    }

    /// Releases the owned shards and leaves the group.
    pub async fn leave(&mut self) -> HeartbeatResponse {
        self.start_leaving();
        self.heartbeat_ignoring_response().await
    }
}

impl Deref for Member {
    type Target = MemberState;

    fn deref(&self) -> &MemberState {
        &self.state
    }
}

impl DerefMut for Member {
    fn deref_mut(&mut self) -> &mut MemberState {
        &mut self.state
    }
}

/// Heartbeats round-robin until the group is `STABLE` and no member is draining.
///
/// Asserts after each response that no shard has two readers.
pub async fn heartbeat_until_stable(api: &Api, group: &GroupKey, members: &mut [Member]) {
    wait_until("the group is stable", async || {
        for index in 0..members.len() {
            members[index].heartbeat().await;
            expect_one_reader(members);
        }
        let state = api.group(group).await.state;
        state == GroupState::Stable && members.iter().all(|member| member.draining.is_empty())
    })
    .await;
}

fn expect_one_reader(members: &[Member]) {
    let mut readers = BTreeMap::new();
    for member in members {
        for shard in member.active_shards() {
            if let Some(other) = readers.insert(shard, member.id()) {
                panic!("shard {shard} is read by {other} and {}", member.id());
            }
        }
    }
}
