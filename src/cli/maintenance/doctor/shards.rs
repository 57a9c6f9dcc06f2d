//! Checks shard streams, their consumer groups, and messages stranded in removed shards.

use std::collections::{BTreeMap, BTreeSet};

use rsc_group_core::{Group, ShardSet};
use rsc_protocol::keys::shard_key;
use rsc_protocol::shell_quote;
use rsc_store::{DrainBlocker, ShardView, StoreError, StreamReads};

use super::format::count;
use super::groups::Inventory;
use super::query::FailureBudget;
use super::report::Report;
use crate::cli::maintenance::{RedisContext, abbreviate_list};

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
        let mut errors = Vec::new();
        // The search may reach a dead server that owns no recorded shard. Continue if it fails.
        let extra = budget.run(find_extra_shards(redis, prefix, groups)).await.unwrap_or_else(|error| {
            errors.push(error);
            ShardSet::new()
        });
        if !errors.iter().any(StoreError::is_permission_denied) {
            match budget.run(inspect_stream(redis, prefix, groups, &extra)).await {
                Ok(stream) => {
                    shards += stream.shards.len();
                    stream.report_to(report);
                }
                Err(error) => errors.push(error),
            }
        }
        errors.extend(probe_write(redis, prefix, groups, budget).await);
        let denied = match budget.run(denied_commands(redis, prefix)).await {
            Ok(denied) => denied,
            Err(error) => {
                errors.push(error);
                Vec::new()
            }
        };
        if !denied.is_empty() {
            // The list of denied commands supersedes the individual errors.
            errors.retain(|error| !error.is_permission_denied());
            report_denied_commands(redis, prefix, &denied, report);
        }
        errors.dedup_by_key(|error| error.to_string());
        for error in errors {
            if error.is_permission_denied() {
                report_denied(prefix, &error, report);
            } else {
                unknown.insert(prefix, error);
            }
        }
    }
    unknown.report_to(report);
    if let Some(gap) = found.incomplete_reason() {
        report.unknown("shards", redis.key_pattern(), gap);
    }
    if report.is_clean_since(mark) {
        let message = format!(
            "{}, {}: all streams and consumer groups exist, and removed shards are drained",
            count(streams.len(), "stream"),
            count(shards, "shard")
        );
        report.ok("shards", redis.key_pattern(), message);
    }
}

/// All groups of a stream must have the same shard count, except during a resize.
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
                "groups have different shard counts and no resize is in progress ({})",
                abbreviate_list(&by_group)
            ),
            "start a coordinator, which reconciles them automatically",
        );
    }
}

/// Streams that could not be checked, grouped by cause so that an outage produces one finding.
#[derive(Default)]
struct UncheckedStreams(BTreeMap<String, (StoreError, BTreeSet<String>)>);

impl UncheckedStreams {
    fn insert(&mut self, prefix: &str, error: StoreError) {
        // Server errors include the key, so group them by code.
        let cause = error.server_error().map_or_else(|| error.to_string(), |error| error.code.clone());
        self.0.entry(cause).or_insert_with(|| (error, BTreeSet::new())).1.insert(prefix.to_owned());
    }

    fn report_to(self, report: &mut Report) {
        for (error, prefixes) in self.0.into_values() {
            let prefixes: Vec<String> = prefixes.into_iter().collect();
            let subject = match &prefixes[..] {
                [prefix] => prefix.clone(),
                several => format!("{}: {}", count(several.len(), "stream"), abbreviate_list(several)),
            };
            report.unknown("shards", subject, format!("could not be checked: {error}"));
        }
    }
}

/// Returns the commands that the user may not run on a stream's shards, shard fences and mailboxes.
async fn denied_commands(redis: &RedisContext, prefix: &str) -> Result<Vec<String>, StoreError> {
    let denied = redis.store.missing_shard_permissions(&BTreeSet::from([prefix])).await?;
    Ok(denied.into_iter().flat_map(|denied| denied.commands).collect())
}

/// Suggests an ACL selector that grants the commands on these shards only.
fn report_denied_commands(redis: &RedisContext, prefix: &str, commands: &[String], report: &mut Report) {
    let grants: Vec<String> = commands.iter().map(|command| format!("+{}", command.to_lowercase())).collect();
    let keys = format!("~{prefix}:*");
    let grants = grants.join(" ");
    report.error(
        "shard.rights",
        prefix,
        format!("commands denied on its shards: {}", commands.join(", ")),
        format!(
            "ACL SETUSER {} {} (omit the parentheses before Redis 7); see docs/operations/redis.md",
            shell_quote(redis.config.redis.user().unwrap_or("default")),
            shell_quote(&format!("({keys} {grants})"))
        ),
    );
}

fn report_denied(prefix: &str, error: &StoreError, report: &mut Report) {
    report.error(
        "shard.rights",
        prefix,
        format!("access to its shards is denied: {error}"),
        format!("grant ~{prefix}:* and the shard permissions listed in docs/operations/redis.md"),
    );
}

/// Sends a no-op `XACK` and returns the error if writes are rejected.
async fn probe_write(
    redis: &RedisContext,
    prefix: &str,
    groups: &[&Group],
    budget: &mut FailureBudget,
) -> Option<StoreError> {
    if groups.iter().all(|group| group.shard_count == 0) {
        return None;
    }
    let key = shard_key(prefix, 0);
    let mut call = redis::cmd("XACK");
    call.arg(&key).arg("").arg("0-0");
    let error = budget.run(redis.admin.send_by_key(&key, &call)).await.err();
    // Reported as `shard.type`.
    error.filter(|error| error.server_error().is_none_or(|error| error.code != "WRONGTYPE"))
}

#[derive(Default)]
struct StreamFindings {
    prefix: String,
    shards: BTreeSet<u32>,
    other_type: BTreeMap<u32, String>,
    missing: BTreeSet<u32>,
    /// The shards that each consumer group is missing from.
    without_group: BTreeMap<String, BTreeSet<u32>>,
    /// Descriptions of the unconsumed messages in each removed shard.
    backlog: BTreeMap<u32, BTreeSet<String>>,
}

async fn inspect_stream(
    redis: &RedisContext,
    prefix: &str,
    groups: &[&Group],
    extra: &ShardSet,
) -> Result<StreamFindings, StoreError> {
    let mut findings = StreamFindings { prefix: prefix.to_owned(), ..StreamFindings::default() };
    for group in groups {
        let known = group.known_shards();
        let mut shards = known.clone();
        shards.extend(extra.iter());
        let read = group.read_set().to_set();
        let retired: ShardSet = shards.iter().filter(|shard| !read.contains(*shard)).collect();
        let name = group.key.consumer_group();
        for (shard, mut view) in redis.store.shard_views(prefix, name, &shards, &retired).await? {
            if let ShardView::Stream(view) = &mut view {
                // An unlisted stream without any of the groups belongs to another application.
                let is_managed = |name: &str| groups.iter().any(|group| group.key.consumer_group() == name);
                if !known.contains(shard)
                    && !view.groups.iter().any(|found| is_managed(&found.consumer_group))
                {
                    continue;
                }
                for replaying in groups.iter().filter(|group| group.is_replaying(shard)) {
                    view.backlog.retain(|blocker| blocker.consumer_group != replaying.key.consumer_group());
                }
            }
            findings.shards.insert(shard);
            findings.add_shard(group, shard, read.contains(shard), view);
        }
    }
    Ok(findings)
}

/// Finds shard streams above the shard count. The metadata may not list them after lost writes, or
/// once an old migration has been pruned (protocol: "Metadata correction").
async fn find_extra_shards(
    redis: &RedisContext,
    prefix: &str,
    groups: &[&Group],
) -> Result<ShardSet, StoreError> {
    let highest = groups.iter().filter_map(|group| group.known_shards().last()).max();
    let from = groups.iter().map(|group| group.shard_count).min().unwrap_or(0);
    redis.store.find_shards(prefix, from, highest, redis.config.streams.max_shard_count).await
}

impl StreamFindings {
    fn add_shard(&mut self, group: &Group, shard: u32, is_read: bool, view: ShardView) {
        let name = group.key.consumer_group();
        match view {
            ShardView::OtherType { found } if is_read => {
                self.other_type.insert(shard, found);
            }
            // Streams may be missing while provisioning is pending.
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
                    .filter(|blocker| !is_read && blocker.has_backlog())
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
                format!("shard keys are not streams: {}", abbreviate_list(&keys)),
                "find out what wrote the keys, then rename them",
            );
        }
        if !self.missing.is_empty() {
            report.error(
                "shard.missing",
                prefix,
                format!(
                    "shard streams are missing, so producers and consumers fail: {}",
                    abbreviate_list(&self.keys(&self.missing))
                ),
                format!("rsc repair shards {}", shell_quote(prefix)),
            );
        }
        for (group, shards) in &self.without_group {
            report.error(
                "shard.group",
                prefix,
                format!("consumer group {group} does not exist on {}", abbreviate_list(&self.keys(shards))),
                format!("rsc repair shards {}", shell_quote(prefix)),
            );
        }
        for (shard, left) in &self.backlog {
            let left: Vec<String> = left.iter().cloned().collect();
            report.warning(
                "shard.unread",
                shard_key(prefix, *shard),
                format!(
                    "the shard is no longer read but has unconsumed messages: {}",
                    abbreviate_list(&left)
                ),
                "if the messages are older than the scale-in, repeat the last rsc seek for all shards, which keeps key \
                 order; otherwise stop the producer with stale routing, and add shards with rsc scale",
            );
        }
    }
}

fn describe_blocker(blocker: &DrainBlocker) -> String {
    let at_least = if blocker.undelivered_is_lower_bound { "at least " } else { "" };
    let at_most = if blocker.pending_is_upper_bound { "at most " } else { "" };
    let oldest = blocker.oldest_id.as_ref().map(|id| format!(", oldest {id}")).unwrap_or_default();
    format!(
        "{} for group {}: {at_least}{} undelivered, {at_most}{} pending{oldest}",
        blocker.reason.as_str(),
        blocker.consumer_group,
        blocker.undelivered,
        blocker.pending
    )
}
