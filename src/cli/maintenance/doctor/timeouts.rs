//! Durations that can all be configured and do not go together.

use std::time::Duration;

use humantime::format_duration;

use super::addresses;
use super::facts::{Queried, ServerInfo};
use super::report::Report;
use crate::cli::maintenance::RedisContext;
use crate::config::Config;

/// Scripts of the coordinator may take that long, and half of it to be sure.
const MIN_SCRIPT_LIMIT_MS: u64 = 200;

/// Settings of the servers.
pub(super) fn check_servers(servers: &[ServerInfo], report: &mut Report) {
    let mark = report.mark();
    for server in servers {
        if let Err(reason) = check_server(server, report) {
            report.unknown("server-timeouts", server.address(), format!("CONFIG GET: {reason}"));
        }
    }
    if report.is_clean_since(mark) {
        report.ok(
            "server-timeouts",
            addresses(servers),
            "idle connections stay, scripts may take their time",
        );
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
                "timeout is {seconds}: connections idle for so many seconds are closed, and what is sent at that moment fails"
            ),
            "CONFIG SET timeout 0, and in its configuration file",
        );
    }
    if number("tcp-keepalive")? == Some(0) {
        report.warning(
            ID,
            address,
            "tcp-keepalive is 0: connections of hosts that vanished are never closed",
            "CONFIG SET tcp-keepalive 60, and in its configuration file",
        );
    }
    // Redis before 7 knows only the other name; 0 or less: no limit.
    let limit = match number("busy-reply-threshold")? {
        None => number("lua-time-limit")?,
        limit => limit,
    };
    if let Some(limit) = limit.filter(|limit| (1..MIN_SCRIPT_LIMIT_MS).contains(limit)) {
        report.warning(
            ID,
            address,
            format!("busy-reply-threshold (lua-time-limit) is {limit} ms: while a script of the coordinator looks at a long shard, others are refused (BUSY)"),
            "CONFIG SET busy-reply-threshold 5000, the default (lua-time-limit before Redis 7)",
        );
    }
    Ok(())
}

/// What would start, and still does not go together. What must not be is refused at the start already.
pub(super) fn check_config(redis: &RedisContext, report: &mut Report) {
    let mark = report.mark();
    for (key, message, hint) in conflicts(&redis.config) {
        report.warning("timeouts", key, message, hint);
    }
    if report.is_clean_since(mark) {
        report.ok("timeouts", "configuration", "the durations go together");
    }
}

fn conflicts(config: &Config) -> Vec<(&'static str, String, String)> {
    let (redis, coordination, producer) = (&config.redis, &config.coordination, &config.producer);
    let mut found = Vec::new();
    let display = |duration: Duration| format_duration(duration).to_string();
    let ninth = coordination.member_lease_ttl / 9;
    if redis.command_timeout > ninth {
        found.push((
            "redis.command-timeout",
            format!(
                "{} is longer than a ninth of coordination.member-lease-ttl ({}): while Redis hangs, answers take longer than a third of a lease",
                display(redis.command_timeout),
                display(coordination.member_lease_ttl)
            ),
            format!("at most {}ms, or a longer lease", ninth.as_millis()),
        ));
    }
    // An activation is dated when its turn took the mutex, and the server lets it pass for as long as that lives.
    if producer.publish_margin < coordination.mutex_ttl {
        found.push((
            "producer.publish-margin",
            format!(
                "{} is shorter than coordination.mutex-ttl ({}): a removed shard that is kept (retire KEEP) may get a record after \
                 nobody reads it any more",
                display(producer.publish_margin),
                display(coordination.mutex_ttl),
            ),
            format!(
                "at least {} and what a publish takes, or scale in with retire DELETE",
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
    fn what_starts_and_does_not_go_together_is_named() {
        let keys = |toml: &str| {
            let config: Config = toml::from_str(toml).unwrap();
            conflicts(&config).into_iter().map(|(key, ..)| key).collect::<Vec<_>>()
        };
        assert_eq!(keys(""), [""; 0], "the defaults go together");
        assert_eq!(keys("[producer]\npublish-margin = '4999ms'"), ["producer.publish-margin"]);
        assert_eq!(keys("[coordination]\nmutex-ttl = '6s'"), ["producer.publish-margin"]);
        let both = "[producer]\npublish-margin = '5s'\n[redis]\ncommand-timeout = '1667ms'";
        assert_eq!(keys(both), ["redis.command-timeout"]);
    }
}
