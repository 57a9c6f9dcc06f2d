//! Checks the group index and each group's metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rsc_coordinator::diagnostics::offline::{correction, unavailable};
use rsc_coordinator::{CoordinatorError, Corruption};
use rsc_group_core::{Group, LoadError};
use rsc_protocol::{GroupKey, SNAPSHOT_STORAGE_FORMAT, redis_quote};
use rsc_store::{GroupIndex, StoreError};

use super::auxiliary_keys;
use super::format::count;
use super::query::{FailureBudget, key_type, ttl_ms};
use super::report::Report;
use crate::commands::maintenance::lookup::{MetadataLookup, StoredGroup, lookup};
use crate::commands::maintenance::scan::{ScanOptions, scan_group_keys_partial};
use crate::commands::maintenance::{RedisContext, abbreviate_list};

/// The index is briefly inconsistent while a group is created or deleted, so mismatches are
/// rechecked.
const RECHECK_DELAY: Duration = Duration::from_millis(500);
/// Metadata dated this far in the future is reported.
const SKEW_THRESHOLD_MS: i64 = 1_000;

/// The groups and keys found, as input for later checks.
pub(super) struct Inventory {
    /// Groups with valid metadata.
    pub(super) groups: Vec<Group>,
    /// Number of metadata keys that could not be read.
    pub(super) read_failures: usize,
    /// Set if both reading the index and scanning failed.
    pub(super) listing_error: Option<String>,
    /// All group keys, if the scan succeeded.
    pub(super) keys: Option<BTreeSet<String>>,
}

impl Inventory {
    /// Explains why groups may be missing from the inventory.
    pub(super) fn incomplete_reason(&self) -> Option<String> {
        let read_failures = (self.read_failures > 0).then(|| {
            let groups = count(self.read_failures, "group");
            format!("{groups} could not be read and were not checked; see the `records` check")
        });
        self.listing_error.clone().or(read_failures)
    }
}

pub(super) async fn check(
    redis: &RedisContext,
    budget: &mut FailureBudget,
    report: &mut Report,
) -> Inventory {
    let index_mark = report.mark();
    let indexed = read_index(redis, budget, report).await;
    let (scanned, failure) = scan_group_keys_partial(redis, ScanOptions::INTERACTIVE).await;
    let metadata: BTreeSet<String> =
        scanned.iter().filter(|key| redis.keys.metadata_hash_tag(key).is_some()).cloned().collect();
    let mut listing_error = None;
    let keys = match failure {
        None => Some(scanned),
        Some(error) => {
            if let Err(reason) = &indexed {
                listing_error = Some(format!(
                    "cannot list groups: both the key scan and reading the index failed ({reason})"
                ));
            }
            let reason = format!("the key scan failed, so unindexed groups may be missed: {error}");
            report.unknown("index", redis.keys.groups(), reason);
            None
        }
    };
    let mut reader = KeyReader { redis, budget: &mut *budget, failed: BTreeMap::new() };
    if let Ok(indexed) = &indexed {
        compare_index(&mut reader, indexed, &metadata, report).await;
        if !reader.failed.is_empty() {
            let reason = format!(
                "{} could not be read; see the `records` check",
                count(reader.failed.len(), "metadata key")
            );
            report.unknown("index", redis.keys.groups(), reason);
        }
        if indexed.is_empty() && metadata.is_empty() {
            report.info(
                "index.empty",
                redis.keys.groups(),
                "no groups exist. If there were groups, Redis has lost them: rsc restore a \
                 backup, or `rsc delete --force` and recreate each group \
                 (docs/runbooks/metadata-lost-or-corrupt.md)",
            );
        } else if report.is_clean_since(index_mark) {
            let message = format!("matches the stored metadata: {}", count(indexed.len(), "group"));
            report.ok("index", redis.keys.groups(), message);
        }
    }
    let mark = report.mark();
    let mut groups = Vec::new();
    for key in metadata.union(&indexed.unwrap_or_default()) {
        let Some(state) = reader.read(key).await else { continue };
        match state {
            MetadataLookup::Valid(stored) => {
                check_metadata(redis, key, &stored, keys.as_ref(), report).await;
                groups.push(stored.loaded.group);
            }
            MetadataLookup::Unreadable { error, .. } => report_corrupt(redis, key, error.into(), report),
            MetadataLookup::WrongType { found } => {
                report_corrupt(redis, key, Corruption::WrongType(found), report)
            }
            // Reported by `compare_index`.
            MetadataLookup::Missing { .. } | MetadataLookup::InvalidKey => {}
        }
    }
    reader.report_to(report);
    if let Some(reason) = &listing_error {
        report.unknown("records", redis.key_pattern(), reason);
    }
    let read_failures = reader.failed.len();
    auxiliary_keys::check(redis, &groups, keys.as_ref(), read_failures > 0, budget, report).await;
    if report.is_clean_since(mark) {
        let message = format!("valid metadata for {}", count(groups.len(), "group"));
        report.ok("records", redis.key_pattern(), message);
    }
    // Reported after the summary, because metadata that is being corrected is valid.
    for group in &groups {
        if let Some(problem) = correction(group) {
            let hint = "wait for a running coordinator to finish the correction";
            let key = redis.keys.metadata(&group.key);
            report.problem_with_hint("metadata.correction", key, &problem, Some(hint.to_owned()));
        }
    }
    Inventory { groups, read_failures, listing_error, keys }
}

/// Reads metadata keys, collecting failures so that each failing key is tried only once.
struct KeyReader<'r> {
    redis: &'r RedisContext,
    budget: &'r mut FailureBudget,
    /// The error message for each key.
    failed: BTreeMap<String, String>,
}

impl KeyReader<'_> {
    async fn read(&mut self, key: &str) -> Option<MetadataLookup> {
        if self.failed.contains_key(key) {
            return None;
        }
        match self.budget.run(lookup(self.redis, key)).await {
            Ok(state) => Some(state),
            Err(error) => {
                self.failed.insert(key.to_owned(), error.to_string());
                None
            }
        }
    }

    /// Reports one finding per distinct error.
    fn report_to(&self, report: &mut Report) {
        let mut by_reason: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (key, reason) in &self.failed {
            by_reason.entry(reason).or_default().push(key.clone());
        }
        for (reason, keys) in by_reason {
            report.unknown("records", abbreviate_list(&keys), format!("could not be read: {reason}"));
        }
    }
}

async fn read_index(
    redis: &RedisContext,
    budget: &mut FailureBudget,
    report: &mut Report,
) -> Result<BTreeSet<String>, StoreError> {
    let key = redis.keys.groups();
    if ttl_ms(redis, &key).await.is_ok_and(|left| left >= 0) {
        report.error(
            "index.ttl",
            &key,
            "has a TTL: once it expires, a restarted coordinator finds no groups",
            "rsc repair index, and find out what sets the TTL",
        );
    }
    match budget.run(redis.store.index()).await {
        Ok(entries) => Ok(entries.into_iter().collect()),
        Err(error) => {
            if matches!(error, StoreError::WrongType(_)) {
                report.error(
                    "index.type",
                    key,
                    "is not a set: the coordinator finds no groups at startup",
                    "rename the key, then rsc repair index",
                );
            } else {
                report.unknown("index", key, error.to_string());
            }
            Err(error)
        }
    }
}

async fn compare_index(
    reader: &mut KeyReader<'_>,
    indexed: &BTreeSet<String>,
    metadata: &BTreeSet<String>,
    report: &mut Report,
) {
    let unindexed: Vec<&String> = metadata.difference(indexed).collect();
    let mut suspect = Vec::new();
    for key in indexed {
        if let Some(MetadataLookup::Missing { .. } | MetadataLookup::InvalidKey) = reader.read(key).await {
            suspect.push(key);
        }
    }
    if unindexed.is_empty() && suspect.is_empty() {
        return;
    }
    tokio::time::sleep(RECHECK_DELAY).await;
    let now_indexed = match reader.budget.run(reader.redis.store.index()).await {
        Ok(entries) => entries,
        Err(error) => return report.unknown("index", reader.redis.keys.groups(), error.to_string()),
    };
    let now_indexed: BTreeSet<String> = now_indexed.into_iter().collect();
    for key in unindexed.into_iter().filter(|key| !now_indexed.contains(*key)) {
        let Some(state) = reader.read(key).await else { continue };
        match state {
            MetadataLookup::Valid(stored) => {
                let group = stored.group().clone();
                let message =
                    format!("group {group} is not in the index and will not be discovered after a restart");
                report.warning("index.unindexed", key, message, "rsc repair index");
            }
            MetadataLookup::Unreadable { owner: Some(_), .. } => report.warning(
                "index.unindexed",
                key,
                "the group is not in the index and will not be discovered after a restart",
                "rsc repair index",
            ),
            _ => {}
        }
    }
    for key in suspect.into_iter().filter(|key| now_indexed.contains(*key)) {
        if let Some(state) = reader.read(key).await {
            report_stale_entry(reader.redis, key, state, report);
        }
    }
}

fn report_stale_entry(redis: &RedisContext, key: &str, state: MetadataLookup, report: &mut Report) {
    match state {
        MetadataLookup::Missing { deleted: Some((group, tombstone)) } => {
            let at = tombstone.deleted_at;
            let message = format!(
                "is indexed, but group {group} was deleted at {at}: a running coordinator removes the entry"
            );
            report.info("index.deleted", key, message);
        }
        MetadataLookup::Missing { deleted: None } => {
            let Some(group) = redis.keys.candidate_groups(key).pop() else { return };
            let problem = unavailable(&CoordinatorError::missing(&group));
            let hint = "rsc restore a backup, or delete and recreate the group";
            report.problem_with_hint("index.missing", key, &problem, Some(hint.to_owned()));
        }
        MetadataLookup::InvalidKey => report.warning(
            "index.foreign",
            key,
            "is indexed but is not a valid metadata key",
            "rsc repair index --remove-missing",
        ),
        MetadataLookup::Valid(_) | MetadataLookup::Unreadable { .. } | MetadataLookup::WrongType { .. } => {}
    }
}

/// Reports metadata that fails to load. The coordinator neither serves nor overwrites it.
fn report_corrupt(redis: &RedisContext, key: &str, cause: Corruption, report: &mut Report) {
    // All groups that can have this key are displayed alike.
    let Some(group) = redis.keys.candidate_groups(key).pop() else { return };
    let (id, hint) = match &cause {
        Corruption::WrongType(_) => {
            ("metadata.type", "rename the key, then rsc restore a backup of the group or force its deletion")
        }
        Corruption::Decode(error) => id_and_hint(error),
    };
    let problem = unavailable(&CoordinatorError::corrupt(&group, cause));
    report.problem_with_hint(id, key, &problem, Some(hint.to_owned()));
}

fn id_and_hint(error: &LoadError) -> (&'static str, &'static str) {
    match error {
        LoadError::Schema { .. } => ("metadata.schema", "run the newer version of rsc that wrote it"),
        LoadError::StorageFormat { .. } => ("metadata.format", "run the newer version of rsc that wrote it"),
        LoadError::RevisionMismatch { .. } => ("metadata.revision", "rsc restore --force a backup of it"),
        LoadError::Collision { .. } | LoadError::Foreign { .. } => (
            "metadata.foreign",
            "find out what copied the key. If a group of this name should exist, rsc restore \
             --force a backup; otherwise RENAME the key and run rsc repair index \
             --remove-missing",
        ),
        LoadError::Oversized { .. } => {
            ("metadata.unreadable", "force the group's deletion, and create it again")
        }
        _ => ("metadata.unreadable", "rsc restore --force a backup, or force the group's deletion"),
    }
}

async fn check_metadata(
    redis: &RedisContext,
    key: &str,
    stored: &StoredGroup,
    keys: Option<&BTreeSet<String>>,
    report: &mut Report,
) {
    let group = &stored.loaded.group;
    if stored.has_ttl {
        report.error(
            "metadata.ttl",
            key,
            "has a TTL: the group is lost when it expires",
            format!(
                "PERSIST {}, and find out what sets the TTL; a running coordinator removes it \
                 with its next write",
                redis_quote(key)
            ),
        );
    }
    let format_version = stored
        .fields
        .get("layoutVersion")
        .map(|format_version| String::from_utf8_lossy(format_version).into_owned());
    // The delta storage format has its own `layoutVersion` and is also current.
    let is_current = stored.loaded.delta.is_some()
        || format_version.as_deref() == Some(SNAPSHOT_STORAGE_FORMAT.to_string().as_str());
    if !is_current {
        let format_version = format_version.unwrap_or_else(|| "absent".to_owned());
        let message =
            format!("layoutVersion is {format_version}; the next write makes it {SNAPSHOT_STORAGE_FORMAT}");
        report.info("metadata.format", key, message);
    }
    for violation in group.validate() {
        report.error(
            format!("invariant.{}", violation.invariant),
            key,
            format!("group {}: {}", group.key, violation.detail),
            "report it as a bug, with the output of rsc backup for this group",
        );
    }
    let behind = group.updated_at.since(stored.now);
    if behind >= SKEW_THRESHOLD_MS {
        report.warning(
            "metadata.clock",
            key,
            format!(
                "is dated {behind} ms ahead of Redis time, which can delay lease expiry by up to two leases"
            ),
            "compare the clocks of the Redis servers; see the `clock` check",
        );
    }
    if has_tombstone(redis, &group.key, keys).await {
        report.warning(
            "metadata.tombstone",
            key,
            format!(
                "group {} exists but has a tombstone: metadata loss would look like a deletion",
                group.key
            ),
            format!(
                "DEL {}; a running coordinator does it with its next write",
                redis_quote(&redis.keys.tombstone(&group.key))
            ),
        );
    }
}

async fn has_tombstone(redis: &RedisContext, group: &GroupKey, keys: Option<&BTreeSet<String>>) -> bool {
    let key = redis.keys.tombstone(group);
    if keys.is_some_and(|keys| !keys.contains(&key)) {
        return false;
    }
    key_type(redis, &key).await.is_ok_and(|kind| kind == "hash")
}
