//! Checks the user's ACL permissions on the coordinator's own keys. `shards` covers shard keys.

use std::collections::{BTreeMap, BTreeSet};

use redis::Cmd;
use rsc_protocol::keys::shard_key;
use rsc_protocol::{GroupKey, redis_quote};
use rsc_store::{GroupIndex, NodeRole, RedisNode, ReplyClass, ServerError, StoreError};

use super::query::ServerInfo;
use super::report::Report;
use crate::commands::maintenance::{RedisContext, abbreviate_list};

/// Number of key names tried to find one in the slots of a given master.
const MAX_PROBE_KEYS: u32 = 1_000;
/// Number of groups whose keys are checked individually.
const MAX_GROUPS: usize = 1_000;

/// Probes every master with a scratch key, then checks the keys that are in use.
///
/// Adds the masters that reject the probe for lack of memory to `full_servers`.
pub(super) async fn check<'s>(
    redis: &RedisContext,
    servers: &'s [ServerInfo],
    full_servers: &mut Vec<&'s str>,
    report: &mut Report,
) -> Result<(), StoreError> {
    let user = redis.config.redis.user().unwrap_or("default");
    let has_master = servers.iter().any(|server| server.node.role == NodeRole::Master);
    let mark = report.mark();
    let mut optional = BTreeSet::new();
    for server in servers.iter().filter(|server| server.node.role == NodeRole::Master || !has_master) {
        let Some(key) = find_probe_key(redis, &server.node).await? else {
            report.unknown("acl", server.address(), "no probe key maps to this master");
            continue;
        };
        let (full, failures): (Vec<_>, Vec<_>) = probe(redis, &server.node, &key)
            .await?
            .into_iter()
            .partition(|(_, error)| error.is_out_of_memory());
        if !full.is_empty() {
            full_servers.push(server.address());
        }
        report_failures(redis, server.address(), &key, user, &failures, report);
        for (name, argument) in [("CLIENT|SETNAME", "rsc:doctor"), ("SCRIPT|LOAD", "return 0")] {
            let mut command = Cmd::new();
            command.arg(name.split('|').collect::<Vec<_>>()).arg(argument);
            let reply = redis.admin.send_to_node(&server.node, &command).await;
            if reply.is_err_and(|error| error.is_command_unavailable()) {
                optional.insert(name);
            }
        }
    }
    if report.is_clean_since(mark)
        && let Some(group) = check_group_keys(redis, user, report).await?.first()
    {
        let key = shard_key(group.stream_prefix(), 0);
        let usage = redis.admin.send_by_key(&key, redis::cmd("MEMORY").arg("USAGE").arg(&key)).await;
        if usage.is_err_and(|error| error.is_command_unavailable()) {
            optional.insert("MEMORY|USAGE");
        }
    }
    if report.is_clean_since(mark) {
        report.ok(
            "acl",
            format!("user {user}"),
            format!("has all required permissions on {}", redis.key_pattern()),
        );
    }
    if !optional.is_empty() {
        let names = Vec::from_iter(optional).join(", ");
        report.info(
            "acl.optional",
            format!("user {user}"),
            format!("optional commands denied or disabled: {names}"),
        );
    }
    Ok(())
}

/// Checks real keys, which ACL patterns may treat differently. Returns the groups checked.
async fn check_group_keys(
    redis: &RedisContext,
    user: &str,
    report: &mut Report,
) -> Result<Vec<GroupKey>, StoreError> {
    // If reading the index is denied, the permission check below reports it.
    let indexed = redis.store.index().await.unwrap_or_default();
    let first = |key: &String| redis.keys.candidate_groups(key).into_iter().next();
    let groups: Vec<GroupKey> = indexed.iter().filter_map(first).take(MAX_GROUPS).collect();
    let mut by_commands: BTreeMap<Vec<String>, Vec<String>> = BTreeMap::new();
    for missing in redis.store.missing_metadata_permissions(&groups).await? {
        by_commands.entry(missing.commands).or_default().push(missing.key);
    }
    for (commands, keys) in by_commands {
        let message = format!("commands denied on {}: {}", abbreviate_list(&keys), commands.join(", "));
        report.error("acl", format!("user {user}"), message, grant_hint(redis, user, &commands));
    }
    Ok(groups)
}

/// Finds a scratch key that `node` owns.
pub(super) async fn find_probe_key(
    redis: &RedisContext,
    node: &RedisNode,
) -> Result<Option<String>, StoreError> {
    for number in 0..MAX_PROBE_KEYS {
        let tag = if number == 0 { "doctor".to_owned() } else { format!("doctor:{number}") };
        let key = format!("{}:{{{tag}}}:probe", redis.keys.prefix());
        match redis.admin.send_to_node(node, &nonexistent_script(&key)).await {
            Err(StoreError::Rejected(error)) if error.class() == ReplyClass::Redirected => {}
            Ok(_) | Err(StoreError::Rejected(_)) => return Ok(Some(key)),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

fn nonexistent_script(key: &str) -> Cmd {
    redis::cmd("EVALSHA").arg("0".repeat(40)).arg(1).arg(key).to_owned()
}

/// Runs the commands that scripts cannot call and then the store's probe. Returns the failures.
async fn probe(
    redis: &RedisContext,
    node: &RedisNode,
    key: &str,
) -> Result<Vec<(String, ServerError)>, StoreError> {
    let mut commands = vec![("EVALSHA", nonexistent_script(key))];
    if redis.config.redis.wait_replicas.is_some_and(|minimum| minimum > 0) {
        commands.push(("WAIT", redis::cmd("WAIT").arg(0).arg(1).to_owned()));
    }
    let mut failures = Vec::new();
    for (name, command) in commands {
        match redis.admin.send_to_node(node, &command).await {
            Err(StoreError::Rejected(error)) if error.code != "NOSCRIPT" => {
                failures.push((name.to_owned(), error))
            }
            Ok(_) | Err(StoreError::Rejected(_)) => {}
            Err(error) => return Err(error),
        }
    }
    match redis.admin.probe_acl(node, key).await {
        Ok(probe) => failures.extend(probe.failures),
        Err(StoreError::Rejected(error)) => failures.push(("EVAL".to_owned(), error)),
        Err(error) => return Err(error),
    }
    Ok(failures)
}

fn report_failures(
    redis: &RedisContext,
    address: &str,
    key: &str,
    user: &str,
    failures: &[(String, ServerError)],
    report: &mut Report,
) {
    let subject = format!("user {user} on {address}");
    if let Some((_, error)) = failures.iter().find(|(_, error)| error.class().blocks_all_writes()) {
        report.error(
            "writes",
            address,
            format!("the server rejects writes, so heartbeats fail: {}", error.message),
            "see the `role`, `persistence` and `replicas` checks",
        );
        report.unknown("acl", subject, "permissions cannot be checked while writes are rejected");
        return;
    }
    let mut denied = Vec::new();
    for (command, error) in failures {
        match error.class() {
            ReplyClass::Denied => denied.push((command, error)),
            ReplyClass::UnknownCommand if command == "EVAL" => {
                report.unknown("acl", &subject, "permissions cannot be checked without the EVAL command");
            }
            // The `commands` check reports it.
            ReplyClass::UnknownCommand => {}
            ReplyClass::Other => report.error(
                "commands.arguments",
                address,
                format!("the server does not support the coordinator's use of {command}: {}", error.message),
                "use Redis 6.2 or later, or Valkey",
            ),
            _ => report.unknown("acl", &subject, format!("{command} could not be tried: {}", error.message)),
        }
    }
    let Some((_, error)) = denied.first() else { return };
    let commands: Vec<String> = denied.iter().map(|(command, _)| (*command).clone()).collect();
    let is_partial = failures.iter().any(|(command, _)| command == "EVAL" || command == "SET");
    let note = if is_partial { "; grant these to check the remaining commands" } else { "" };
    let message =
        format!("commands denied on keys like {key}: {}{note} ({})", commands.join(", "), error.message);
    report.error("acl", subject, message, grant_hint(redis, user, &commands));
}

fn grant_hint(redis: &RedisContext, user: &str, commands: &[String]) -> String {
    let rules = commands.iter().map(|command| format!("+{}", command.to_lowercase()));
    let rules: Vec<String> =
        rules.chain([format!("~{}", redis.key_pattern())]).map(|rule| redis_quote(&rule)).collect();
    format!("ACL SETUSER {} {}; see docs/operations/redis.md", redis_quote(user), rules.join(" "))
}
