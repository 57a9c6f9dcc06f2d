//! Checks for timeouts that are valid individually but conflict in practice.

use rsc_protocol::duration;

use super::format::addresses;
use super::query::{Queried, ServerInfo};
use super::report::Report;
use crate::commands::maintenance::RedisContext;
use crate::config::Config;

/// The run time of the coordinator's slowest script, with a safety margin.
const MIN_SCRIPT_LIMIT_MS: u64 = 200;

pub(super) fn check_servers(servers: &[ServerInfo], report: &mut Report) {
    let mark = report.mark();
    let mut checked = Vec::new();
    for server in servers {
        if check_server(server, report).is_ok() {
            checked.push(server);
        }
    }
    if !checked.is_empty() && report.is_clean_since(mark) {
        report.ok("server-timeouts", addresses(checked), "idle and script timeouts are suitable");
    }
}

fn check_server(server: &ServerInfo, report: &mut Report) -> Queried<()> {
    const ID: &str = "server-timeouts";
    let address = server.address();
    let number = |name| server.setting(name).map(|value| value.and_then(|value| value.parse::<u64>().ok()));
    if let Some(seconds) = number("timeout")?.filter(|seconds| *seconds > 0) {
        report.warning(
            ID,
            address,
            format!(
                "timeout is {seconds}: idle connections are closed, which can fail a command sent \
                 at that moment"
            ),
            "CONFIG SET timeout 0, and update redis.conf",
        );
    }
    if number("tcp-keepalive")? == Some(0) {
        report.warning(
            ID,
            address,
            "tcp-keepalive is 0: connections from dead hosts are never closed",
            "CONFIG SET tcp-keepalive 60, and update redis.conf",
        );
    }
    // The setting was renamed in Redis 7. A value of 0 or less disables the limit.
    let limit = match number("busy-reply-threshold")? {
        None => number("lua-time-limit")?,
        limit => limit,
    };
    if let Some(limit) = limit.filter(|limit| (1..MIN_SCRIPT_LIMIT_MS).contains(limit)) {
        report.warning(
            ID,
            address,
            format!("busy-reply-threshold (lua-time-limit) is {limit} ms: other clients may get BUSY during the drain check of a large shard"),
            "CONFIG SET busy-reply-threshold 5000, the default (lua-time-limit before Redis 7)",
        );
    }
    Ok(())
}

/// Warns about risky combinations that configuration validation accepts.
pub(super) fn check_config(redis: &RedisContext, report: &mut Report) {
    let mark = report.mark();
    for (key, message, hint) in conflicts(&redis.config) {
        report.warning("timeouts", key, message, hint);
    }
    if report.is_clean_since(mark) {
        report.ok("timeouts", "configuration", "the configured timeouts are consistent");
    }
}

fn conflicts(config: &Config) -> Vec<(&'static str, String, String)> {
    let redis = &config.redis;
    let coordination = &config.coordination;
    let producer = &config.producer;
    let mut found = Vec::new();
    let display = duration::format;
    let ninth = coordination.member_lease_ttl / 9;
    if redis.command_timeout > ninth {
        found.push((
            "redis.command-timeout",
            format!(
                "{} is longer than a ninth of coordination.member-lease-ttl ({}): if Redis hangs, \
                 responses take more than a third of a lease",
                display(redis.command_timeout),
                display(coordination.member_lease_ttl)
            ),
            format!("set it to at most {}ms, or use a longer lease", ninth.as_millis()),
        ));
    }
    // An activation is timestamped when the mutex is acquired, but can commit until the mutex
    // expires.
    if producer.publish_margin < coordination.mutex_ttl {
        found.push((
            "producer.publish-margin",
            format!(
                "{} is shorter than coordination.mutex-ttl ({}): with retire KEEP, a removed \
                 shard may receive a message after consumers stop reading it",
                display(producer.publish_margin),
                display(coordination.mutex_ttl),
            ),
            format!(
                "set it to at least {} plus the publish latency, or resize with retire DELETE",
                display(coordination.mutex_ttl)
            ),
        ));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_conflicting_timeouts() {
        let keys = |toml: &str| {
            let config: Config = toml::from_str(toml).unwrap();
            conflicts(&config).into_iter().map(|(key, ..)| key).collect::<Vec<_>>()
        };
        assert_eq!(keys(""), [""; 0], "the defaults are consistent");
        assert_eq!(keys("[producer]\npublish-margin = '4999ms'"), ["producer.publish-margin"]);
        assert_eq!(keys("[coordination]\nmutex-ttl = '6s'"), ["producer.publish-margin"]);
        let both = "[producer]\npublish-margin = '5s'\n[redis]\ncommand-timeout = '1667ms'";
        assert_eq!(keys(both), ["redis.command-timeout"]);
    }
}
