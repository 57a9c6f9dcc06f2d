//! Checks the permissions on shards, and reports missing or full shards and stranded messages.

use std::collections::{BTreeMap, BTreeSet};

use rsc_cli::admin::step_with_command;
use rsc_coordinator::diagnostics::offline::{marked_shards_problem, shard_problems};
use rsc_group_core::{Group, ShardSet};
use rsc_protocol::keys::shard_key;
use rsc_protocol::problems::ProblemKind;
use rsc_protocol::redis_quote;
use rsc_store::{Fences, ShardView, StoreError, StreamReads};

use super::clock;
use super::format::count;
use super::groups::Inventory;
use super::query::FailureBudget;
use super::report::Report;
use crate::commands::maintenance::{RedisContext, abbreviate_list};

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
            match budget.run(inspect_stream(redis, prefix, groups, &extra, report)).await {
                Ok(inspected) => shards += inspected,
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
            "{}, {}: all streams and consumer groups exist, and no messages are stranded",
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
            redis_quote(redis.config.redis.user().unwrap_or("default")),
            redis_quote(&format!("({keys} {grants})"))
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
    // Reported as `shard.missing`.
    error.filter(|error| error.server_error().is_none_or(|error| error.code != "WRONGTYPE"))
}

/// Reports the problems of a stream's shards, and returns the number of shards that its groups list.
async fn inspect_stream(
    redis: &RedisContext,
    prefix: &str,
    groups: &[&Group],
    extra: &ShardSet,
    report: &mut Report,
) -> Result<usize, StoreError> {
    let mut known = ShardSet::new();
    let mut read_or_reported = ShardSet::new();
    for group in groups {
        known.extend(group.known_shards().iter());
        read_or_reported.extend(group.read_set().iter());
        for problem in shard_problems(&redis.store, group, &redis.timing).await? {
            let id = match problem.kind {
                ProblemKind::Stranded => "shard.unread",
                ProblemKind::Trimmed => "shard.trimmed",
                _ => "shard.missing",
            };
            let name = group.key.consumer_group();
            let hint = problem.next_step.as_ref().map(|step| step_with_command(step, prefix, name));
            report.problem_with_hint(id, format!("{prefix}/{name}"), &problem, hint);
            read_or_reported.extend(problem.shards.iter());
        }
    }

    let routed = ShardSet::from(0..groups.iter().map(|group| group.shard_count).max().unwrap_or(0));
    let full = redis.store.full_shards(prefix, &routed).await?;
    if !full.is_empty() {
        let problem = marked_shards_problem(prefix, full);
        let hint = problem.next_step.as_ref().map(|step| step_with_command(step, prefix, ""));
        report.problem_with_hint("shard.full", prefix, &problem, hint);
    }

    // No problem covers a shard that the metadata does not list, or the backlog of an unmanaged group.
    let others = extra.minus(&read_or_reported);
    let names: Vec<&str> = groups.iter().map(|group| group.key.consumer_group()).collect();
    let any_name = names.first().copied().unwrap_or_default();
    for (shard, view) in redis.store.shard_views(prefix, any_name, &others, &others).await? {
        let ShardView::Stream(view) = view else { continue };
        // An unlisted stream without any of the groups belongs to another application.
        let has_own_group = view.groups.iter().any(|found| names.contains(&found.consumer_group.as_str()));
        let unread = view.backlog.iter().filter(|blocker| blocker.has_backlog());
        let readers: Vec<String> = unread.map(|blocker| blocker.consumer_group.clone()).collect();
        if (known.contains(shard) || has_own_group) && !readers.is_empty() {
            report.warning(
                "shard.unread",
                shard_key(prefix, shard),
                format!(
                    "is beyond the shard count, but has unprocessed messages for: {}",
                    abbreviate_list(&readers)
                ),
                "if the messages are older than the scale-in, repeat the last rsc seek for all shards, which keeps \
                 key order; otherwise stop the producer with an old shard count, and add the shard with rsc scale",
            );
        }
    }
    clock::check_ids(redis, prefix, &known, report).await?;
    Ok(known.len())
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
