//! `rsc backup`: writes group metadata to a file. Each group is read atomically.

mod temp_file;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::Args;
use rsc_process::stdio;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::{GroupKey, pluralize};
use rsc_store::{GroupHistory, GroupIndex, HealthCheck, StoreError, StreamMetadata};

use super::backup_file::{HistoryLine, SavedGroup, Writer};
use super::lookup::{MetadataLookup, lookup};
use super::scan::{ScanOptions, scan_group_keys};
use super::{GroupFilter, RedisContext};
use crate::commands::args::StoreArguments;
use crate::config::{LoadedConfig, one_line};

/// History entries fetched per request.
const HISTORY_PAGE: usize = 500;

/// Arguments of `rsc backup`.
#[derive(Args, Clone, Debug)]
pub(crate) struct BackupArguments {
    #[command(flatten)]
    pub(crate) config: StoreArguments,
    /// Output file, or - for standard output
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
    /// Include each group's history
    #[arg(long)]
    history: bool,
    /// Include the tombstones of deleted groups
    #[arg(long)]
    tombstones: bool,
    #[command(flatten)]
    filter: GroupFilter,
}

/// Writes the backup. Exits with 1 if it is incomplete, keeping the groups that could be read.
///
/// # Errors
/// Fails, leaving no file, if Redis is unavailable or the file cannot be written.
pub(crate) fn run(loaded: LoadedConfig, arguments: &BackupArguments) -> anyhow::Result<ExitCode> {
    super::run(loaded, async |redis| {
        let warnings = if arguments.file == Path::new("-") {
            write_to(redis, arguments, io::stdout().lock()).await?.1
        } else {
            to_file(redis, arguments).await?
        };
        for warning in &warnings {
            warn(warning);
        }
        Ok(if warnings.iter().any(|warning| warning.is_incomplete) {
            ExitCode::FAILURE
        } else {
            ExitCode::SUCCESS
        })
    })
}

struct Warning {
    text: String,
    /// Requested data is missing from the backup.
    is_incomplete: bool,
}

impl Warning {
    fn incomplete(text: String) -> Self {
        Warning { text, is_incomplete: true }
    }

    /// An empty backup only counts as incomplete if a filter was given.
    fn empty_backup(filter: &GroupFilter) -> Self {
        if filter.is_empty() {
            return Warning::notice("there are no groups: the backup is empty".to_owned());
        }
        Warning::incomplete("no group matches the given names: the backup is empty".to_owned())
    }

    fn notice(text: String) -> Self {
        Warning { text, is_incomplete: false }
    }
}

fn warn(warning: &Warning) {
    // If stderr is closed, the exit code still reports the problem.
    let _ = writeln!(io::stderr(), "warning: {}", one_line(&warning.text));
}

/// Writes to a temporary file and renames it when complete.
async fn to_file(redis: &RedisContext, arguments: &BackupArguments) -> anyhow::Result<Vec<Warning>> {
    let path = &arguments.file;
    let display = path.display();
    let existing = std::fs::symlink_metadata(path).ok();
    if existing.as_ref().is_some_and(|existing| !existing.file_type().is_file()) {
        bail!("{display} is not a regular file: specify a file, or - for standard output");
    }
    if existing.is_some() && !arguments.force {
        bail!("{display} exists: choose another name, or replace it with --force");
    }
    let directory = match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    };
    let file = temp_file::create(directory, path).with_context(|| format!("cannot write to {display}"))?;
    let (writer, warnings, groups) = write_to(redis, arguments, BufWriter::new(file)).await?;
    let file = writer.into_inner().map_err(io::IntoInnerError::into_error)?;
    // Never replace the last good backup with that of an emptied or wrong Redis.
    if groups == 0 && existing.is_some() {
        warnings.iter().for_each(warn);
        bail!(
            "no group was found, so {display} was not replaced: check the redis URL and database, \
             or choose another file name"
        );
    }
    file.as_file().sync_all().with_context(|| format!("cannot write to {display}"))?;
    let persisted = if arguments.force { file.persist(path) } else { file.persist_noclobber(path) };
    if persisted.as_ref().is_err_and(|error| error.error.kind() == io::ErrorKind::AlreadyExists) {
        bail!(
            "{display} was created by another process during the backup: choose another name, or \
             replace it with --force"
        );
    }
    persisted
        .map_err(|error| error.error)
        .with_context(|| format!("cannot rename the backup to {display}"))?;
    // Sync the directory to make the rename durable.
    std::fs::File::open(directory).and_then(|directory| directory.sync_all())?;
    stdio::print(&format!("{} written to {display}\n", pluralize(groups, "group")))?;
    Ok(warnings)
}

/// Writes the backup to `out`. Returns `out`, the warnings and the number of groups written.
async fn write_to<W: Write>(
    redis: &RedisContext,
    arguments: &BackupArguments,
    out: W,
) -> anyhow::Result<(W, Vec<Warning>, u64)> {
    let started = redis.store.ping().await?;
    let mut warnings = Vec::new();
    let (indexed, index_error) = match redis.store.index().await {
        Ok(entries) => (entries.into_iter().collect::<BTreeSet<String>>(), None),
        Err(error @ (StoreError::Rejected(_) | StoreError::WrongType(_))) => (BTreeSet::new(), Some(error)),
        Err(error) => return Err(error.into()),
    };
    // Also scan, to include groups that are missing from the index.
    let scanned = match scan_group_keys(redis, ScanOptions::DEFAULT).await {
        Ok(keys) => {
            if let Some(error) = index_error {
                let text = format!("the index cannot be read, so groups were found by scanning: {error}");
                warnings.push(Warning::notice(text));
            }
            keys
        }
        // Neither the index nor the scan can list the groups.
        Err(error) if index_error.is_some() => return Err(index_error.unwrap_or(error).into()),
        Err(error) => {
            let text = format!("the key scan failed, so only indexed groups are included: {error}");
            warnings.push(Warning::notice(text));
            BTreeSet::new()
        }
    };
    let is_metadata = |key: &&String| redis.keys.metadata_hash_tag(key).is_some();
    let keys: BTreeSet<&String> = indexed.iter().chain(scanned.iter().filter(is_metadata)).collect();
    let settings = redis.store.decode_stream_settings().await.unwrap_or_else(|error| {
        warnings.push(Warning::incomplete(format!("retention settings were not saved: {error}")));
        BTreeMap::new()
    });
    let mut writer = Writer::new(out, started, redis.keys.prefix())?;
    for key in keys {
        let is_indexed = indexed.contains(key);
        if let Some(mut group) = read_group(redis, arguments, key, is_indexed, &mut warnings).await? {
            match settings.get(&group.stream_prefix) {
                Some(Ok(stream)) => {
                    group.retention_window_ms = stream.retention_window_ms;
                    group.is_default_retention = stream.is_default_retention;
                }
                Some(Err(error)) => {
                    warnings
                        .push(Warning::incomplete(format!("retention was not saved with {key}: {error}")));
                }
                None => {}
            }
            writer.group(group)?;
        }
    }
    if arguments.tombstones {
        for key in scanned.iter().filter_map(|key| key.strip_suffix("}:tombstone")) {
            let metadata = format!("{key}}}:metadata");
            if let MetadataLookup::Missing { deleted: Some((group, tombstone)) } =
                lookup(redis, &metadata).await?
                && arguments.filter.matches(&group)
            {
                writer.tombstone(tombstone)?;
            }
        }
    }
    let groups = writer.groups;
    if groups == 0 && writer.tombstones == 0 && warnings.iter().all(|warning| !warning.is_incomplete) {
        warnings.push(Warning::empty_backup(&arguments.filter));
    }
    Ok((writer.finish()?, warnings, groups))
}

/// Reads the group at `key`. Returns `None` if it is filtered out or has no metadata.
async fn read_group(
    redis: &RedisContext,
    arguments: &BackupArguments,
    key: &str,
    is_indexed: bool,
    warnings: &mut Vec<Warning>,
) -> anyhow::Result<Option<SavedGroup>> {
    let may_match = || {
        let pairs = redis.keys.candidate_groups(key);
        arguments.filter.is_empty() || pairs.iter().any(|pair| arguments.filter.matches(pair))
    };
    let mut saved = match lookup(redis, key).await? {
        MetadataLookup::Valid(stored) => {
            let group = stored.group().clone();
            if !arguments.filter.matches(&group) {
                return Ok(None);
            }
            SavedGroup::new(group.stream_prefix(), group.consumer_group(), stored.now, stored.fields)
        }
        MetadataLookup::Unreadable { error: error @ rsc_group_core::LoadError::Oversized { .. }, .. } => {
            if may_match() {
                warnings.push(Warning::incomplete(format!("skipped {key}: {error}")));
            }
            return Ok(None);
        }
        MetadataLookup::Unreadable { owner, error, fields, now } => {
            let group = owner.or_else(|| redis.keys.candidate_groups(key).into_iter().next());
            let Some(group) = group.filter(|_| may_match()) else { return Ok(None) };
            let text = format!("{key} was saved, but cannot be restored: {error}");
            warnings.push(Warning::incomplete(text));
            let mut saved = SavedGroup::new(group.stream_prefix(), group.consumer_group(), now, fields);
            saved.unusable = Some(error.to_string());
            saved
        }
        MetadataLookup::WrongType { found } => {
            if may_match() {
                warnings.push(Warning::incomplete(format!(
                    "skipped {key}: it holds a {found}, not group metadata"
                )));
            }
            return Ok(None);
        }
        // Deleted after the scan.
        MetadataLookup::Missing { .. } if !is_indexed => return Ok(None),
        MetadataLookup::Missing { deleted: None } => {
            if may_match() {
                let text =
                    format!("skipped {key}: it is indexed but does not exist (GROUP_METADATA_MISSING)");
                warnings.push(Warning::incomplete(text));
            }
            return Ok(None);
        }
        MetadataLookup::Missing { deleted: Some(_) } => return Ok(None),
        MetadataLookup::InvalidKey => {
            if arguments.filter.is_empty() {
                let place = if is_indexed { "index entry" } else { "key" };
                warnings.push(Warning::notice(format!("skipped {place} {key}: not a valid metadata key")));
            }
            return Ok(None);
        }
    };
    if arguments.history
        && let Ok(group) = GroupKey::new(saved.stream_prefix.as_str(), saved.consumer_group.as_str())
    {
        match history(redis, &group).await {
            Ok(lines) => saved.history = lines,
            Err(StoreError::WrongType(error)) => {
                warnings.push(Warning::incomplete(format!("group saved without its history: {error}")));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Some(saved))
}

/// Reads a group's full history, oldest first.
async fn history(redis: &RedisContext, group: &GroupKey) -> Result<Vec<HistoryLine>, StoreError> {
    let mut lines = Vec::new();
    let mut before: Option<EntryId> = None;
    loop {
        let page = redis.store.history(group, before, HISTORY_PAGE).await?;
        before = page.entries.last().map(|(id, _)| *id);
        lines.extend(page.entries.into_iter().map(|(id, entry)| HistoryLine { id, entry }));
        if !page.more || before.is_none() {
            lines.reverse();
            return Ok(lines);
        }
    }
}
