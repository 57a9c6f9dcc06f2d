//! Checks each server's mode, role, version and supported commands.

use rsc_store::{NodeRole, REQUIRED_COMMANDS, RedisNode, StoreError};

use super::format::{addresses, grouped};
use super::query::{Info, ServerInfo, missing_commands, rejection_reason, text};
use super::report::Report;
use crate::commands::maintenance::RedisContext;
use crate::config::RedisMode;

/// Required by consumers but not by the coordinator.
const CONSUMER_COMMANDS: [&str; 3] = ["XREADGROUP", "XREAD", "XCLAIM"];
/// Used by consumers if available (protocol: "Client requirements").
const OPTIONAL_CONSUMER_COMMANDS: [&str; 1] = ["XACKDEL"];

/// Returns `false` if any server is known to run in the wrong mode.
pub(super) fn mode(redis: &RedisContext, servers: &[ServerInfo], report: &mut Report) -> bool {
    let configured = redis.config.redis.mode;
    // Servers monitored by Sentinel report standalone mode.
    let wanted = if configured == RedisMode::Cluster { "cluster" } else { "standalone" };
    let mark = report.mark();
    let mut all_match = true;
    for server in servers {
        match &server.info {
            Err(reason) => report.unknown("mode", server.address(), format!("INFO: {reason}")),
            Ok(info) => match info.mode() {
                None => report.unknown("mode", server.address(), "not reported by INFO"),
                Some(found) if found == wanted => {}
                Some(found) => {
                    all_match = false;
                    report_wrong_mode(server.address(), configured, found, report);
                }
            },
        }
    }
    if report.is_clean_since(mark) {
        report.ok("mode", addresses(servers), format!("{wanted}, consistent with redis.mode"));
    }
    all_match
}

/// Checks the mode of each configured URL after discovery has failed. Returns whether any is wrong.
pub(super) async fn check_configured_modes(redis: &RedisContext, report: &mut Report) -> bool {
    let configured = redis.config.redis.mode;
    let mut mismatch = false;
    for url in &redis.config.redis.urls {
        let node = RedisNode { address: url.endpoint().to_string(), role: NodeRole::Master };
        let Ok(reply) = redis.admin.send_to_node(&node, redis::cmd("INFO").arg("server")).await else {
            continue;
        };
        let info = text(&reply).map(|text| Info::parse(&text)).unwrap_or_default();
        if let Some(found) = info.mode().filter(|found| *found != configured.name()) {
            mismatch = true;
            report_wrong_mode(&node.address, configured, found, report);
        }
    }
    mismatch
}

fn report_wrong_mode(address: &str, configured: RedisMode, found: &str, report: &mut Report) {
    report.error(
        "mode",
        address,
        format!("redis.mode is {}, but this server runs as {found}", configured.name()),
        format!("set redis.mode to {found}, or correct redis.urls"),
    );
}

/// Checks that writes go to a master.
pub(super) async fn roles(
    redis: &RedisContext,
    servers: &[ServerInfo],
    report: &mut Report,
) -> Result<(), StoreError> {
    let mut masters = Vec::new();
    for server in servers.iter().filter(|server| server.node.role == NodeRole::Master) {
        // If both `ROLE` and `INFO` are denied, the master role was only assumed.
        match redis.admin.send_to_node(&server.node, &redis::cmd("ROLE")).await {
            Ok(_) => masters.push(server),
            Err(error) if server.info.is_ok() => {
                rejection_reason(error)?;
                masters.push(server);
            }
            Err(error) => {
                report.unknown("role", server.address(), format!("ROLE: {}", rejection_reason(error)?))
            }
        }
    }
    if redis.config.redis.mode == RedisMode::Standalone {
        for server in servers.iter().filter(|server| server.node.role == NodeRole::Replica) {
            report.error(
                "role",
                server.address(),
                "is a replica: it rejects writes, or loses them at the next sync if replica-read-only is off",
                "point redis.urls to the master, or use redis.mode sentinel",
            );
        }
    } else if servers.iter().all(|server| server.node.role == NodeRole::Replica) {
        report.error(
            "role",
            addresses(servers),
            "no server is a master: nothing can be written",
            "wait for the failover to finish, or restart a master",
        );
    }
    if !masters.is_empty() {
        report.ok("role", addresses(masters), "master");
    }
    Ok(())
}

/// Reports server versions, for information only.
pub(super) fn version(servers: &[ServerInfo], report: &mut Report) {
    let mut rows = Vec::new();
    for server in servers {
        match server.info.as_ref().map(Info::version) {
            Err(reason) => report.unknown("version", server.address(), format!("INFO: {reason}")),
            Ok(None) => report.unknown("version", server.address(), "not reported by INFO"),
            Ok(Some(version)) => rows.push((server, version)),
        }
    }
    for (addresses, version) in grouped(rows) {
        report.info("version", addresses, version);
    }
}

/// Reports in one finding the servers whose settings the other checks cannot read.
pub(super) fn settings(servers: &[ServerInfo], report: &mut Report) {
    let Some(reason) = servers.iter().find_map(ServerInfo::settings_error) else { return };
    let unreadable = servers.iter().filter(|server| server.settings_error().is_some());
    let message = format!(
        "the settings for timeouts and failovers were not checked: {reason}; to check them, set \
         RSC_REDIS__USERNAME and RSC_REDIS__PASSWORD to a Redis administrator's"
    );
    report.unknown("settings", addresses(unreadable), message);
}

/// Checks commands by name, because version numbers are not comparable across Redis and Valkey.
pub(super) async fn commands(
    redis: &RedisContext,
    servers: &[ServerInfo],
    report: &mut Report,
) -> Result<(), StoreError> {
    let mark = report.mark();
    let mut needed = REQUIRED_COMMANDS.to_vec();
    if redis.config.redis.mode == RedisMode::Cluster {
        needed.extend(["CLUSTER", "ASKING"]);
    }
    if redis.config.redis.wait_replicas.is_some_and(|minimum| minimum > 0) {
        needed.push("WAIT");
    }
    for server in servers {
        let node = &server.node;
        match missing_commands(redis, node, &needed).await? {
            Err(reason) => report.unknown("commands", server.address(), format!("COMMAND INFO: {reason}")),
            Ok(missing) if missing.is_empty() => {}
            Ok(missing) => report.error(
                "commands",
                server.address(),
                format!("missing commands required by the coordinator: {}", missing.join(", ")),
                "remove the rename-command directive, or upgrade to Redis 6.2 or Valkey 7.2",
            ),
        }
    }
    if report.is_clean_since(mark) {
        report.ok("commands", addresses(servers), "all required commands are available");
    }
    let mut rows = Vec::new();
    for server in servers {
        let node = &server.node;
        if let Ok(missing) = missing_commands(redis, node, &CONSUMER_COMMANDS).await?
            && !missing.is_empty()
        {
            report.error(
                "commands.consumers",
                server.address(),
                format!("missing commands required by consumers: {}", missing.join(", ")),
                "remove the rename-command directive, or upgrade to Redis 6.2 or Valkey 7.2",
            );
        }
        if let Ok(missing) = missing_commands(redis, node, &OPTIONAL_CONSUMER_COMMANDS).await? {
            let has = OPTIONAL_CONSUMER_COMMANDS.map(|command| {
                format!("{command}: {}", if missing.contains(&command) { "no" } else { "yes" })
            });
            rows.push((server, has.join(", ")));
        }
    }
    for (addresses, has) in grouped(rows) {
        report.info("commands.ack", addresses, has);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Compares with the permission table in docs/operations/redis.md, ignoring subcommands.
    #[test]
    fn required_commands_match_documentation() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/operations/redis.md");
        let page = std::fs::read_to_string(page).unwrap();
        let table = page.split("| Keys | Commands |").nth(1).unwrap();
        let table = table.split("\nThe prefix").next().unwrap();
        let documented: BTreeSet<&str> = table
            .split('`')
            .skip(1)
            .step_by(2)
            .filter(|word| {
                word.chars().all(|character| character.is_ascii_uppercase() || "|\\".contains(character))
            })
            .map(|word| word.split(['|', '\\']).next().unwrap())
            .filter(|word| {
                // Optional, or required only in some configurations.
                let optional = ["CLIENT", "COMMAND", "INFO", "ROLE", "MEMORY", "SCRIPT", "XSETID"];
                !optional.contains(word) && !["CLUSTER", "ASKING", "WAIT"].contains(word)
            })
            .collect();
        assert_eq!(documented, BTreeSet::from(REQUIRED_COMMANDS));
    }
}
