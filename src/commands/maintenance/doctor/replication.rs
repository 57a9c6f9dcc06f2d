//! Checks the conditions under which a failover loses nothing and stops nothing for long.

use std::collections::BTreeSet;

use redis::Value;
use rsc_protocol::redis_quote;
use rsc_store::NodeRole;

use super::query::{Info, ServerInfo};
use super::report::Report;
use crate::commands::maintenance::RedisContext;
use crate::config::RedisMode;

const ID: &str = "replicas";

/// The longest advisable `min-replicas-max-lag`. An isolated master accepts writes for that long.
const MAX_LAG_SECONDS: u64 = 5;

/// How long a replica gets to answer `WAIT`.
const WAIT_MS: u64 = 500;

/// The permissions to overhear the sentinels.
const CHANNEL_RULES: &str = "&__sentinel__:hello +subscribe +client|info";

/// Compares each master's replicas with `redis.wait-replicas` and the servers' settings.
pub(super) async fn check(redis: &RedisContext, servers: &[ServerInfo], report: &mut Report) {
    let setting = redis.config.redis.wait_replicas.map(u64::from);
    let waits = setting != Some(0);
    for master in servers.iter().filter(|server| server.node.role == NodeRole::Master) {
        let info = match &master.info {
            Ok(info) => info,
            Err(reason) => {
                report.unknown(ID, master.address(), format!("INFO: {reason}"));
                continue;
            }
        };
        let connected = check_synchronized(master, info, report);
        let lacks_offsets = info.number("master_repl_offset").unwrap_or(0) == 0;
        if waits && connected > 0 && lacks_offsets && !is_confirmed_by_wait(redis, master).await {
            report_unconfirmed(master, setting, report);
        } else {
            check_wait_replicas(master, connected, setting, report);
        }
        if connected == 0 {
            continue;
        }
        let replicas = replicas_of(info, servers);
        for server in std::iter::once(master).chain(replicas.iter().copied()) {
            check_min_replicas(server, connected, report);
            if setting.is_some_and(|minimum| minimum > 0) && redis.config.redis.mode == RedisMode::Sentinel {
                check_sync_delay(server, report);
            }
        }
        if waits {
            check_fsync(master, report);
        }
        if waits && redis.config.redis.mode == RedisMode::Standalone {
            check_sentinel_channel(redis, report).await;
        }
        if waits && redis.config.redis.mode == RedisMode::Sentinel {
            check_priorities(master, &replicas, report);
        }
    }
}

/// Reports the replicas that are still loading the master's data, and returns the number of the others.
fn check_synchronized(master: &ServerInfo, info: &Info, report: &mut Report) -> u64 {
    let listed = info.number("connected_slaves").unwrap_or(0);
    let rows = (0..listed).map_while(|index| info.get(&format!("slave{index}")));
    let loading =
        rows.filter(|row| !row.contains("state=online") && !row.contains("state=stable_sync")).count() as u64;
    if loading > 0 {
        let verb = if loading == 1 { "is" } else { "are" };
        report.warning(
            ID,
            master.address(),
            format!(
                "{loading} of {} {verb} still synchronizing, and cannot confirm writes",
                rsc_protocol::pluralize(listed, "replica")
            ),
            "restart no server until they have finished",
        );
    }
    listed - loading
}

/// Returns whether `WAIT` counts a replica. Without offsets, nothing else confirms a write.
async fn is_confirmed_by_wait(redis: &RedisContext, master: &ServerInfo) -> bool {
    let reply = redis.admin.send_to_node(&master.node, redis::cmd("WAIT").arg(1).arg(WAIT_MS)).await;
    matches!(reply, Ok(Value::Int(1..)))
}

fn report_unconfirmed(master: &ServerInfo, setting: Option<u64>, report: &mut Report) {
    let cause = "the master lists a replica without an offset, and WAIT does not count it";
    let remedy = "check its replication at your provider";
    match setting {
        Some(_) => {
            report.error(ID, master.address(), format!("{cause}: publishing and consuming wait"), remedy)
        }
        None => report.warning(ID, master.address(), format!("{cause}: writes are unprotected"), remedy),
    }
}

/// Behind a proxy, only the sentinels' channel shows that a master has been replaced.
async fn check_sentinel_channel(redis: &RedisContext, report: &mut Report) {
    let Some(command) = redis.admin.denied_sentinel_command().await else { return };
    let user = redis.config.redis.user().unwrap_or("default");
    report.warning(
        ID,
        format!("user {user}"),
        format!("{command} is denied: if sentinels fail over behind this address, writes can be lost or wait longer"),
        format!("in redis-cli, run ACL SETUSER {} {CHANNEL_RULES}, without the channel if it has all channels; do the same for each \
             application's user", redis_quote(user)),
    );
}

/// Returns the servers that share the master's replication history.
fn replicas_of<'s>(master: &Info, servers: &'s [ServerInfo]) -> Vec<&'s ServerInfo> {
    let follows = |info: &Info| info.get("master_replid") == master.get("master_replid");
    let replicas = servers.iter().filter(|server| server.node.role != NodeRole::Master);
    replicas.filter(|server| server.info.as_ref().is_ok_and(follows)).collect()
}

fn check_wait_replicas(master: &ServerInfo, connected: u64, setting: Option<u64>, report: &mut Report) {
    let address = master.address();
    let Some(required) = setting else {
        if connected > 0 {
            report.info(ID, address, format!("{connected} connected: writes wait for all that are in sync"));
        }
        return;
    };
    if connected < required {
        report.error(
            ID,
            address,
            format!(
                "redis.wait-replicas is {required}, but only {connected} connected: publishing \
                 and consuming wait"
            ),
            "reconnect the replicas, or lower redis.wait-replicas",
        );
        return;
    }
    let consequence = match required {
        _ if connected == 0 => return,
        0 => {
            return report.warning(
                ID,
                address,
                format!(
                    "{connected} connected, but redis.wait-replicas is 0: a failover can lose \
                     acknowledged messages"
                ),
                "remove redis.wait-replicas; see docs/operations/replicas.md",
            );
        }
        _ if required == connected => "streams wait while any of these servers is away",
        _ => "streams go on without one of these servers",
    };
    report.info(
        ID,
        address,
        format!("{connected} connected, redis.wait-replicas is {required}: {consequence}"),
    );
}

/// Checks that `server` would accept writes as the master after one server has failed.
fn check_min_replicas(server: &ServerInfo, connected: u64, report: &mut Report) {
    let address = server.address();
    let number = |name| server.setting(name).map(|value| value.and_then(|text| text.parse::<u64>().ok()));
    // Without `CONFIG GET`, this field still shows that the setting is at least 1.
    let is_set = server.info.as_ref().is_ok_and(|info| info.get("min_slaves_good_slaves").is_some());
    let minimum = match number("min-replicas-to-write") {
        Ok(minimum) => minimum.unwrap_or(0),
        Err(_) if !is_set && server.info.is_ok() => 0,
        Err(_) if is_set && connected == 1 => 1,
        Err(_) => return,
    };
    if minimum == 0 {
        return;
    }
    if minimum >= connected {
        report.warning(
            ID,
            address,
            format!(
                "min-replicas-to-write is {minimum} with {connected} connected: after a failover, \
                 the new master refuses writes until the old one is back"
            ),
            format!(
                "reconnect or add a replica; otherwise set min-replicas-to-write to {} on every server",
                connected - 1
            ),
        );
    } else if let Ok(Some(lag)) = number("min-replicas-max-lag")
        && lag > MAX_LAG_SECONDS
    {
        report.warning(
            ID,
            address,
            format!("min-replicas-max-lag is {lag}: an isolated master accepts writes for {lag} s"),
            "set min-replicas-max-lag to 3 on every server",
        );
    }
}

/// After a planned failover, the replicas need a full synchronization before they confirm a write.
fn check_sync_delay(server: &ServerInfo, report: &mut Report) {
    if matches!(server.setting("repl-diskless-sync"), Ok(Some("no"))) {
        return;
    }
    match server.setting("repl-diskless-sync-delay") {
        Ok(None | Some("0")) | Err(_) => {}
        Ok(Some(delay)) => report.warning(
            ID,
            server.address(),
            format!("repl-diskless-sync-delay is {delay}: a failover pauses publishing for {delay} s longer"),
            "set repl-diskless-sync-delay to 0 on every server",
        ),
    }
}

/// A master that restarts with older data before it is replaced overwrites its replicas.
fn check_fsync(master: &ServerInfo, report: &mut Report) {
    let has_append_only_file = master.info.as_ref().is_ok_and(|info| info.get("aof_enabled") == Some("1"));
    match master.setting("appendfsync") {
        Ok(Some("always")) | Err(_) if has_append_only_file => {}
        _ => report.info(
            ID,
            master.address(),
            "without appendfsync always, a crashed master must not restart before it is replaced",
        ),
    }
}

/// A replica with a better priority is promoted even if another one has more data. One with 0 never is.
fn check_priorities(master: &ServerInfo, replicas: &[&ServerInfo], report: &mut Report) {
    let infos = replicas.iter().filter_map(|replica| replica.info.as_ref().ok());
    let mut priorities: BTreeSet<u64> = infos.filter_map(|info| info.number("slave_priority")).collect();
    if priorities.remove(&0) {
        let message = "a replica has the priority 0: it is never promoted, so it is not among those in sync";
        report.info(ID, master.address(), message);
    }
    if priorities.len() > 1 {
        let message =
            "the replicas have different priorities: writes wait for the preferred one even if it is behind";
        report.info(ID, master.address(), message);
    }
}
