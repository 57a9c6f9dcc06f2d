//! The streams of shards: are they there, with every group on them, and does anybody leave records unread?

use std::collections::{BTreeMap, BTreeSet};

use rsc_core::{Group, ShardSet};
use rsc_protocol::keys::shard_key;
use rsc_protocol::shell_quote;
use rsc_store::{BlockReason, DrainBlocker, ShardView, StoreError, StreamReads};

use super::count;
use super::facts::FailureBudget;
use super::groups::Inventory;
use super::report::Report;
use super::rights::is_about_rights;
use crate::cli::maintenance::{RedisContext, abbreviate_list};

/// Above the highest shard on record, so many indexes in a row without a stream end the search for further ones.
const SEARCH_WINDOW: u32 = 256;

/// Looks at every stream that a group is coordinated on.
pub(super) async fn check(
    redis: &RedisContext,
    found: &Inventory,
    budget: &mut FailureBudget,
    report: &mut Report,
) {
    let mut streams: BTreeMap<&str, Vec<&Group>> = BTreeMap::new();
    for group in &found.groups {
        streams.entry(group.key.stream_prefix()).or_default().push(group);
    }
    let mark = report.mark();
    let mut shards = 0;
    let mut unknown = UncheckedStreams::default();
    for (prefix, groups) in &streams {
        check_shard_counts(prefix, groups, report);
        let mut errors = BTreeSet::new();
        // Also on servers that no shard on record lies on: one that does not answer must not hide those.
        let extra = budget.run(find_extra_shards(redis, prefix, groups)).await.unwrap_or_else(|error| {
            errors.insert(error);
            ShardSet::new()
        });
        if !errors.iter().any(|error| is_about_rights(error)) {
            match budget.run(inspect_stream(redis, prefix, groups, &extra)).await {
                Ok(stream) => {
                    shards += stream.shards.len();
                    stream.report_to(report);
                }
                Err(error) => _ = errors.insert(error),
            }
        }
        errors.extend(probe_write(redis, prefix, groups, budget).await);
        let denied = match budget.run(denied_commands(redis, prefix)).await {
            Ok(denied) => denied,
            Err(error) => {
                errors.insert(error);
                Vec::new()
            }
        };
        if !denied.is_empty() {
            // By name, which is better than the words with which one of them was refused.
            errors.retain(|error| !is_about_rights(error));
            report_denied_commands(redis, prefix, &denied, report);
        }
        for error in errors {
            if is_about_rights(&error) {
                report_denied(prefix, &error, report);
            } else {
                unknown.insert(prefix, error);
            }
        }
    }
    unknown.report_to(report);
    if let Some(gap) = found.incomplete_reason() {
        report.unknown("shards", format!("{}:*", redis.keys.prefix()), gap);
    }
    if report.is_clean_since(mark) {
        let message = format!(
            "{}, {}: every one is there with every group on it, nothing is left unread in removed ones",
            count(streams.len(), "stream"),
            count(shards, "shard")
        );
        report.ok("shards", format!("{}:*", redis.keys.prefix()), message);
    }
}

/// A stream has one shard count.
fn check_shard_counts(prefix: &str, groups: &[&Group], report: &mut Report) {
    let counts: BTreeSet<u32> = groups.iter().map(|group| group.shard_count).collect();
    let is_idle = groups.iter().all(|group| group.active_resharding_id.is_none());
    if counts.len() > 1 && is_idle {
        let by_group: Vec<String> =
            groups.iter().map(|group| format!("{}: {}", group.key, group.shard_count)).collect();
        report.warning(
            "stream.count",
            prefix,
            format!(
                "its groups have different shard counts and no migration runs ({})",
                abbreviate_list(&by_group)
            ),
            "start a coordinator: it brings them together by itself",
        );
    }
}

/// What else than missing rights kept streams from being looked at: it has its own line (`writes`, `nodes`), and what meets all
/// streams is told once.
#[derive(Default)]
struct UncheckedStreams(BTreeMap<String, (String, BTreeSet<String>)>);

impl UncheckedStreams {
    fn insert(&mut self, prefix: &str, error: String) {
        // A code means the same whatever follows it; a failure of the connection is told by its words.
        let first = error.split(' ').next().unwrap_or_default();
        let is_code = !first.is_empty() && first.bytes().all(|byte| byte.is_ascii_uppercase());
        let cause = if is_code { first.to_owned() } else { error.clone() };
        self.0.entry(cause).or_insert_with(|| (error, BTreeSet::new())).1.insert(prefix.to_owned());
    }

    fn report_to(self, report: &mut Report) {
        for (error, prefixes) in self.0.into_values() {
            let prefixes: Vec<String> = prefixes.into_iter().collect();
            let subject = match &prefixes[..] {
                [prefix] => prefix.clone(),
                several => format!("{}: {}", count(several.len(), "stream"), abbreviate_list(several)),
            };
            report.unknown("shards", subject, format!("could not be looked at or tried: {error}"));
        }
    }
}

/// The commands that the user may not run on a stream's shards.
async fn denied_commands(redis: &RedisContext, prefix: &str) -> Result<Vec<String>, StoreError> {
    let provisions = redis.config.streams.provisioning_enabled;
    let denied = redis.store.missing_shard_permissions(&BTreeSet::from([prefix]), provisions).await?;
    Ok(denied.into_iter().flat_map(|denied| denied.commands).collect())
}

/// Tells them. The remedy gives them on the shards and nowhere else.
fn report_denied_commands(redis: &RedisContext, prefix: &str, commands: &[String], report: &mut Report) {
    let grants: Vec<String> = commands.iter().map(|command| format!("+{}", command.to_lowercase())).collect();
    let (keys, grants) = (format!("~{prefix}:*"), grants.join(" "));
    report.error(
        "shard.rights",
        prefix,
        format!("the user is refused on its shards: {}", commands.join(", ")),
        format!(
            "ACL SETUSER {} {} (before Redis 7 without the brackets, for all keys of the user); all rights are listed in docs/operations.md",
            shell_quote(redis.config.redis.user().unwrap_or("default")),
            shell_quote(&format!("({keys} {grants})"))
        ),
    );
}

/// Why a stream's shards could not be worked with, for want of a right.
fn report_denied(prefix: &str, error: &str, report: &mut Report) {
    report.error(
        "shard.rights",
        prefix,
        format!("its shards cannot be worked with: {error}"),
        format!("give the user ~{prefix}:* and the rights on shards that docs/operations.md lists"),
    );
}

/// Acknowledges nothing: refused where the user may not write. Returns the words.
async fn probe_write(
    redis: &RedisContext,
    prefix: &str,
    groups: &[&Group],
    budget: &mut FailureBudget,
) -> Option<String> {
    if groups.iter().all(|group| group.shard_count == 0) {
        return None;
    }
    let key = shard_key(prefix, 0);
    let mut call = redis::cmd("XACK");
    call.arg(&key).arg("").arg("0-0");
    let refused = budget.run(redis.admin.send_by_key(&key, &call)).await.err();
    // The key may hold something else; that is told by its own id.
    refused.filter(|error| !error.starts_with("WRONGTYPE"))
}

/// What one stream's shards are like.
#[derive(Default)]
struct StreamFindings {
    prefix: String,
    shards: BTreeSet<u32>,
    other_type: BTreeMap<u32, String>,
    missing: BTreeSet<u32>,
    /// By consumer group, shards on which it does not exist.
    without_group: BTreeMap<String, BTreeSet<u32>>,
    /// By shard that a group does not read, who has what left.
    backlog: BTreeMap<u32, BTreeSet<String>>,
}

/// Every shard that the record names: what consumers read, and what its migrations have removed.
fn recorded_shards(group: &Group) -> ShardSet {
    let mut shards = group.read_set().to_set();
    for migration in group.migrations.values() {
        shards.extend(migration.removed().iter());
    }
    shards
}

async fn inspect_stream(
    redis: &RedisContext,
    prefix: &str,
    groups: &[&Group],
    extra: &ShardSet,
) -> Result<StreamFindings, StoreError> {
    let mut findings = StreamFindings { prefix: prefix.to_owned(), ..StreamFindings::default() };
    for group in groups {
        let mut shards = recorded_shards(group);
        shards.extend(extra.iter());
        let read = group.read_set().to_set();
        let retired: ShardSet = shards.iter().filter(|shard| !read.contains(*shard)).collect();
        let name = group.key.consumer_group();
        for (shard, view) in redis.store.shard_views(prefix, name, &shards, &retired).await? {
            findings.shards.insert(shard);
            findings.add_shard(group, shard, read.contains(shard), view);
        }
    }
    Ok(findings)
}

/// Streams beyond what is on record: a record may have lost an activation, or forgotten an old migration (protocol
/// 5, *What remains*).
async fn find_extra_shards(
    redis: &RedisContext,
    prefix: &str,
    groups: &[&Group],
) -> Result<ShardSet, StoreError> {
    let highest = groups.iter().filter_map(|group| recorded_shards(group).last()).max();
    let mut from = groups.iter().map(|group| group.shard_count).min().unwrap_or(0);
    let limit = redis.config.streams.max_shard_count.max(highest.unwrap_or(0));
    let mut found = ShardSet::new();
    loop {
        let to = from.saturating_add(SEARCH_WINDOW);
        let existing = redis.store.existing_streams(prefix, from..to).await?;
        found.extend(existing.iter());
        let is_beyond = highest.is_none_or(|highest| from > highest);
        if (is_beyond && existing.is_empty()) || to > limit {
            return Ok(found);
        }
        from = to;
    }
}

impl StreamFindings {
    fn add_shard(&mut self, group: &Group, shard: u32, is_read: bool, view: ShardView) {
        let name = group.key.consumer_group();
        match view {
            ShardView::OtherType { found } if is_read => {
                self.other_type.insert(shard, found);
            }
            // Its streams are still being created.
            ShardView::Absent if is_read && !group.provisioning_pending => {
                self.missing.insert(shard);
            }
            ShardView::Absent | ShardView::OtherType { .. } => {}
            ShardView::Stream(view) => {
                let exists = view.groups.iter().any(|on_it| on_it.consumer_group == name);
                if is_read && !exists && !group.provisioning_pending {
                    self.without_group.entry(name.to_owned()).or_default().insert(shard);
                }
                let left = view
                    .backlog
                    .iter()
                    .filter(|blocker| !is_read && has_backlog(blocker))
                    .map(describe_blocker);
                let left: Vec<String> = left.collect();
                if !left.is_empty() {
                    self.backlog.entry(shard).or_default().extend(left);
                }
            }
        }
    }

    fn keys(&self, shards: &BTreeSet<u32>) -> Vec<String> {
        shards.iter().map(|shard| shard_key(&self.prefix, *shard)).collect()
    }

    fn report_to(&self, report: &mut Report) {
        let prefix = &self.prefix;
        if !self.other_type.is_empty() {
            let keys = self.other_type.iter();
            let keys: Vec<String> =
                keys.map(|(shard, found)| format!("{} (a {found})", shard_key(prefix, *shard))).collect();
            report.error(
                "shard.type",
                prefix,
                format!("keys of shards hold something else than streams: {}", abbreviate_list(&keys)),
                "find out who put it there, and move it away",
            );
        }
        if !self.missing.is_empty() {
            report.error(
                "shard.missing",
                prefix,
                format!(
                    "shards have no stream, producers and consumers fail there: {}",
                    abbreviate_list(&self.keys(&self.missing))
                ),
                format!(
                    "for each of them and each group: XGROUP CREATE {} <group> 0 MKSTREAM",
                    shell_quote(&format!("{prefix}:<shard>"))
                ),
            );
        }
        for (group, shards) in &self.without_group {
            report.error(
                "shard.group",
                prefix,
                format!("consumer group {group} does not exist on {}", abbreviate_list(&self.keys(shards))),
                format!(
                    "for each of them: XGROUP CREATE {} {} 0 (from its beginning; a later id if that was read)",
                    shell_quote(&format!("{prefix}:<shard>")),
                    shell_quote(group)
                ),
            );
        }
        for (shard, left) in &self.backlog {
            let left: Vec<String> = left.iter().cloned().collect();
            report.warning(
                "shard.unread",
                shard_key(prefix, *shard),
                format!("nobody reads this shard any more, and it has unread records: {}", abbreviate_list(&left)),
                "scale out to read it again, or copy the records into the stream's other shards, then DEL it; find the producer with an old route",
            );
        }
    }
}

/// A missing group has nothing to read in an empty stream; that is no news about a shard nobody reads.
fn has_backlog(blocker: &DrainBlocker) -> bool {
    blocker.reason != BlockReason::GroupMissing || blocker.undelivered > 0
}

fn describe_blocker(blocker: &DrainBlocker) -> String {
    let at_least = if blocker.undelivered_is_lower_bound { "at least " } else { "" };
    let at_most = if blocker.pending_is_upper_bound { "at most " } else { "" };
    let oldest = blocker.oldest_id.as_ref().map(|id| format!(", the oldest {id}")).unwrap_or_default();
    format!(
        "{} for group {}: {at_least}{} undelivered, {at_most}{} pending{oldest}",
        blocker.reason.as_str(),
        blocker.consumer_group,
        blocker.undelivered,
        blocker.pending
    )
}
