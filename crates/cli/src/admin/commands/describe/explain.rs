//! Explains the state of a group, shard or member, with the problems that concern it.

use rsc_protocol::admin::{GroupState, MemberState};
use rsc_protocol::diagnostics::{Assignments, MemberRow, Members, ShardRow, ShardState};
use rsc_protocol::history::Transition;
use rsc_protocol::lag::GroupLag;
use rsc_protocol::monitoring::{HistoryEntry, HistoryResponse};
use rsc_protocol::ordering::{BlockingShard, OrderStatus};
use rsc_protocol::problems::{GroupProblems, Problem, ProblemKind, Severity};
use rsc_protocol::resize::{MigrationResponse, MigrationsResponse};
use rsc_protocol::time::{ago, due};
use rsc_protocol::{ErrorCode, ShardSet, pluralize};
use serde_json::{Value, json};

use super::DescribeArguments;
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::commands::lag::describe_backlog;
use crate::admin::commands::migrations::describe_progress;
use crate::admin::commands::ordering::describe_key_order_wait;
use crate::admin::commands::problems::{self, Names};
use crate::admin::error::{CommandError, CommandResult, Exit, api_error};
use crate::admin::output::format::{escaped, wire_name};
use crate::admin::output::shell::shell_command;
use crate::admin::output::transitions::{
    changed_member, describe_termination, describe_transition, is_about_member, is_about_shard, transitions,
};

/// Number of history entries searched for events about the shard or member.
const HISTORY_SEARCH_LIMIT: usize = 1_000;
const MAX_EVENTS_SHOWN: usize = 5;

/// The responses of the monitoring API about one group.
pub(super) struct GroupDetails {
    /// The group as `stream/group`.
    pub(super) name: String,
    pub(super) assignments: Assignments,
    pub(super) members: Members,
    pub(super) lag: GroupLag,
    /// The wait for key order, or `None` if it could not be read.
    pub(super) ordering: Option<OrderStatus>,
    pub(super) migration: Option<MigrationResponse>,
    /// The problems of the other groups whose backlog the running migration is waiting for.
    awaited: Vec<GroupProblems>,
}

impl GroupDetails {
    pub(super) async fn fetch(client: &Client, stream: &str, group: &str) -> CommandResult<Self> {
        let path = |endpoint| monitoring_path(stream, group, &[endpoint]);
        let assignments = client.fetch(&path("assignments")).await?;
        let members = client.fetch(&path("members")).await?;
        let lag = client.fetch(&path("lag")).await?;
        let ordering = client.fetch(&path("ordering")).await.ok();
        let list: MigrationsResponse = client.fetch(&path("migrations")).await?;
        let active = list.active_resharding_id.as_ref();
        let migration = list.migrations.into_iter().find(|row| Some(&row.resharding_id) == active);
        let mut awaited = Vec::new();
        if let Some(migration) = &migration {
            let waits = || migration.drain.iter().flat_map(|shard| &shard.waits_for);
            awaited = problems::fetch_for_resize(client, stream).await;
            awaited.retain(|other| {
                other.consumer_group != group
                    && waits().any(|wait| wait.consumer_group == other.consumer_group)
            });
        }
        Ok(GroupDetails {
            name: format!("{stream}/{group}"),
            assignments,
            members,
            lag,
            ordering,
            migration,
            awaited,
        })
    }

    pub(super) fn names(&self) -> Names<'_> {
        Names { stream: &self.members.stream_prefix, group: &self.members.consumer_group }
    }

    pub(super) fn find_shard(&self, index: u32) -> CommandResult<&ShardRow> {
        self.assignments.shards.iter().find(|shard| shard.shard_index == index).ok_or_else(|| {
            let count = pluralize(self.assignments.shard_count, "shard");
            let message = format!("NOT_FOUND: {} has no shard {index}: it has {count}", self.name);
            CommandError::new(Exit::NotFound, message)
        })
    }

    /// Looks up a member. The error includes its problems, because a process can outlive its membership.
    pub(super) fn find_member(&self, id: &str) -> CommandResult<&MemberRow> {
        let Members { stream_prefix, consumer_group, members, problems: found, .. } = &self.members;
        members.iter().find(|member| member.member_id == id).ok_or_else(|| {
            let see = shell_command("describe", &[stream_prefix, consumer_group], "");
            let mut lines = vec![escaped(&format!("group {} has no member {id:?}: see {see}", self.name))];
            lines.extend(problems::describe(
                self.names(),
                found.iter().filter(|problem| problem.is_about(id)),
            ));
            api_error(ErrorCode::NotFound, &lines.join("\n"))
        })
    }

    /// Explains a shard, a member, how the two relate, or else the whole group.
    pub(super) fn explain(&self, shard: Option<&ShardRow>, member: Option<&MemberRow>) -> Vec<String> {
        match (shard, member) {
            (None, None) => [self.problems(|_| true), self.explain_group()].concat(),
            (Some(shard), None) => self.explain_shard(shard),
            (None, Some(member)) => self.explain_member(member),
            (Some(shard), Some(member)) => {
                [vec![describe_ownership(shard, member)], self.explain_shard(shard)].concat()
            }
        }
    }

    /// Formats the problems of the whole group and those that match `filter`.
    fn problems(&self, filter: impl Fn(&Problem) -> bool) -> Vec<String> {
        let is_group_wide = |problem: &Problem| problem.member_id.is_none() && problem.shards.is_empty();
        let all = self.assignments.problems.iter();
        problems::describe(self.names(), all.filter(|problem| is_group_wide(problem) || filter(problem)))
    }

    /// Formats the backlog that newer messages wait for, in the shards that match `filter`.
    fn waits(&self, filter: impl Fn(&BlockingShard) -> bool) -> Vec<String> {
        let Some(status) = &self.ordering else { return Vec::new() };
        describe_key_order_wait(status, filter).iter().map(|line| format!("- {line}")).collect()
    }

    /// Formats the progress of a running migration, and the problems of the groups that it waits for.
    fn resize(&self, migration: MigrationResponse) -> Vec<String> {
        let mut lines = describe_progress(&[migration], self.assignments.read_at);
        lines.extend(problems::describe_groups(&self.awaited));
        lines
    }

    /// Says what the group is doing and what it waits for, without its problems.
    pub(super) fn explain_group(&self) -> Vec<String> {
        let GroupDetails { name, assignments, .. } = self;
        let live = self.members.live().count() as u64;
        let state = format!("{}, with {}", wire_name(assignments.state), pluralize(live, "live member"));
        if assignments.blocked.is_some() {
            return vec![format!("{name} is unavailable; its last persisted state is {state}")];
        }
        let headline = if assignments.state == GroupState::Stable {
            self.describe_stable_group(live)
        } else {
            format!("{name} is not stable: it is {state}")
        };
        let mut lines = vec![headline];
        for row in &assignments.invariant_violations {
            lines.push(format!("invariant violated: {}: {} (run rsc doctor)", row.invariant, row.detail));
        }
        lines.extend(self.waits(|_| true));
        if let Some(ordering) = &self.ordering
            && !ordering.replaying.is_empty()
        {
            lines.push(format!("- replaying removed {}", ordering.replaying.describe()));
        }
        if let Some(migration) = &self.migration {
            lines.extend(self.resize(migration.clone()));
        }
        lines
    }

    /// Returns a line such as `orders/billing is stable but degraded: 2 members read 8 shards`.
    fn describe_stable_group(&self, live_members: u64) -> String {
        let caveat = match self.assignments.problems.first().map(|problem| problem.severity) {
            Some(Severity::Error) => " but degraded",
            Some(Severity::Warning) => " but needs attention",
            Some(Severity::Info) | None => "",
        };
        let all_shards = &self.assignments.shards;
        // In a stable group, a shard drains only while its pause waits for a retained job.
        let is_paused = |shard: &&ShardRow| matches!(shard.state, ShardState::Paused | ShardState::Draining);
        let paused = all_shards.iter().filter(is_paused).count();
        let members = pluralize(live_members, "member");
        let verb = if live_members == 1 { "reads" } else { "read" };
        let shards = pluralize((all_shards.len() - paused) as u64, "shard");
        let mut line = format!("{} is stable{caveat}: {members} {verb} {shards}", self.name);
        if paused > 0 {
            line.push_str(&format!(", with {paused} paused"));
        }
        line
    }

    fn explain_shard(&self, shard: &ShardRow) -> Vec<String> {
        let index = shard.shard_index;
        let name = |id: &Option<String>| id.as_ref().map_or("none".to_owned(), |id| format!("{id:?}"));
        let mut lines = vec![format!(
            "shard {index} of {} is {} (owner: {}, target owner: {})",
            self.name,
            wire_name(shard.state),
            name(&shard.holder_member_id),
            name(&shard.target_member_id)
        )];
        if let Some(row) = self.lag.shards.iter().find(|row| row.shard_index == index)
            && row.backlog.is_some_and(|backlog| backlog.lag > 0)
        {
            lines.push(format!("- backlog: {}", describe_backlog(&self.lag, row.backlog)));
        }
        let involved = [&shard.holder_member_id, &shard.target_member_id, &shard.held_by];
        lines.extend(self.problems(|problem| match problem.kind {
            _ if problem.shards.contains(index) => true,
            ProblemKind::MemberMisbehaving | ProblemKind::MemberSilent => {
                involved.contains(&&problem.member_id)
            }
            ProblemKind::RedisMemory => true,
            // Its shards are those that the others wait for.
            kind => kind == ProblemKind::KeyOrderWait,
        }));
        // A shard that does not block the group waits for those that do.
        let mut blocking_shards = self.ordering.iter().flat_map(|ordering| &ordering.waiting_for);
        let is_blocking = blocking_shards.any(|row| row.shard_index == index);
        lines.extend(self.waits(|row| !is_blocking || row.shard_index == index));
        if self.ordering.as_ref().is_some_and(|ordering| ordering.replaying.contains(index)) {
            lines.push("- the shard was removed and is replayed until the group has finished it".to_owned());
        } else if index >= self.assignments.shard_count {
            lines.push("- the shard is being removed and is read until it is drained".to_owned());
        }
        let only_this_shard = |migration: &MigrationResponse| {
            let mut migration = migration.clone();
            migration.drain.retain(|row| row.shard_index == index && !row.empty);
            migration
        };
        if let Some(migration) = self.migration.as_ref().map(only_this_shard)
            && !migration.drain.is_empty()
        {
            lines.extend(self.resize(migration));
        }
        lines
    }

    fn explain_member(&self, member: &MemberRow) -> Vec<String> {
        let id = &member.member_id;
        let target = &member.target_shards;
        let now = self.members.read_at;
        let mut lines = vec![format!("member {id:?} of {} is {}", self.name, wire_name(member.state))];
        if member.state.is_live() {
            let shards = self.assignments.shards.len() as u64;
            let live = self.members.live().count() as u64;
            let list =
                |shards: &ShardSet| if shards.is_empty() { "none".to_owned() } else { shards.describe() };
            lines.push(format!(
                "- target: {} (of {} over {})",
                list(target),
                pluralize(shards, "shard"),
                pluralize(live, "live member")
            ));
            lines.push(format!(
                "- assigned: {}; pending: {}",
                list(&member.assigned_shards),
                list(&member.pending_shards)
            ));
            if member.state == MemberState::Leaving {
                lines.push("- it is leaving, so it gets no shards".to_owned());
            } else if target.is_empty() && live > shards {
                lines.push("- there are more members than shards, so some get none".to_owned());
            }
            if self.members.blocked.is_none() {
                let last_heartbeat = ago(member.last_heartbeat_at, now);
                let lease_end = due(member.member_lease_expires_at, now);
                lines.push(format!("- last heartbeat {last_heartbeat}; the lease ends {lease_end}"));
            }
        } else {
            let age = member.terminated_at.map(|at| format!(" ({})", ago(at, now))).unwrap_or_default();
            lines.push(format!("- it {}{age}; it may rejoin", describe_termination(member.termination)));
        }
        lines.extend(self.problems(|problem| {
            problem.is_about(id) || problem.shards.iter().any(|shard| target.contains(shard))
        }));
        lines.extend(self.waits(|row| row.owner.as_ref() == Some(id)));
        lines
    }
}

fn describe_ownership(shard: &ShardRow, member: &MemberRow) -> String {
    let id = &member.member_id;
    let index = shard.shard_index;
    let is_target = shard.target_member_id.as_ref() == Some(id);
    if is_target && shard.state == ShardState::Owned {
        format!("member {id:?} owns shard {index}")
    } else if is_target {
        format!("member {id:?} is waiting for shard {index}")
    } else if shard.holder_member_id.as_ref() == Some(id) {
        format!("member {id:?} must release shard {index}")
    } else if member.state.is_live() {
        format!("member {id:?} does not own shard {index}: it is not the target owner")
    } else {
        format!("member {id:?} does not own shard {index}: it {}", describe_termination(member.termination))
    }
}

/// Fetches the latest entries that concern the shard or member, or that set the current target.
pub(super) async fn recent_events(
    client: &Client,
    arguments: &DescribeArguments,
    assignments: &Assignments,
) -> CommandResult<Vec<HistoryEntry>> {
    let path = monitoring_path(&arguments.group.stream, &arguments.group.group, &["history"]);
    let history: HistoryResponse =
        client.get(&path, &[("limit", HISTORY_SEARCH_LIMIT.to_string())]).await?.value;
    let is_relevant = |HistoryEntry { entry, .. }: &HistoryEntry| {
        transitions(entry).any(|transition| is_selected(&transition, arguments))
            || (changes_target(entry) && entry["assignmentEpoch"] == json!(assignments.assignment_epoch))
    };
    Ok(history.entries.into_iter().filter(is_relevant).take(MAX_EVENTS_SHOWN).collect())
}

fn is_selected(transition: &Transition, arguments: &DescribeArguments) -> bool {
    arguments.shard.is_none_or(|shard| is_about_shard(transition, shard))
        && arguments.member.as_deref().is_none_or(|id| is_about_member(transition, id))
}

fn changes_target(entry: &Value) -> bool {
    transitions(entry).any(|transition| matches!(transition, Transition::TargetChanged { .. }))
}

/// Formats an entry's selected transitions, plus any target change and its membership cause.
pub(super) fn describe_event(entry: &Value, arguments: &DescribeArguments) -> String {
    let has_new_target = changes_target(entry);
    let is_shown = |transition: &Transition| {
        is_selected(transition, arguments)
            || matches!(transition, Transition::TargetChanged { .. })
            || (has_new_target && changed_member(transition).is_some())
    };
    let shown = transitions(entry).filter(is_shown);
    let descriptions: Vec<String> = shown.map(|transition| describe_transition(&transition)).collect();
    let at = entry["at"].as_str().unwrap_or("unknown");
    format!("  {at} {}", descriptions.join("; "))
}
