//! `rsc doctor`: diagnoses the Redis deployment and the stored groups.
//!
//! It writes only temporary keys, on which it tries commands.

mod acl;
mod auxiliary_keys;
mod clock;
mod consumers;
mod deployment;
mod durability;
mod format;
mod groups;
mod load_time;
mod mutexes;
mod open_slots;
mod query;
mod replication;
mod report;
mod retention;
mod sentinels;
mod server;
mod shards;
mod timeouts;

use std::process::ExitCode;

use clap::Args;
use rsc_process::args::Output;
use rsc_process::stdio;
use rsc_redis::Hint;
use rsc_store::{HealthCheck, NodeRole, RedisNode, ReplyClass, StoreError};

use super::{NO_CONFIGURATION, NO_CONFIGURATION_HINT, RedisContext};
use crate::commands::args::StoreArguments;
use crate::config::{LoadedConfig, RedisMode};
use format::{addresses, count};
use query::{FailureBudget, ServerInfo};
use report::Report;

/// Arguments of `rsc doctor`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DoctorArguments {
    #[command(flatten)]
    pub(crate) config: StoreArguments,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// Runs all checks. Exits with 1 if any finding is an error.
///
/// # Errors
/// Fails if the report cannot be printed. Redis failures are reported as findings.
pub(crate) fn run(loaded: LoadedConfig, arguments: &DoctorArguments) -> anyhow::Result<ExitCode> {
    let is_unconfigured = loaded.is_unconfigured;
    super::run_on_any_database(loaded, async |redis| {
        let report = run_checks(redis, is_unconfigured).await;
        match arguments.output {
            Output::Text => stdio::print(&report.text())?,
            Output::Json => {
                let document = report.json(redis.config.redis.mode.name(), redis.keys.prefix());
                stdio::print_document(&format!("{document:#}\n"))?;
            }
        }
        Ok(if report.has_errors() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    })
}

/// Runs the checks, ordered so that causes are reported before their symptoms.
async fn run_checks(redis: &RedisContext, is_unconfigured: bool) -> Report {
    let mut report = Report::default();
    let nodes = match redis.admin.nodes().await {
        Ok(nodes) => nodes,
        // Advice on that server would mislead, because the coordinators probably use another.
        Err(error) if is_unconfigured => {
            let message = format!("{NO_CONFIGURATION}, which fails: {error}");
            report.error("configuration", urls(redis), message, NO_CONFIGURATION_HINT);
            return report;
        }
        Err(error) => {
            report_connection_error(redis, &error, &mut report).await;
            if matches!(error, StoreError::Unavailable(_)) {
                // Dead sentinels can be the reason why the master is not trusted.
                sentinels::check(redis, &mut report).await;
            }
            return report;
        }
    };
    if is_unconfigured {
        report.warning("configuration", urls(redis), NO_CONFIGURATION, NO_CONFIGURATION_HINT);
    }
    let quantifier = if redis.config.redis.urls.len() > 1 { "at least one " } else { "" };
    report.ok(
        "connection",
        urls(redis),
        format!("{quantifier}reachable; {} known", count(nodes.len(), "server")),
    );
    report.checked_at = redis.store.ping().await.ok();
    check_servers(redis, &nodes, &mut report).await;
    // Unknown results may mean that the connection was lost during the run.
    if report.has_unknown()
        && let Err(error) = redis.admin.nodes().await
    {
        report_connection_error(redis, &error, &mut report).await;
    }
    report
}

/// Reports checks that cannot run as unknown, so that one failure does not hide other findings.
async fn check_servers(redis: &RedisContext, nodes: &[RedisNode], report: &mut Report) {
    let servers = reachable_servers(redis, nodes, report).await;
    sentinels::check(redis, report).await;
    if servers.is_empty() {
        return;
    }
    let mode_matches = server::mode(redis, &servers, report);
    let roles = server::roles(redis, &servers, report).await;
    report_if_aborted("role", roles, redis, report);
    server::version(&servers, report);
    server::settings(&servers, report);
    let commands = server::commands(redis, &servers, report).await;
    report_if_aborted("commands", commands, redis, report);
    durability::eviction(&servers, report);
    durability::persistence(&servers, report);
    let default_user = durability::default_user(redis, &servers, report).await;
    report_if_aborted("persistence.acl", default_user, redis, report);
    replication::check(redis, &servers, report).await;
    timeouts::check_servers(&servers, report);
    timeouts::check_config(redis, report);
    let clocks = clock::check(redis, &servers, report).await;
    report_if_aborted("clock", clocks, redis, report);
    if !mode_matches {
        let reason = "skipped because the server mode is wrong; see the `mode` check";
        for id in ["acl", "index", "records", "mutexes", "shards"] {
            report.unknown(id, urls(redis), reason);
        }
        return;
    }
    let slots = open_slots::check(redis, &servers, report).await;
    report_if_aborted("slots", slots, redis, report);
    deployment::check(redis, &servers, report).await;
    let mut full_servers = Vec::new();
    let acl = acl::check(redis, &servers, &mut full_servers, report).await;
    report_if_aborted("acl", acl, redis, report);
    durability::memory(&servers, &full_servers, report);
    let consumers = consumers::check(redis, &servers, report).await;
    report_if_aborted("commands.consumers", consumers, redis, report);
    let mut budget = FailureBudget::new();
    let found = groups::check(redis, &mut budget, report).await;
    mutexes::check(redis, &found, &mut budget, report).await;
    shards::check(redis, &found, &mut budget, report).await;
    retention::check(redis, &found, &mut budget, report).await;
    load_time::check(redis, &servers, &found, &mut budget, report).await;
}

fn report_if_aborted(
    id: &'static str,
    checked: Result<(), StoreError>,
    redis: &RedisContext,
    report: &mut Report,
) {
    if let Err(error) = checked {
        report.unknown(id, urls(redis), format!("check aborted: {error}"));
    }
}

/// Reports unreachable nodes and returns information about the others.
async fn reachable_servers(
    redis: &RedisContext,
    nodes: &[RedisNode],
    report: &mut Report,
) -> Vec<ServerInfo> {
    let mark = report.mark();
    let mut servers = Vec::new();
    for node in nodes {
        let info = match redis.admin.send_to_node(node, &redis::cmd("PING")).await {
            // An error reply also shows that the server is reachable.
            Ok(_) | Err(StoreError::Rejected(_)) => ServerInfo::fetch(redis, node).await,
            Err(error) => Err(error),
        };
        match info {
            Ok(server) => servers.push(server),
            Err(error) => report.error(
                "nodes",
                &node.address,
                format!("is part of the deployment but unreachable: {error}"),
                format!(
                    "start it, or map its announced address in redis.node-mappings{}",
                    removal_hint(redis.config.redis.mode)
                ),
            ),
        }
    }
    check_seeds(redis, nodes, report).await;
    if report.is_clean_since(mark) {
        report.ok("nodes", addresses(&servers), "all servers are reachable");
    }
    servers
}

/// Explains how to remove a decommissioned server.
fn removal_hint(mode: RedisMode) -> &'static str {
    match mode {
        RedisMode::Standalone => "",
        RedisMode::Cluster => "; if it was decommissioned, run CLUSTER FORGET on every other node",
        RedisMode::Sentinel => "; if it was decommissioned, run SENTINEL RESET on every sentinel",
    }
}

/// Warns about stale cluster seeds, which otherwise go unnoticed until the other seeds fail.
async fn check_seeds(redis: &RedisContext, nodes: &[RedisNode], report: &mut Report) {
    if redis.config.redis.mode != RedisMode::Cluster {
        return;
    }
    for url in &redis.config.redis.urls {
        let address = url.endpoint().to_string();
        if nodes.iter().any(|node| node.address == address) {
            continue;
        }
        let node = RedisNode { address, role: NodeRole::Replica };
        if let Err(error @ StoreError::Unavailable(_)) =
            redis.admin.send_to_node(&node, &redis::cmd("PING")).await
        {
            report.warning(
                "nodes",
                &node.address,
                format!("is in redis.urls but is unreachable and not part of the cluster: {error}"),
                "list current cluster nodes in redis.urls",
            );
        }
    }
}

async fn report_connection_error(redis: &RedisContext, error: &StoreError, report: &mut Report) {
    if matches!(error, StoreError::Misconfigured(_)) && server::check_configured_modes(redis, report).await {
        return;
    }
    let hint = match error {
        StoreError::Rejected(error) => match error.class() {
            ReplyClass::Denied => "grant the permissions listed in docs/operations/redis.md",
            ReplyClass::ClusterDown => {
                "point redis.urls to the right cluster, or assign slots with redis-cli --cluster \
                 create or --cluster fix"
            }
            ReplyClass::Loading => "wait until the server has loaded its data",
            _ => "check the server's log",
        },
        StoreError::Misconfigured(detail) if detail.hints.contains(&Hint::CREDENTIALS) => {
            "correct redis.username and redis.password; ACL LIST shows the server's users"
        }
        StoreError::Misconfigured(_) => "correct the setting named in the message",
        StoreError::WrongType(_) => "rename the key",
        StoreError::Unavailable(detail) if detail.hints.contains(&Hint::PORT_MAY_REQUIRE_TLS) => {
            "try rediss:// in redis.urls; otherwise check that the server is not stalled"
        }
        StoreError::Unavailable(_) => {
            "start the server, correct redis.urls, or check for a firewall that drops packets"
        }
        StoreError::Unexpected(_) | StoreError::Unreadable(_) => {
            "check that redis.urls points to a Redis or Valkey server"
        }
    };
    report.error("connection", urls(redis), error.to_string(), hint);
}

/// The configured URLs, without passwords.
fn urls(redis: &RedisContext) -> String {
    redis.config.redis.urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
