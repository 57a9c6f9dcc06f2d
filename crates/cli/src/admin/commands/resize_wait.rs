//! `--wait` of `rsc scale` and `rsc rollback`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;
use rsc_process::log_writer::print_line;
use rsc_process::time::local_time;
use rsc_protocol::ordering::OrderStatus;
use rsc_protocol::problems::GroupProblems;
use rsc_protocol::resize::{MigrationResponse, NOOP, ScaleResponse};
use rsc_protocol::{ErrorCode, pluralize, shell_command};
use serde_json::{Map, Value, json};

use super::held_keys::{NamedKey, ResizeStatus, Settling};
use super::migrations::describe_progress;
use super::ordering::describe_key_order_wait;
use super::outage::OutageTolerance;
use super::problems;
use super::resize_progress::Progress;
use crate::admin::api::client::{Client, monitoring_path};
use crate::admin::error::{CommandError, CommandResult, Exit, api_error};
use crate::admin::output::format::escaped;
use crate::admin::output::screen::Screen;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Args, Clone, Debug)]
pub(super) struct WaitArguments {
    /// Wait until it completes, or only held keys are left
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// Maximum time to wait [default: no limit]
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = rsc_protocol::duration::parse)]
    timeout: Option<Duration>,
}

impl WaitArguments {
    pub(super) fn is_requested(&self) -> bool {
        self.wait
    }
}

/// Follows a resize, or its rollback, in all groups of the stream.
pub(super) struct ResizeWaiter<'a> {
    client: &'a Client,
    timeout: Option<Duration>,
    stream: String,
    /// The ID of the migration, or [`NOOP`] if only the groups' key order can be left to wait for.
    id: String,
    is_rollback: bool,
    /// The shard count in the end.
    shard_count: u32,
    groups: Vec<String>,
    /// The migration as the coordinator accepted it.
    accepted: Vec<MigrationResponse>,
}

impl<'a> ResizeWaiter<'a> {
    pub(super) fn for_scale(client: &'a Client, arguments: &WaitArguments, accepted: ScaleResponse) -> Self {
        ResizeWaiter {
            client,
            timeout: arguments.timeout,
            stream: accepted.stream_prefix,
            id: accepted.resharding_id,
            is_rollback: false,
            shard_count: accepted.target_shard_count,
            groups: accepted.affected_consumer_groups,
            accepted: accepted.migrations,
        }
    }

    pub(super) fn for_rollback(
        client: &'a Client,
        arguments: &WaitArguments,
        accepted: MigrationResponse,
        groups: Vec<String>,
    ) -> Self {
        ResizeWaiter {
            client,
            timeout: arguments.timeout,
            stream: accepted.stream_prefix.clone(),
            id: accepted.resharding_id.clone(),
            is_rollback: true,
            shard_count: accepted.from_shard_count,
            groups,
            accepted: vec![accepted],
        }
    }

    /// Waits, and prints the outcome. `document` is the response to the request.
    pub(super) async fn wait(&self, screen: &Screen, document: &str) -> CommandResult {
        let mut status = ResizeStatus { migrations: self.accepted.clone(), ..ResizeStatus::default() };
        let mut progress = Progress::new();
        let result = self.follow(&mut status, &mut progress).await;
        progress.clear();
        let mut keys = Vec::new();
        if result.is_ok() {
            let idle = status.groups.iter().filter(|(_, group)| !group.has_consumers);
            describe_waiting_groups(idle).iter().for_each(|wait| print_line(&format!("warning: {wait}")));
            keys = status.name_keys(self.client, &self.stream).await;
        }
        if screen.is_json() {
            // Start from the text, which keeps fields that this version does not know.
            let mut fields: Map<String, Value> = serde_json::from_str(document).unwrap_or_default();
            fields.insert("completed".to_owned(), json!(result.is_ok() && status.is_complete()));
            fields.insert("heldKeyCount".to_owned(), json!(status.held_key_count()));
            fields.insert("heldKeys".to_owned(), json!(keys));
            screen.json(&Value::Object(fields).to_string())?;
            return result;
        }
        result?;
        self.describe_outcome(&status, &keys).iter().try_for_each(|line| screen.print(&escaped(line)))
    }

    fn describe_outcome(&self, status: &ResizeStatus, keys: &[NamedKey]) -> Vec<String> {
        let stream = self.stream.as_str();
        let count = pluralize(self.shard_count, "shard");
        if status.is_complete() {
            return vec![if self.id == NOOP {
                format!("stream {stream} already has {count}: nothing was changed")
            } else if self.is_rollback {
                // The rollback may be old, and later resizes may have changed the stream again.
                format!("rollback completed: the resize of {stream} from {count} is undone")
            } else {
                format!("resize completed: {stream} has {count}")
            }];
        }
        let mut lines = vec![format!(
            "{stream} has {count} and the other keys flow; the resize ends when these are finished:"
        )];
        for group in status.unfinished_groups() {
            let named: Vec<_> = keys.iter().filter(|key| key.consumer_group == group).collect();
            lines.extend(named.iter().map(|key| format!("- group {group}: {}", key.describe())));
            let held = status.groups.get(group).map_or(0, |group| group.held_key_count);
            let unnamed = held.saturating_sub(named.len()) as u64;
            if unnamed > 0 {
                lines.push(format!("- group {group}: {} not listed", pluralize(unnamed, "held key")));
            } else if named.is_empty() {
                lines.push(format!("- group {group}: pending messages in removed shards"));
            }
            lines.push(format!("  {}", shell_command("pending", &[stream, group], "")));
        }
        lines
    }

    /// Polls until the resize is complete, or waits only for held keys. Updates `status`.
    async fn follow(&self, status: &mut ResizeStatus, progress: &mut Progress) -> CommandResult {
        let started = Instant::now();
        let mut tolerance = OutageTolerance::limited();
        let mut groups: BTreeSet<String> = self.groups.iter().cloned().collect();
        let mut settling = Settling::default();
        let mut found = Vec::new();
        loop {
            let poll = self.poll(&groups).await.inspect_err(|_| progress.clear());
            if let Some(current) = tolerance.accept(poll)? {
                *status = current;
                if !self.is_rollback {
                    check_not_rolled_back(&status.migrations)?;
                }
                check_not_replaced(&status.migrations)?;
                if status.is_complete() || settling.observe(status, local_time()) {
                    return Ok(());
                }
                // A group that was created meanwhile has joined the migration.
                let draining = status.drain_waits().filter(|(_, wait)| wait.coordinated);
                groups.extend(draining.map(|(_, wait)| wait.consumer_group.clone()));
                found = problems::fetch_for_resize(self.client, &self.stream).await;
                progress.show(status, &found);
            }
            let remaining = self.timeout.unwrap_or(Duration::MAX).saturating_sub(started.elapsed());
            if remaining.is_zero() {
                return Err(self.timeout_error(status, &found));
            }
            tokio::time::sleep(remaining.min(POLL_INTERVAL)).await;
        }
    }

    /// Reads the resize in `groups`. Skips those that have been deleted, and fails if none is left.
    async fn poll(&self, groups: &BTreeSet<String>) -> CommandResult<ResizeStatus> {
        let mut status = ResizeStatus::default();
        for group in groups {
            match self.poll_group(group).await {
                Ok((row, order)) => {
                    status.migrations.extend(row);
                    status.groups.insert(group.clone(), order);
                }
                Err(error) if error.code == Some(ErrorCode::GroupNotFound) => {}
                Err(error) => return Err(error),
            }
        }
        if status.groups.is_empty() {
            let message = format!("all groups of stream {:?} were deleted", self.stream);
            return Err(api_error(ErrorCode::StreamNotFound, &message));
        }
        Ok(status)
    }

    async fn poll_group(&self, group: &str) -> CommandResult<(Option<MigrationResponse>, OrderStatus)> {
        let stream = self.stream.as_str();
        let row = match self.id.as_str() {
            NOOP => None,
            id => match self.client.fetch(&["streams", stream, "groups", group, "migrations", id]).await {
                // The group may be younger than the resize.
                Err(error) if self.is_rollback && error.code == Some(ErrorCode::MigrationNotFound) => None,
                row => Some(row?),
            },
        };
        Ok((row, self.client.fetch(&monitoring_path(stream, group, &["ordering"])).await?))
    }

    fn timeout_error(&self, status: &ResizeStatus, found: &[GroupProblems]) -> CommandError {
        let subject = match self.id.as_str() {
            NOOP => "the last resize".to_owned(),
            id => format!("migration {id}"),
        };
        let mut lines = vec![format!(
            "{subject} did not complete within {}, and was not cancelled",
            rsc_protocol::duration::format(self.timeout.unwrap_or_default())
        )];
        lines.extend(describe_progress(&status.migrations, local_time()));
        lines.extend(describe_waiting_groups(&status.groups));
        lines.extend(problems::describe_groups(found));
        CommandError::failed(lines.join("\n"))
    }
}

fn check_not_rolled_back(rows: &[MigrationResponse]) -> CommandResult {
    let Some(row) = rows.iter().find(|row| row.state.is_rollback()) else { return Ok(()) };
    let reason = row.rollback.as_ref().map(|note| match note.reason.as_str() {
        "" => note.requested_by.clone(),
        reason => format!("{}: {reason}", note.requested_by),
    });
    let reason = escaped(&reason.unwrap_or_default());
    let message = format!("migration {} is being rolled back ({reason})", row.resharding_id);
    Err(CommandError::new(Exit::Conflict, message))
}

/// Fails if a later resize has taken over the removed shards, which may still have unread messages.
fn check_not_replaced(rows: &[MigrationResponse]) -> CommandResult {
    for row in rows {
        if let Some(successor) = &row.replaced_by {
            let message = format!(
                "migration {} was replaced by {successor} before its removed shards were drained",
                row.resharding_id
            );
            return Err(CommandError::new(Exit::Conflict, escaped(&message)));
        }
    }
    Ok(())
}

/// Describes the shards that each group is waiting for, as escaped lines.
fn describe_waiting_groups<'g>(
    groups: impl IntoIterator<Item = (&'g String, &'g OrderStatus)>,
) -> Vec<String> {
    let of_group = |(group, status): (&String, &OrderStatus)| {
        let note = if status.has_consumers { "" } else { " has no consumers" };
        let lines = describe_key_order_wait(status);
        lines.iter().map(|line| escaped(&format!("group {group}{note}: {line}"))).collect::<Vec<_>>()
    };
    groups.into_iter().flat_map(of_group).collect()
}
