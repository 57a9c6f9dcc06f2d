//! What `rsc explain` knows of a group.

use rsc_protocol::Timestamp;
use rsc_protocol::monitoring::{HistoryEntry, HistoryResponse};
use rsc_protocol::resharding::{DrainRow, MigrationResponse, MigrationsResponse};
use serde_json::Value;

use super::migrations::fetch_related;
use crate::cli::admin::api::client::{Client, monitoring_path};
use crate::cli::admin::api::views::{Assignments, Member, Members};
use crate::cli::admin::args::GroupArguments;
use crate::cli::admin::error::CommandResult;
use crate::diagnostics::deadlines::{LookedAt, WaitEnd};

/// How much of the history is looked through.
const LOOKED_THROUGH: &str = "1000";

/// Everything that is known.
pub(crate) struct GroupDetails {
    pub(crate) stream: String,
    pub(crate) group: String,
    pub(crate) assignments: Assignments,
    /// As the API has them.
    pub(crate) reasons: Value,
    pub(crate) members: Members,
    /// The running migration.
    pub(crate) migration: Option<MigrationResponse>,
    /// The same one in the other groups that it waits for.
    pub(crate) elsewhere: Vec<MigrationResponse>,
    pub(crate) history: Vec<HistoryEntry>,
}

impl GroupDetails {
    pub(crate) async fn fetch(
        client: &Client,
        group: &GroupArguments,
        with_history: bool,
    ) -> CommandResult<Self> {
        let path = |rest: &'static str| monitoring_path(&group.stream, &group.group, &[rest]);
        let response = client.get(&path("assignments"), &[]).await?;
        let document: Value = response.parse()?;
        let migrations: MigrationsResponse = client.fetch(&path("migrations")).await?;
        let active = migrations.active_resharding_id;
        let history = if with_history {
            let query = [("limit", LOOKED_THROUGH.to_owned())];
            client.get(&path("history"), &query).await?.parse::<HistoryResponse>()?.entries
        } else {
            Vec::new()
        };
        let running =
            migrations.migrations.into_iter().find(|row| Some(&row.resharding_id) == active.as_ref());
        Ok(GroupDetails {
            stream: group.stream.clone(),
            group: group.group.clone(),
            assignments: response.parse()?,
            reasons: document["reasons"].clone(),
            members: client.fetch(&path("members")).await?,
            elsewhere: fetch_related(client, running.as_slice()).await,
            migration: running,
            history,
        })
    }

    pub(crate) fn member(&self, id: &str) -> Option<&Member> {
        self.members.members.iter().find(|member| member.member_id == id)
    }

    pub(crate) fn drain(&self, shard: u32) -> Option<&DrainRow> {
        self.migration.as_ref()?.drain.iter().find(|row| row.shard_index == shard && !row.empty)
    }

    pub(crate) fn is_stable(&self) -> bool {
        self.assignments.state == "STABLE" && self.blocked().is_none()
    }

    /// Why nothing can be recorded of the group.
    pub(crate) fn blocked(&self) -> Option<&str> {
        self.assignments.blocked.as_deref().or(self.members.blocked.as_deref())
    }

    /// How the wait for a member ends if it does nothing.
    pub(crate) fn end_of_wait(&self, member: &str) -> WaitEnd {
        let Some(member) = self.member(member) else { return WaitEnd::default() };
        WaitEnd::of(
            member.last_heartbeat_at,
            member.member_lease_expires_at,
            member.rebalance_deadline_at,
            LookedAt {
                now: self.members.now(),
                expires_nobody_before: self.members.expires_nobody_before,
                is_blocked: self.blocked().is_some(),
                is_served_elsewhere: self.members.served_elsewhere,
            },
        )
    }

    /// Behind what a member was granted and does not report.
    pub(crate) fn unread(&self, member: &str) -> String {
        let Some(known) = self.member(member) else { return String::new() };
        let lease = known.member_lease_expires_at.since(known.last_heartbeat_at).max(0);
        self.end_of_wait(member).unread(known.unread_since, lease, self.members.now())
    }

    pub(crate) fn last_heard(&self, member: &str) -> Option<Timestamp> {
        self.member(member).map(|member| member.last_heartbeat_at)
    }
}
