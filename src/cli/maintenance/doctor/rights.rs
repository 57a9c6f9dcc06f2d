//! What the user may do on the coordinator's own keys; `shards` looks at the others. `ACL DRYRUN` would tell, but needs rights of
//! its own and Redis 7; so every command is tried, on a key that belongs to nobody (`P:{doctor}:probe`) and ends within a second. It
//! is the only thing that the doctor writes.

use std::collections::{BTreeMap, BTreeSet};

use redis::{Cmd, Value};
use rsc_protocol::keys::shard_key;
use rsc_protocol::{GroupKey, shell_quote};
use rsc_store::{GroupStore, MissingPermissions, NodeRole, RedisNode, StoreError};

use super::facts::{ServerInfo, text};
use super::report::Report;
use crate::cli::maintenance::{RedisContext, abbreviate_list};

const PROBE: &str = include_str!("../scripts/probe.lua");
/// Commands without which things work, and less is shown.
const OPTIONAL: [&str; 1] = ["CLIENT|SETNAME"];

/// Codes with which a server refuses writes of anybody, whatever their rights.
const NO_WRITES: [&str; 7] =
    ["OOM", "READONLY", "MISCONF", "NOREPLICAS", "CLUSTERDOWN", "MASTERDOWN", "BUSY"];

/// A command that was refused, and the server's words.
type Refused = (String, String);

/// The code with which the server refuses everybody's writes, if these words have one. Redis 6.2 and 7.0 put words of
/// their own before what a script's command was refused with.
pub(super) fn refuses_writes(words: &str) -> bool {
    words.split([' ', '-']).take(4).any(|word| NO_WRITES.contains(&word))
}

/// Whether these words refuse for want of a right. Inside scripts servers say so without a code of its own.
pub(super) fn is_about_rights(words: &str) -> bool {
    ["NOPERM", "can't run this command", "ACL failure in script"].iter().any(|part| words.contains(part))
}

/// Names of probe keys that are tried until one of them lies on a given master of a cluster.
const MOST_KEYS: u32 = 1_000;

/// Groups whose keys are asked about.
const MOST_GROUPS: usize = 1_000;

/// Tries every command that the coordinator uses on its own keys, on every master.
pub(super) async fn check(
    redis: &RedisContext,
    servers: &[ServerInfo],
    report: &mut Report,
) -> Result<(), StoreError> {
    let user = redis.config.redis.user().unwrap_or("default").to_owned();
    let has_master = servers.iter().any(|server| server.node.role == NodeRole::Master);
    let mark = report.mark();
    let mut optional = BTreeSet::new();
    for server in servers.iter().filter(|server| server.node.role == NodeRole::Master || !has_master) {
        let Some(key) = key_on(redis, &server.node).await? else {
            report.unknown("acl", server.address(), "no key was found that lies on this master");
            continue;
        };
        optional.extend(examine_one(redis, server, &key, &user, report).await?);
    }
    if report.is_clean_since(mark) {
        let groups = on_real_keys(redis, &user, report).await?;
        optional.extend(on_a_shard(redis, groups.first()).await);
    }
    if report.is_clean_since(mark) {
        report.ok("acl", format!("user {user}"), format!("may do everything on {}:*", redis.keys.prefix()));
    }
    if !optional.is_empty() {
        let names = optional.into_iter().collect::<Vec<_>>().join(", ");
        report.info("acl.optional", format!("user {user}"), format!("may not, and need not: {names}"));
    }
    Ok(())
}

/// The keys that are really used have names of their own, and what the user may do can depend on them.
/// Returns the groups whose keys were asked about.
async fn on_real_keys(
    redis: &RedisContext,
    user: &str,
    report: &mut Report,
) -> Result<Vec<GroupKey>, StoreError> {
    // Who may not read the index is told so by what follows.
    let indexed = redis.store.index().await.unwrap_or_default();
    let first = |key: &String| redis.keys.candidate_groups(key).into_iter().next();
    let groups: Vec<GroupKey> = indexed.iter().filter_map(first).take(MOST_GROUPS).collect();
    let lacking = redis.store.missing_metadata_permissions(&groups).await?;
    let mut by_commands: BTreeMap<Vec<String>, Vec<String>> = BTreeMap::new();
    for MissingPermissions { key: on, commands, .. } in lacking {
        by_commands.entry(commands).or_default().push(on);
    }
    for (commands, keys) in by_commands {
        let names: Vec<&str> = commands.iter().map(String::as_str).collect();
        report.error(
            "acl",
            format!("user {user}"),
            format!("is refused on {}: {}", abbreviate_list(&keys), names.join(", ")),
            format!(
                "ACL SETUSER {} {}; all rights are listed in docs/operations.md",
                shell_quote(user),
                grants(redis, &names)
            ),
        );
    }
    Ok(groups)
}

/// The optional command that is run on shards alone, if it is refused there. What is needed there is told by `shard.rights`.
async fn on_a_shard(redis: &RedisContext, group: Option<&GroupKey>) -> Option<String> {
    let key = shard_key(group?.stream_prefix(), 0);
    let mut call = redis::cmd("MEMORY");
    call.arg("USAGE").arg(&key);
    match redis.admin.send_by_key(&key, &call).await {
        Err(StoreError::Rejected(words)) if is_about_rights(&words) => Some("MEMORY|USAGE".to_owned()),
        _ => None,
    }
}

/// Of the doctor's own keys one that lies on this server.
async fn key_on(redis: &RedisContext, node: &RedisNode) -> Result<Option<String>, StoreError> {
    for number in 0..MOST_KEYS {
        let tag = if number == 0 { "doctor".to_owned() } else { format!("doctor:{number}") };
        let key = format!("{}:{{{tag}}}:probe", redis.keys.prefix());
        match redis.admin.send_to_node(node, &nobodys_script(&key)).await {
            Err(StoreError::Rejected(words)) if ["MOVED", "ASK"].contains(&first_word(&words)) => {}
            Ok(_) | Err(StoreError::Rejected(_)) => return Ok(Some(key)),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// A call of a script that no server has.
fn nobodys_script(key: &str) -> Cmd {
    let mut call = redis::cmd("EVALSHA");
    call.arg("0".repeat(40)).arg(1).arg(key);
    call
}

fn first_word(words: &str) -> &str {
    words.split(' ').next().unwrap_or_default()
}

/// What this server refuses. Returns the optional commands among it.
async fn examine_one(
    redis: &RedisContext,
    server: &ServerInfo,
    key: &str,
    user: &str,
    report: &mut Report,
) -> Result<Vec<String>, StoreError> {
    let node = &server.node;
    let subject = format!("user {user} on {}", server.address());
    let mut refused = direct(redis, node, key).await?;
    let mut tried = true;
    match redis.admin.send_to_node(node, redis::cmd("EVAL").arg(PROBE).arg(1).arg(key)).await {
        Ok(reply) => refused.extend(rows(reply)?),
        Err(StoreError::Rejected(words)) => {
            tried = false;
            refused.push(("EVAL".to_owned(), words));
        }
        Err(error) => return Err(error),
    }
    if let Some((_, words)) = refused.iter().find(|(_, words)| refuses_writes(words)) {
        report.error(
            "writes",
            server.address(),
            format!("the server refuses writes: {words}"),
            "see role, memory, persistence and replicas above; until then heartbeats are refused",
        );
        report.unknown("acl", subject, "rights cannot be tried while writes are refused");
        return Ok(Vec::new());
    }
    // Of a command that is not there no right can be given: the line about commands says what to do.
    let (absent, refused): (Vec<Refused>, Vec<Refused>) =
        refused.into_iter().partition(|(_, words)| is_unknown(words));
    if absent.iter().any(|(command, _)| command == "EVAL") {
        report.unknown(
            "acl",
            &subject,
            "rights cannot be tried without EVAL, which this server does not have",
        );
    }
    tried &= !refused.iter().any(|(command, _)| command == "SET");
    let (optional, needed): (Vec<Refused>, Vec<Refused>) =
        refused.into_iter().partition(|(command, _)| OPTIONAL.contains(&command.as_str()));
    if let Some((_, words)) = needed.first() {
        let names: Vec<&str> = needed.iter().map(|(command, _)| command.as_str()).collect();
        let rest = if tried { "" } else { "; what else is missing can be tried only when this is there" };
        report.error(
            "acl",
            subject,
            format!("is refused on keys like {key}: {}{rest} (the server says: {words})", names.join(", ")),
            format!(
                "ACL SETUSER {} {}; all rights are listed in docs/operations.md",
                shell_quote(user),
                grants(redis, &names)
            ),
        );
    }
    Ok(optional.into_iter().map(|(command, _)| command).collect())
}

/// Whether a server refuses because it has no such command, renamed or disabled; scripts are told so in words of their own.
fn is_unknown(words: &str) -> bool {
    let words = words.to_lowercase();
    words.contains("unknown command") || words.contains("unknown redis command")
}

/// What would have to be granted.
fn grants(redis: &RedisContext, commands: &[&str]) -> String {
    let commands: Vec<String> =
        commands.iter().map(|command| shell_quote(&format!("+{}", command.to_lowercase()))).collect();
    format!("{} {}", commands.join(" "), shell_quote(&format!("~{}:*", redis.keys.prefix())))
}

/// What cannot be tried from a script.
async fn direct(redis: &RedisContext, node: &RedisNode, key: &str) -> Result<Vec<Refused>, StoreError> {
    let mut load = redis::cmd("SCRIPT");
    load.arg("LOAD").arg("return 0");
    let mut name = redis::cmd("CLIENT");
    name.arg("SETNAME").arg("rsc:doctor");
    let mut commands: Vec<(&str, Cmd, &str)> = vec![
        ("TIME", redis::cmd("TIME"), ""),
        ("EVALSHA", nobodys_script(key), "NOSCRIPT"),
        ("SCRIPT|LOAD", load, ""),
        ("CLIENT|SETNAME", name, ""),
    ];
    if redis.config.redis.wait_replicas > 0 {
        let mut wait = redis::cmd("WAIT");
        wait.arg(0).arg(1);
        commands.push(("WAIT", wait, ""));
    }
    let mut refused = Vec::new();
    for (command, call, expected) in commands {
        match redis.admin.send_to_node(node, &call).await {
            Ok(_) => {}
            Err(StoreError::Rejected(words)) if first_word(&words) == expected => {}
            Err(StoreError::Rejected(words)) => refused.push((command.to_owned(), words)),
            Err(error) => return Err(error),
        }
    }
    Ok(refused)
}

fn rows(reply: Value) -> Result<Vec<Refused>, StoreError> {
    let unexpected = || StoreError::Unexpected("the probing script answers no rows".to_owned());
    let row = |row: Value| {
        let [command, words]: [Value; 2] = row.into_sequence().ok()?.try_into().ok()?;
        Some((text(&command)?, text(&words)?))
    };
    let rows = reply.into_sequence().map_err(|_| unexpected())?;
    rows.into_iter().map(row).collect::<Option<_>>().ok_or_else(unexpected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_is_not_there_is_no_missing_right() {
        for words in [
            "ERR unknown command 'EVALSHA', with args beginning with: '00'",
            "ERR Unknown Redis command called from script script: 1f, on @user_script:8.",
        ] {
            assert!(is_unknown(words), "{words}");
        }
        assert!(!is_unknown("NOPERM User u has no permissions to run the 'evalsha' command"));
    }

    #[test]
    fn a_server_that_refuses_everybody_is_told_from_one_that_refuses_this_user() {
        for words in [
            "OOM command not allowed when used memory > 'maxmemory'.",
            "@user_script: 8: -OOM command not allowed when used memory > 'maxmemory'.",
            "NOREPLICAS Not enough good replicas to write.",
            "-READONLY You can't write against a read only replica.",
        ] {
            assert!(refuses_writes(words) && !is_about_rights(words), "{words}");
        }
        for words in [
            "ERR The user executing the script can't run this command or subcommand",
            "ERR ACL failure in script: User anna has no permissions to run the 'set' command",
            "NOPERM this user has no permissions to run the 'eval' command",
        ] {
            assert!(!refuses_writes(words) && is_about_rights(words), "{words}");
        }
    }
}
