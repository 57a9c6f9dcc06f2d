//! `rsc repair index`: rebuilds the group index. Group metadata is never modified.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use rsc_process::args::Output;
use rsc_process::stdio;
use rsc_store::{GroupIndex, HealthCheck, StoreError};
use serde::Serialize;
use serde_json::json;

use super::RedisContext;
use super::lookup::{MetadataLookup, lookup};
use super::scan::{ScanOptions, scan_group_keys};
use crate::commands::args::StoreArguments;
use crate::config::{LoadedConfig, one_line};

/// Arguments of `rsc repair index`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RepairIndexArguments {
    #[command(flatten)]
    pub(crate) config: StoreArguments,
    /// Show the changes without applying them
    #[arg(long)]
    dry_run: bool,
    /// Also remove entries whose metadata was lost, as if those groups had never existed
    #[arg(long)]
    remove_missing: bool,
    /// Keys examined per SCAN call
    #[arg(long, value_name = "N", default_value_t = ScanOptions::DEFAULT.count, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    scan_count: u32,
    /// Delay between SCAN calls
    #[arg(long, value_name = "TIME", default_value = "10ms", value_parser = rsc_protocol::duration::parse)]
    scan_pause: Duration,
    /// Time limit for the scan
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = rsc_protocol::duration::parse)]
    time_limit: Duration,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Action {
    Add,
    Remove,
    /// Keep an invalid entry in the index.
    Keep,
    /// Do not index an invalid key.
    LeaveOut,
    /// Remove the TTL of the index.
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
/// Fails on a Redis error or if the scan times out. Changes already made remain valid.
pub(crate) fn run(loaded: LoadedConfig, arguments: &RepairIndexArguments) -> anyhow::Result<ExitCode> {
    super::run(loaded, async |redis| {
        // Report configuration errors before scanning.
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
                stdio::print_document(&format!("{document:#}\n"))?;
            }
            Output::Text => stdio::print(&text(&steps, arguments.dry_run))?,
        }
        Ok(ExitCode::SUCCESS)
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
            (Action::Persist, true) => "would remove TTL",
        };
        text.push_str(&format!("{label:<12} {}: {}\n", one_line(&step.key), one_line(&step.reason)));
    }
    if steps.is_empty() {
        text.push_str("nothing to repair: the index matches the stored groups\n");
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
    // Read the index after the scan, so that a group created in between does not look unindexed.
    let indexed: BTreeSet<String> = redis.store.index().await?.into_iter().collect();
    let mut steps = Vec::new();
    steps.extend(persist(redis, arguments).await?);
    for key in keys.iter().filter(|key| redis.keys.metadata_hash_tag(key).is_some()) {
        if !indexed.contains(key) {
            steps.extend(repair_unindexed(redis, arguments, key).await?);
        }
    }
    for key in &indexed {
        steps.extend(repair_entry(redis, arguments, key).await?);
    }
    Ok(steps)
}

/// Removes any TTL from the index.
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
    let reason = format!("the index was due to expire in {left} ms: find out what set its TTL");
    Ok(Some(RepairStep { action: Action::Persist, key: index, reason }))
}

/// Indexes `key` if it holds the metadata of a matching group.
async fn repair_unindexed(
    redis: &RedisContext,
    arguments: &RepairIndexArguments,
    key: &str,
) -> Result<Option<RepairStep>, StoreError> {
    let (owner, reason) = match lookup(redis, key).await? {
        MetadataLookup::Valid(stored) => {
            (Some(stored.group().clone()), format!("metadata of group {}", stored.group()))
        }
        // A corrupt group still exists, so it belongs in the index.
        MetadataLookup::Unreadable { owner: Some(owner), error, .. } => {
            (Some(owner.clone()), format!("corrupt metadata of group {owner}: {error}"))
        }
        MetadataLookup::Unreadable { owner: None, error, .. } => {
            (None, format!("the metadata does not name a group that matches this key: {error}"))
        }
        MetadataLookup::WrongType { found } => (None, format!("holds a {found}, not group metadata")),
        MetadataLookup::InvalidKey => (None, "not a valid metadata key".to_owned()),
        // Deleted since the scan.
        MetadataLookup::Missing { .. } => return Ok(None),
    };
    if let Some(owner) = owner.as_ref().filter(|_| !arguments.dry_run) {
        redis.store.index_add(owner).await?;
    }
    let action = if owner.is_some() { Action::Add } else { Action::LeaveOut };
    Ok(Some(RepairStep { action, key: key.to_owned(), reason }))
}

/// Removes an index entry if it is stale.
async fn repair_entry(
    redis: &RedisContext,
    arguments: &RepairIndexArguments,
    key: &str,
) -> Result<Option<RepairStep>, StoreError> {
    let missing = if arguments.remove_missing { Action::Remove } else { Action::Keep };
    let (action, reason) = match lookup(redis, key).await? {
        MetadataLookup::Valid(_) | MetadataLookup::Unreadable { .. } | MetadataLookup::WrongType { .. } => {
            return Ok(None);
        }
        MetadataLookup::Missing { deleted: Some((group, tombstone)) } => {
            (Action::Remove, format!("group {group} was deleted at {}", tombstone.deleted_at))
        }
        MetadataLookup::Missing { deleted: None } => {
            let hint = if missing == Action::Keep {
                ": restore or delete the group, or drop the entry with --remove-missing"
            } else {
                ""
            };
            (
                missing,
                format!(
                    "the metadata is missing but the group was not deleted (GROUP_METADATA_MISSING){hint}"
                ),
            )
        }
        MetadataLookup::InvalidKey if missing == Action::Keep => {
            (missing, "not a valid metadata key: drop the entry with --remove-missing".to_owned())
        }
        MetadataLookup::InvalidKey => (missing, "not a valid metadata key".to_owned()),
    };
    if action == Action::Remove && !arguments.dry_run {
        update_index(redis, "SREM", key).await?;
        // If the group was just recreated, this removed its new entry. Add it back.
        if matches!(lookup(redis, key).await?, MetadataLookup::Valid(_)) {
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
