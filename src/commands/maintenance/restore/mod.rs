//! `rsc restore`: restores each group of a backup atomically, under its mutex.

mod decision;
mod result;
mod retention;
mod validate;
mod write;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use rsc_group_core::Tombstone;
use rsc_process::args::{Output, UsageError};
use rsc_process::stdio;
use rsc_protocol::GroupKey;
use rsc_protocol::heartbeat::MAX_COUNTER;
use rsc_protocol::streams::Retention;
use rsc_store::{HealthCheck, MetadataStore, ReadResult, StoreError, confirmed};
use serde_json::json;

use super::backup_file::{BackupFile, Entry, SavedGroup};
use super::{GroupFilter, RedisContext};
use crate::commands::args::StoreArguments;
use crate::config::{LoadedConfig, one_line};
use decision::{Backup, Current, Decision, classify_current, validate_and_decide};
use result::{GroupResult, Outcome, unchanged};

const RESTORE_TOMBSTONE: &str = include_str!("restore_tombstone.lua");

/// Arguments of `rsc restore`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RestoreArguments {
    #[command(flatten)]
    pub(crate) config: StoreArguments,
    /// File written by `rsc backup`, or - for standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Show the changes without applying them
    #[arg(long)]
    dry_run: bool,
    /// Overwrite newer or corrupt metadata, and restore deleted groups
    #[arg(long)]
    force: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    filter: GroupFilter,
}

/// Restores a backup. Exits with 1 if any group was not fully restored.
///
/// # Errors
/// Fails without changes if the file is invalid or incomplete.
pub(crate) fn run(loaded: LoadedConfig, arguments: &RestoreArguments) -> anyhow::Result<ExitCode> {
    let display = arguments.file.display().to_string();
    let restore_all = async |redis: &RedisContext| -> anyhow::Result<ExitCode> {
        let input = open(&arguments.file).with_context(|| format!("cannot read {display}"))?;
        let file = BackupFile::read(input).with_context(|| display.clone())?;
        let configured = redis.keys.prefix();
        let backed_up = file.header.key_prefix.as_str();
        if configured != backed_up {
            let problem = format!(
                "{display} has key prefix {backed_up:?}, but store.key-prefix is {configured:?}: \
                 they must match"
            );
            return Err(UsageError::new(problem).into());
        }
        // Report a configuration error once instead of for every group.
        if let Err(error @ StoreError::Misconfigured(_)) = redis.store.ping().await {
            return Err(error.into());
        }
        let mut results = Vec::new();
        let mut report = |result: Option<GroupResult>| {
            let text = result.as_ref().filter(|_| arguments.output == Output::Text).map(line);
            results.extend(result);
            stdio::print(&text.unwrap_or_default())
        };
        let mut windows = BTreeMap::new();
        for saved in file.entries() {
            report(match saved? {
                Entry::Group(saved) => restore(redis, arguments, &saved).await.inspect(|result| {
                    if saved.retention_window_ms.is_some()
                        && !result.outcome.is_failure()
                        && let Ok(group) = GroupKey::new(&saved.stream_prefix, &saved.consumer_group)
                    {
                        let window_ms = saved.retention_window_ms;
                        let setting = Retention { window_ms, is_default: saved.is_default_retention };
                        windows.insert(saved.stream_prefix.clone(), (group, setting));
                    }
                }),
                Entry::Tombstone(tombstone) => restore_tombstone(redis, arguments, &tombstone).await,
            })?;
        }
        // Retention comes last, so that it cannot trim what a group later in the file needs.
        for (group, setting) in windows.values() {
            report(retention::restore(redis, arguments, group, *setting).await)?;
        }
        if arguments.output == Output::Json {
            let document = json!({
                "version": 1,
                "dryRun": arguments.dry_run,
                "backupCreatedAt": file.header.created_at,
                "groups": results,
            });
            stdio::print_document(&format!("{document:#}\n"))?;
        }
        if results.is_empty() {
            anyhow::bail!("{display}: nothing to restore; check the file, the stream and the group");
        }
        let has_failure = results.iter().any(|result| result.outcome.is_failure());
        Ok(if has_failure { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    };
    super::run(loaded, async |redis| {
        if arguments.dry_run { restore_all(redis).await } else { confirmed(restore_all(redis)).await }
    })
}

fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    if path == Path::new("-") {
        return Ok(Box::new(io::stdin()));
    }
    Ok(Box::new(File::open(path)?))
}

fn line(result: &GroupResult) -> String {
    let group = format!("{}:{}", result.stream_prefix, result.consumer_group);
    format!("{:<13} {}: {}\n", result.outcome.label(), one_line(&group), one_line(&result.message))
}

async fn restore(
    redis: &RedisContext,
    arguments: &RestoreArguments,
    saved: &SavedGroup,
) -> Option<GroupResult> {
    let group = match GroupKey::new(saved.stream_prefix.as_str(), saved.consumer_group.as_str()) {
        Ok(group) => group,
        Err(error) => {
            return Some(GroupResult {
                stream_prefix: saved.stream_prefix.clone(),
                consumer_group: saved.consumer_group.clone(),
                outcome: Outcome::Refused,
                message: format!("invalid group name: {error}"),
            });
        }
    };
    if !arguments.filter.matches(&group) {
        return None;
    }
    let fields = saved.fields();
    let loaded = match (&saved.unusable, rsc_group_core::load(&group, &fields, &redis.timing)) {
        (None, Ok(loaded)) => loaded,
        (Some(unusable), _) => {
            let message = format!("the metadata was already corrupt when it was backed up: {unusable}");
            return Some(GroupResult::new(&group, Outcome::Refused, message));
        }
        (None, Err(error)) => {
            let message = format!("invalid metadata in the backup: {error}");
            return Some(GroupResult::new(&group, Outcome::Refused, message));
        }
    };
    if loaded.store_version.live_revision.0 >= MAX_COUNTER {
        // Restoring increments the counter, which would make the metadata unreadable.
        let message = "invalid metadata in the backup: liveRevision is at its maximum";
        return Some(GroupResult::new(&group, Outcome::Refused, message));
    }
    let backup = Backup { group, saved, fields, loaded };
    if !arguments.dry_run {
        // Without its replicas, a server fails here. Later, the group's mutex would stay locked.
        if let Err(error) = redis.store.read(&backup.group).await {
            return Some(GroupResult::new(&backup.group, Outcome::Failed, error.to_string()));
        }
        return Some(write::restore_group(redis, arguments.force, &backup).await);
    }
    let result = dry_run(redis, arguments, &backup).await;
    Some(result.unwrap_or_else(|error| GroupResult::new(&backup.group, Outcome::Failed, error.to_string())))
}

async fn dry_run(
    redis: &RedisContext,
    arguments: &RestoreArguments,
    backup: &Backup<'_>,
) -> Result<GroupResult, StoreError> {
    let group = &backup.group;
    let (now, current) = match redis.store.read(group).await? {
        ReadResult::Metadata { now, fields, .. } => (now, classify_current(redis, backup, &fields)),
        ReadResult::Missing { now, tombstone } => {
            (now, Current::Missing(tombstone.filter(|tombstone| tombstone.belongs_to(group))))
        }
        ReadResult::WrongType { now, found } => (now, Current::WrongType(found)),
    };
    Ok(match validate_and_decide(redis, &backup.loaded, &current, now, arguments.force) {
        Decision::Restore { reason, .. } => GroupResult::new(group, Outcome::WouldBeRestored, reason),
        Decision::Unchanged => unchanged(group),
        Decision::Reject(reason) => GroupResult::new(group, Outcome::Refused, reason),
    })
}

async fn restore_tombstone(
    redis: &RedisContext,
    arguments: &RestoreArguments,
    tombstone: &Tombstone,
) -> Option<GroupResult> {
    let group = GroupKey::new(&tombstone.stream_prefix, &tombstone.consumer_group).ok()?;
    if !arguments.filter.matches(&group) {
        return None;
    }
    let result = match write_tombstone(redis, arguments, &group, tombstone).await {
        Ok((outcome, message)) => GroupResult::new(&group, outcome, format!("tombstone: {message}")),
        Err(error) => GroupResult::new(&group, Outcome::Failed, format!("tombstone: {error}")),
    };
    Some(result)
}

async fn write_tombstone(
    redis: &RedisContext,
    arguments: &RestoreArguments,
    group: &GroupKey,
    tombstone: &Tombstone,
) -> Result<(Outcome, &'static str), StoreError> {
    let tombstone_ttl_ms = i64::try_from(Tombstone::TTL_MS).unwrap_or(i64::MAX);
    let now = redis.store.ping().await?;
    if now.since(tombstone.deleted_at) >= tombstone_ttl_ms {
        return Ok((Outcome::Skipped, "the group was deleted more than a day ago"));
    }
    if arguments.dry_run {
        return Ok(match redis.store.read(group).await? {
            ReadResult::Missing { tombstone: None, .. } => (Outcome::WouldBeRestored, "it was missing"),
            _ => (Outcome::Skipped, "metadata or a tombstone already exists"),
        });
    }
    let metadata = redis.keys.metadata(group);
    let mut call = redis::cmd("EVAL");
    call.arg(RESTORE_TOMBSTONE).arg(2).arg(&metadata).arg(redis.keys.tombstone(group));
    let Ok(serde_json::Value::Object(fields)) = serde_json::to_value(tombstone) else {
        return Err(StoreError::Unexpected("the tombstone is not a JSON object".to_owned()));
    };
    for (name, value) in fields {
        call.arg(name).arg(value.as_str().map_or_else(|| value.to_string(), str::to_owned));
    }
    Ok(match rsc_redis::text(redis.admin.send_by_key(&metadata, &call).await?)?.as_str() {
        "restored" => {
            redis.store.track_tombstone(group).await?;
            (Outcome::Restored, "it was missing")
        }
        _ => (Outcome::Skipped, "metadata or a tombstone already exists"),
    })
}
