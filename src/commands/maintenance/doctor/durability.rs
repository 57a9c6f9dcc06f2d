//! Checks memory and persistence.

use redis::Value;
use rsc_coordinator::diagnostics::offline::{
    ENABLE_APPEND_ONLY_FILE, eviction_problem, memory_problem, persistence_problem,
};
use rsc_store::{NodeMemory, RedisNode, StoreError};

use super::format::addresses;
use super::query::{Info, ServerInfo, rejection_reason};
use super::report::Report;
use crate::commands::maintenance::RedisContext;

/// Checks the eviction policy.
pub(super) fn eviction(servers: &[ServerInfo], report: &mut Report) {
    let mark = report.mark();
    for server in servers {
        let address = server.address();
        match server.info.as_ref().map(|info| info.get("maxmemory_policy")) {
            Err(reason) => report.unknown("eviction", address, format!("INFO: {reason}")),
            Ok(None) => report.unknown("eviction", address, "INFO has no maxmemory_policy"),
            Ok(Some(_)) => {}
        }
        if let Some(problem) = eviction_problem(address, &server.memory) {
            report.problem("eviction", address, &problem);
        }
    }
    if report.is_clean_since(mark) {
        report.ok("eviction", addresses(servers), "maxmemory-policy evicts no key without a TTL");
    }
}

/// Checks `maxmemory`. `full_servers` are the addresses that have rejected a write for lack of memory.
pub(super) fn memory(servers: &[ServerInfo], full_servers: &[&str], report: &mut Report) {
    for server in servers {
        let address = server.address();
        let memory = NodeMemory { is_full: full_servers.contains(&address), ..server.memory.clone() };
        if let Some(problem) = memory_problem(address, &memory) {
            report.problem("memory", address, &problem);
        }
    }
}

/// Checks that data survives a restart.
pub(super) fn persistence(servers: &[ServerInfo], report: &mut Report) {
    let mut healthy = Vec::new();
    for server in servers {
        let mark = report.mark();
        match &server.info {
            Err(reason) => report.unknown("persistence", server.address(), format!("INFO: {reason}")),
            Ok(info) => check_persistence(server.address(), info, &server.memory, report),
        }
        if report.is_clean_since(mark) {
            healthy.push(server);
        }
    }
    if !healthy.is_empty() {
        report.ok(
            "persistence",
            addresses(healthy),
            "the append-only file is enabled and its last write succeeded",
        );
    }
}

fn check_persistence(address: &str, info: &Info, memory: &NodeMemory, report: &mut Report) {
    const ID: &str = "persistence";
    for (field, problem) in [
        ("rdb_last_bgsave_status", "the last snapshot (BGSAVE) failed; writes may be rejected (MISCONF)"),
        (
            "aof_last_write_status",
            "the last write to the append-only file failed; writes are rejected (MISCONF)",
        ),
        ("aof_last_bgrewrite_status", "the last rewrite of the append-only file failed"),
    ] {
        if info.get(field).is_some_and(|status| status != "ok") {
            report.error(
                ID,
                address,
                problem,
                "check the server's log, disk space and data directory permissions",
            );
        }
    }
    if let Some(problem) = persistence_problem(address, memory) {
        return report.problem(ID, address, &problem);
    }
    match info.get("aof_enabled") {
        Some("1") => {}
        Some(_) => report.warning(
            ID,
            address,
            "the append-only file is disabled: whenever this server is the master, a restart loses its \
             recent writes, and erases them on its replicas too",
            ENABLE_APPEND_ONLY_FILE,
        ),
        None => report.unknown(ID, address, "INFO has no aof_enabled"),
    }
}

/// Checks that the user `default` may write, wherever the append-only file is enabled.
///
/// Redis 7 and Valkey replay the file's transactions with that user's permissions, and discard the
/// denied ones. The writes of a script are such a transaction. No command shows whether a server has
/// this defect, so the finding is only a warning.
pub(super) async fn default_user(
    redis: &RedisContext,
    servers: &[ServerInfo],
    report: &mut Report,
) -> Result<(), StoreError> {
    const ID: &str = "persistence.acl";
    for server in servers {
        let has_append_only_file =
            server.info.as_ref().is_ok_and(|info| info.get("aof_enabled") == Some("1"));
        if !has_append_only_file {
            continue;
        }
        match default_user_may_write(redis, &server.node).await {
            Ok(true) => {}
            Ok(false) => report.warning(
                ID,
                server.address(),
                "the user default is restricted: some versions of Redis and Valkey then drop messages \
                 and metadata when they load the append-only file",
                "before the next restart, set `user default off ~* &* +@all`, and give clients that \
                 log in as default a user of their own; see docs/operations/redis.md",
            ),
            // Redis 6.2 has neither `ACL DRYRUN` nor the defect.
            Err(StoreError::Rejected(error)) if error.is_unknown_subcommand() => {}
            Err(error) => {
                report.unknown(ID, server.address(), format!("ACL DRYRUN: {}", rejection_reason(error)?));
            }
        }
    }
    Ok(())
}

/// Tries a write of metadata and one of a message, without running them.
async fn default_user_may_write(redis: &RedisContext, node: &RedisNode) -> Result<bool, StoreError> {
    let metadata_key = format!("{}:{{doctor}}:probe", redis.keys.prefix());
    let write_metadata = ["HSET", &metadata_key, "field", "value"];
    let write_message = ["XADD", "any-stream:0", "*", "field", "value"];
    for write in [write_metadata.as_slice(), write_message.as_slice()] {
        let mut dry_run = redis::cmd("ACL");
        dry_run.arg("DRYRUN").arg("default").arg(write);
        // A denial is a normal reply that gives the reason.
        if redis.admin.send_to_node(node, &dry_run).await? != Value::Okay {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::super::report::Level;
    use super::*;

    fn levels(report: &Report) -> Vec<(&str, Level)> {
        report.findings.iter().map(|finding| (finding.id.as_ref(), finding.level)).collect()
    }

    #[test]
    fn reports_failed_writes_and_a_missing_append_only_file() {
        let check = |info: &str| {
            let mut report = Report::default();
            check_persistence("a:1", &Info::parse(info), &NodeMemory::from_info(info), &mut report);
            levels(&report).into_iter().map(|(_, level)| level).collect::<Vec<_>>()
        };
        assert_eq!(check("aof_enabled:0\nrole:master\nconnected_slaves:0\n"), [Level::Warning]);
        assert_eq!(check("aof_enabled:0\nrole:master\nconnected_slaves:1\n"), [Level::Warning]);
        assert_eq!(check("aof_enabled:1\naof_last_write_status:ok\n"), []);
        assert_eq!(check("aof_enabled:1\naof_last_write_status:err\n"), [Level::Error]);
        assert_eq!(check("aof_enabled:0\nrdb_last_bgsave_status:err\n"), [Level::Error, Level::Warning]);
        assert_eq!(check(""), [Level::Unknown]);
    }
}
