//! `rsc repair index`: makes the index of groups (`P:groups`) say again which groups there are. Records are never
//! touched.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use rsc_store::{GroupStore, StoreError};
use serde::Serialize;
use serde_json::json;

use super::look_up::{KeyState, lookup};
use super::scan::{ScanOptions, scan_group_keys};
use super::{Output, RedisContext, one_line};
use crate::cli::StoreArguments;
use crate::config::LoadedConfig;

/// What can be repaired.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum RepairCommand {
    /// Rebuild the index of groups by looking through all keys
    Index(Box<RepairIndexArguments>),
}

impl RepairCommand {
    /// What decides the configuration.
    pub(crate) fn config(&self) -> &StoreArguments {
        let RepairCommand::Index(arguments) = self;
        &arguments.config
    }
}

/// Arguments of `rsc repair index`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RepairIndexArguments {
    #[command(flatten)]
    config: StoreArguments,
    /// Say what would be done, and do nothing
    #[arg(long)]
    dry_run: bool,
    /// Also remove entries whose record is missing although nobody deleted the group: it is then as if it had never
    /// been created
    #[arg(long)]
    remove_missing: bool,
    /// Keys that Redis looks at for one page
    #[arg(long, value_name = "N", default_value_t = ScanOptions::DEFAULT.count, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    scan_count: u32,
    /// Pause between two pages
    #[arg(long, value_name = "TIME", default_value = "10ms", value_parser = humantime::parse_duration)]
    scan_pause: Duration,
    /// When the scan is given up
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = humantime::parse_duration)]
    time_limit: Duration,
    /// How the outcome is printed
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// What is done about one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Action {
    /// Put into the index.
    Add,
    /// Taken out of the index.
    Remove,
    /// Left in the index, though something is wrong with it.
    Keep,
    /// Left out of the index.
    LeaveOut,
    /// The index had a TTL, which is removed.
    Persist,
}

#[derive(Clone, Debug, Serialize)]
struct RepairStep {
    action: Action,
    key: String,
    reason: String,
}

/// Repairs the index.
///
/// # Errors
/// When Redis does not answer or refuses, or the scan takes too long. What was done until then stays, and is right.
pub(crate) fn run(loaded: LoadedConfig, command: &RepairCommand) -> anyhow::Result<ExitCode> {
    let RepairCommand::Index(arguments) = command;
    super::run(loaded, async |redis| {
        // What is wrong with the configuration is said in its own words.
        redis.store.ping().await?;
        let steps = repair(redis, arguments).await?;
        match arguments.output {
            Output::Json => {
                let document = json!({
                    "version": 1,
                    "dryRun": arguments.dry_run,
                    "index": redis.keys.groups(),
                    "actions": steps,
                });
                crate::print(&format!("{document:#}\n"))
            }
            Output::Text => crate::print(&text(&steps, arguments.dry_run)),
        }
    })
}

fn text(steps: &[RepairStep], dry_run: bool) -> String {
    let mut text = String::new();
    for step in steps {
        let label = match (step.action, dry_run) {
            (Action::Add, false) => "added",
            (Action::Add, true) => "would add",
            (Action::Remove, false) => "removed",
            (Action::Remove, true) => "would remove",
            (Action::Keep, _) => "kept",
            (Action::LeaveOut, _) => "left out",
            (Action::Persist, false) => "TTL removed",
            (Action::Persist, true) => "TTL would go",
        };
        text.push_str(&format!("{label:<12} {}: {}\n", one_line(&step.key), one_line(&step.reason)));
    }
    if steps.is_empty() {
        text.push_str("nothing to repair: the index names every group and nothing else\n");
    }
    text
}

async fn repair(
    redis: &RedisContext,
    arguments: &RepairIndexArguments,
) -> Result<Vec<RepairStep>, StoreError> {
    let options = ScanOptions {
        count: arguments.scan_count,
        pause: arguments.scan_pause,
        time_limit: arguments.time_limit,
    };
    let keys = scan_group_keys(redis, options).await?;
    // Read after the scan: a group that was created meanwhile is then in both.
    let indexed: BTreeSet<String> = redis.store.index().await?.into_iter().collect();
    let mut steps = Vec::new();
    steps.extend(persist(redis, arguments).await?);
    for key in keys.iter().filter(|key| redis.keys.metadata_hash_tag(key).is_some()) {
        if !indexed.contains(key)
            && let Some(step) = repair_unindexed(redis, arguments, key).await?
        {
            steps.push(step);
        }
    }
    for key in &indexed {
        if let Some(step) = repair_entry(redis, arguments, key).await? {
            steps.push(step);
        }
    }
    Ok(steps)
}

/// An index with a TTL would vanish with all that was repaired.
async fn persist(
    redis: &RedisContext,
    arguments: &RepairIndexArguments,
) -> Result<Option<RepairStep>, StoreError> {
    let index = redis.keys.groups();
    let left = redis.admin.send_by_key(&index, redis::cmd("PTTL").arg(&index)).await?;
    let redis::Value::Int(left @ 0..) = left else { return Ok(None) };
    if !arguments.dry_run {
        redis.admin.send_by_key(&index, redis::cmd("PERSIST").arg(&index)).await?;
    }
    let reason = format!("the index would have vanished in {left} ms: find out who set its TTL");
    Ok(Some(RepairStep { action: Action::Persist, key: index, reason }))
}

/// A metadata key that the index does not name.
async fn repair_unindexed(
    redis: &RedisContext,
    arguments: &RepairIndexArguments,
    key: &str,
) -> Result<Option<RepairStep>, StoreError> {
    let (action, reason) = match lookup(redis, key).await? {
        KeyState::Valid(stored) => (Action::Add, format!("the record of group {}", stored.group())),
        // The group exists and is in trouble; the index has to say that it exists.
        KeyState::Unreadable { owner: Some(owner), error, .. } => {
            (Action::Add, format!("the record of group {owner}, which cannot be used: {error}"))
        }
        KeyState::Unreadable { owner: None, error, .. } => {
            (Action::LeaveOut, format!("the record does not say that it is this key's: {error}"))
        }
        KeyState::WrongType { found } => (Action::LeaveOut, format!("holds a {found}, not a record")),
        KeyState::InvalidKey => (Action::LeaveOut, "no group's names give this key".to_owned()),
        // Deleted since the scan.
        KeyState::Missing { .. } => return Ok(None),
    };
    if action == Action::Add && !arguments.dry_run {
        update_index(redis, "SADD", key).await?;
    }
    Ok(Some(RepairStep { action, key: key.to_owned(), reason }))
}

/// An entry of the index.
async fn repair_entry(
    redis: &RedisContext,
    arguments: &RepairIndexArguments,
    key: &str,
) -> Result<Option<RepairStep>, StoreError> {
    let missing = if arguments.remove_missing { Action::Remove } else { Action::Keep };
    let (action, reason) = match lookup(redis, key).await? {
        KeyState::Valid(_) | KeyState::Unreadable { .. } | KeyState::WrongType { .. } => return Ok(None),
        KeyState::Missing { deleted: Some((group, tombstone)) } => {
            (Action::Remove, format!("group {group} was deleted at {}", tombstone.deleted_at))
        }
        KeyState::Missing { deleted: None } => {
            let hint = if missing == Action::Keep {
                ": restore the record, or delete the group through the API; --remove-missing forgets it"
            } else {
                ""
            };
            (
                missing,
                format!("the record is missing and nobody deleted the group (GROUP_METADATA_MISSING){hint}"),
            )
        }
        KeyState::InvalidKey if missing == Action::Keep => {
            (missing, "no group's key: --remove-missing removes it".to_owned())
        }
        KeyState::InvalidKey => (missing, "no group's key".to_owned()),
    };
    if action == Action::Remove && !arguments.dry_run {
        update_index(redis, "SREM", key).await?;
        // Created again in this very moment: its creator has put it into the index before we took it out.
        if matches!(lookup(redis, key).await?, KeyState::Valid(_)) {
            update_index(redis, "SADD", key).await?;
            return Ok(None);
        }
    }
    Ok(Some(RepairStep { action, key: key.to_owned(), reason }))
}

async fn update_index(redis: &RedisContext, command: &str, key: &str) -> Result<(), StoreError> {
    let index = redis.keys.groups();
    redis.admin.send_by_key(&index, redis::cmd(command).arg(&index).arg(key)).await.map(|_| ())
}
