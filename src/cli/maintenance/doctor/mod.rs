//! `rsc doctor`: looks at everything that breaks people, and says what to do about it. Each line has an id that stays;
//! docs/doctor.md lists them. It writes nothing but a key of its own that ends by itself (`rights`).

mod beside;
mod clock;
mod durability;
mod facts;
mod groups;
mod mutexes;
mod report;
mod rights;
mod sentinels;
mod server;
mod shards;
mod timeouts;

use std::process::ExitCode;

use clap::Args;
use rsc_protocol::pluralize;
use rsc_store::{GroupStore, NodeRole, RedisNode, StoreError};

use super::{Output, RedisContext};
use crate::cli::StoreArguments;
use crate::config::{LoadedConfig, RedisMode};
use facts::{FailureBudget, ServerInfo, words};
use report::Report;

/// Arguments of `rsc doctor`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DoctorArguments {
    #[command(flatten)]
    pub(crate) config: StoreArguments,
    /// How the findings are printed
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// Looks at everything. The code is 1 when there is an error among the findings.
///
/// # Errors
/// When the findings cannot be printed; whatever is wrong with Redis is one of them.
pub(crate) fn run(loaded: LoadedConfig, arguments: &DoctorArguments) -> anyhow::Result<ExitCode> {
    super::run(loaded, async |redis| {
        let report = run_checks(redis).await;
        let text = match arguments.output {
            Output::Text => report.text(),
            Output::Json => {
                let document = report.json(mode_name(redis.config.redis.mode), redis.keys.prefix());
                format!("{document:#}\n")
            }
        };
        crate::print(&text)?;
        Ok(if report.has_errors() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    })
}

/// As the configuration writes it.
fn mode_name(mode: RedisMode) -> &'static str {
    match mode {
        RedisMode::Standalone => "standalone",
        RedisMode::Cluster => "cluster",
        RedisMode::Sentinel => "sentinel",
    }
}

/// Every check, in an order in which what comes first explains what comes later.
async fn run_checks(redis: &RedisContext) -> Report {
    let mut report = Report::default();
    let nodes = match redis.admin.nodes().await {
        Ok(nodes) => nodes,
        Err(error) => {
            report_connection_error(redis, &error, &mut report).await;
            return report;
        }
    };
    let quantifier = if redis.config.redis.urls.len() > 1 { "one of them at least " } else { "" };
    report.ok(
        "connection",
        urls(redis),
        format!("{quantifier}answers; {} known", count(nodes.len(), "server")),
    );
    report.checked_at = redis.store.ping().await.ok();
    check_servers(redis, &nodes, &mut report).await;
    // Nothing could be asked because the servers are gone by now? Then the connection is what is wrong.
    if report.has_unknown()
        && let Err(error) = redis.admin.nodes().await
    {
        report_connection_error(redis, &error, &mut report).await;
    }
    report
}

/// What could not be looked at is unknown and says why, and the rest is looked at: one server or one right that is missing
/// hides nothing else.
async fn check_servers(redis: &RedisContext, nodes: &[RedisNode], report: &mut Report) {
    let servers = reachable_servers(redis, nodes, report).await;
    sentinels::check(redis, report).await;
    if servers.is_empty() {
        // Nobody is left to ask.
        return;
    }
    let mode_matches = server::mode(redis, &servers, report);
    let roles = server::roles(redis, &servers, report).await;
    report_if_aborted("role", roles, redis, report);
    server::version(&servers, report);
    let commands = server::commands(redis, &servers, report).await;
    report_if_aborted("commands", commands, redis, report);
    durability::eviction(&servers, report);
    durability::persistence(&servers, report);
    durability::replicas(redis, &servers, report);
    timeouts::check_servers(&servers, report);
    timeouts::check_config(redis, report);
    let clocks = clock::check(redis, &servers, report).await;
    report_if_aborted("clock", clocks, redis, report);
    if !mode_matches {
        let reason = "not looked at: the server is of another kind than configured, see mode";
        for id in ["acl", "index", "records", "mutexes", "shards"] {
            report.unknown(id, urls(redis), reason);
        }
        return;
    }
    let acl = rights::check(redis, &servers, report).await;
    report_if_aborted("acl", acl, redis, report);
    let mut budget = FailureBudget::new();
    let found = groups::check(redis, &mut budget, report).await;
    mutexes::check(redis, &found, &mut budget, report).await;
    shards::check(redis, &found, &mut budget, report).await;
}

/// A check that a server did not answer to its end.
fn report_if_aborted(
    id: &'static str,
    checked: Result<(), StoreError>,
    redis: &RedisContext,
    report: &mut Report,
) {
    if let Err(error) = checked {
        report.unknown(id, urls(redis), format!("could not be looked at to the end: {}", words(error)));
    }
}

/// Each server that is announced answers where it is announced. Returns those that do, and what they say.
async fn reachable_servers(
    redis: &RedisContext,
    nodes: &[RedisNode],
    report: &mut Report,
) -> Vec<ServerInfo> {
    let mark = report.mark();
    let mut servers = Vec::new();
    for node in nodes {
        let info = match redis.admin.send_to_node(node, &redis::cmd("PING")).await {
            // Who forbids PING answers too.
            Ok(_) | Err(StoreError::Rejected(_)) => ServerInfo::fetch(redis, node).await,
            Err(error) => Err(error),
        };
        match info {
            Ok(server) => servers.push(server),
            Err(error) => report.error(
                "nodes",
                &node.address,
                format!("is known as a server of this deployment and does not answer there: {error}"),
                format!(
                    "start it, or say in redis.node-mappings where the announced address can be reached from here{}",
                    removal_hint(redis.config.redis.mode)
                ),
            ),
        }
    }
    check_seeds(redis, nodes, report).await;
    if report.is_clean_since(mark) {
        report.ok("nodes", addresses(&servers), "every server answers where it is announced");
    }
    servers
}

/// How a server is forgotten that is gone for good.
fn removal_hint(mode: RedisMode) -> &'static str {
    match mode {
        RedisMode::Standalone => "",
        RedisMode::Cluster => "; if it is gone for good: CLUSTER FORGET on every other node",
        RedisMode::Sentinel => "; if it is gone for good: SENTINEL RESET on every sentinel",
    }
}

/// Nodes that a cluster is to be found by and that are none of its nodes any more: nobody misses them until the others are away.
async fn check_seeds(redis: &RedisContext, nodes: &[RedisNode], report: &mut Report) {
    if redis.config.redis.mode != RedisMode::Cluster {
        return;
    }
    for url in &redis.config.redis.urls {
        let address = url.address();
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
                format!("is one of redis.urls and no server of the cluster, and does not answer: {error}"),
                "let redis.urls name nodes that are there: the cluster is found by them",
            );
        }
    }
}

/// No server, or none that lets this user in, or none of the configured kind.
async fn report_connection_error(redis: &RedisContext, error: &StoreError, report: &mut Report) {
    if matches!(error, StoreError::Misconfigured(_)) && server::check_configured_modes(redis, report).await {
        return;
    }
    let hint = match error {
        StoreError::Rejected(text) => match text.split(' ').next().unwrap_or_default() {
            "NOPERM" => "give the user the rights that docs/operations.md lists",
            "CLUSTERDOWN" => {
                "let redis.urls name nodes of the right cluster, or give this one its slots: redis-cli --cluster create, or \
                 --cluster fix"
            }
            "LOADING" => "wait until the server has read its data",
            _ => "look at the server's log",
        },
        StoreError::Misconfigured(text) if text.contains("redis.password") => {
            "correct redis.username and redis.password; the server's side is shown by ACL LIST"
        }
        StoreError::Misconfigured(_) => "correct the configuration; what is said names the key",
        StoreError::WrongType(_) => "move away what the key holds",
        StoreError::Unavailable(_) => {
            "start the server, or correct redis.urls; a firewall that drops packets looks the same"
        }
        StoreError::Unexpected(_) => "make sure that redis.urls leads to a Redis or Valkey server",
    };
    report.error("connection", urls(redis), error.to_string(), hint);
}

/// The configured URLs, without passwords.
fn urls(redis: &RedisContext) -> String {
    redis.config.redis.urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// The addresses of servers.
fn addresses(servers: &[ServerInfo]) -> String {
    super::abbreviate_list(&servers.iter().map(|server| server.address().to_owned()).collect::<Vec<_>>())
}

/// What several servers have in common, and which they are.
fn grouped<'s>(rows: impl Iterator<Item = (&'s ServerInfo, String)>) -> Vec<(String, String)> {
    let mut groups: std::collections::BTreeMap<String, Vec<ServerInfo>> = std::collections::BTreeMap::new();
    for (server, what) in rows {
        groups.entry(what).or_default().push(server.clone());
    }
    groups.into_iter().map(|(what, servers)| (addresses(&servers), what)).collect()
}

/// `1 server`, `2 servers`.
fn count(number: usize, what: &str) -> String {
    pluralize(u64::try_from(number).unwrap_or(u64::MAX), what)
}
