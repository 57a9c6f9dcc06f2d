//! Validates ranges and relations between keys (protocol: "Timing").

mod redis;
mod security;
mod validator;

use std::time::Duration;

use rsc_protocol::duration;
use rsc_protocol::keys::Keys;
use tracing_subscriber::EnvFilter;

use self::validator::{ValidationResult, Validator};
use super::{Config, ConfigError};
use crate::config::error::Origin;

/// One year as `humantime` defines it (365.25 days). Longer values are assumed to be typos.
const MAX_DURATION: Duration = Duration::from_secs(31_557_600);

/// A duration and the key that sets it.
#[derive(Clone, Copy)]
struct Setting {
    key: &'static str,
    value: Duration,
}

/// Validates a merged configuration. `origin` returns the layer that set a key.
pub(super) fn check(config: &Config, origin: &dyn Fn(&str) -> Origin) -> Result<(), ConfigError> {
    let validator = Validator { config, origin };
    validator.server()?;
    validator.store()?;
    redis::check(&validator)?;
    validator.durations()?;
    validator.timing()?;
    validator.numbers()?;
    security::check(&validator)?;
    validator.telemetry()
}

impl Validator<'_> {
    fn server(&self) -> ValidationResult {
        let server = &self.config.server;
        if self.config.insecure && !server.listen.ip().to_canonical().is_loopback() {
            let address = server.listen;
            return self.reject(
                "server.listen",
                format!(
                    "{address} is not a loopback address, and --insecure serves loopback addresses \
                     only; use 127.0.0.1:{}, or configure security.users and drop --insecure",
                    address.port()
                ),
            );
        }
        self.within("server.workers", server.workers.map_or(1, u64::from), 1, 512)?;
        self.within("server.max-connections", server.max_connections, 1, 1_000_000)
    }

    fn store(&self) -> ValidationResult {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if let Some(id) = &self.config.store.deployment_id
            && !((1..=64).contains(&id.len()) && id.bytes().all(is_allowed))
        {
            return self.reject("store.deployment-id", "must have 1 to 64 ASCII letters, digits and -_.");
        }
        match Keys::new(self.config.store.key_prefix.as_str()) {
            Ok(_) => Ok(()),
            Err(error) => self.reject("store.key-prefix", error),
        }
    }

    fn durations(&self) -> ValidationResult {
        let Config { server, redis, coordination, producer, security, .. } = self.config;
        if server.shutdown_drain_delay != Duration::ZERO {
            self.duration("server.shutdown-drain-delay", server.shutdown_drain_delay)?;
        }
        self.duration("server.shutdown-timeout", server.shutdown_timeout)?;
        self.duration("redis.connect-timeout", redis.connect_timeout)?;
        self.duration("redis.command-timeout", redis.command_timeout)?;
        self.duration("coordination.heartbeat-interval", coordination.heartbeat_interval)?;
        self.duration("coordination.member-lease-ttl", coordination.member_lease_ttl)?;
        self.duration("coordination.rebalance-timeout", coordination.rebalance_timeout)?;
        self.duration("coordination.tick-interval", coordination.tick_interval)?;
        self.duration("coordination.stale-member-retention", coordination.stale_member_retention)?;
        self.duration("coordination.mutex-ttl", coordination.mutex_ttl)?;
        self.duration("coordination.mutex-acquire-timeout", coordination.mutex_acquire_timeout)?;
        self.duration("coordination.index-refresh-interval", coordination.index_refresh_interval)?;
        if !self.config.lag.sample_interval.is_zero() {
            self.duration("lag.sample-interval", self.config.lag.sample_interval)?;
        }
        self.duration("lag.stall-timeout", self.config.lag.stall_timeout)?;
        self.duration("producer.routing-cache-ttl", producer.routing_cache_ttl)?;
        self.duration("producer.publish-margin", producer.publish_margin)?;
        self.duration("security.token-ttl", security.token_ttl)
    }

    fn duration(&self, key: &str, value: Duration) -> ValidationResult {
        let shown = duration::format(value);
        if value.is_zero() {
            return self.reject(key, "0s is too short; at least 1ms is allowed");
        }
        if !value.subsec_nanos().is_multiple_of(1_000_000) {
            return self
                .reject(key, format!("{shown} is finer than a millisecond; write whole milliseconds"));
        }
        if value > MAX_DURATION {
            return self.reject(key, format!("{shown} is longer than a year; at most 1 year is allowed"));
        }
        Ok(())
    }

    /// Checks that no timeout can outlast the lease or mutex that protects the operation (protocol:
    /// "Timing").
    fn timing(&self) -> ValidationResult {
        let Config { server, redis, coordination, .. } = self.config;
        let heartbeat =
            Setting { key: "coordination.heartbeat-interval", value: coordination.heartbeat_interval };
        let lease = Setting { key: "coordination.member-lease-ttl", value: coordination.member_lease_ttl };
        let mutex = Setting { key: "coordination.mutex-ttl", value: coordination.mutex_ttl };
        let acquire =
            Setting { key: "coordination.mutex-acquire-timeout", value: coordination.mutex_acquire_timeout };
        let tick = Setting { key: "coordination.tick-interval", value: coordination.tick_interval };
        let retention = Setting {
            key: "coordination.stale-member-retention",
            value: coordination.stale_member_retention,
        };
        let rebalance =
            Setting { key: "coordination.rebalance-timeout", value: coordination.rebalance_timeout };
        let command = Setting { key: "redis.command-timeout", value: redis.command_timeout };
        let connect = Setting { key: "redis.connect-timeout", value: redis.connect_timeout };
        let stop = Setting { key: "server.shutdown-timeout", value: server.shutdown_timeout };
        let drain = Setting { key: "server.shutdown-drain-delay", value: server.shutdown_drain_delay };

        self.at_least(lease, "two heartbeat intervals", heartbeat, heartbeat.value * 2)?;
        self.at_least(rebalance, "the lease", lease, lease.value)?;
        self.at_least(retention, "two leases", lease, lease.value * 2)?;
        self.at_most(mutex, "half a lease", lease, lease.value / 2)?;
        self.at_most(acquire, "half a lease", lease, lease.value / 2)?;
        self.at_most(tick, "half a lease", lease, lease.value / 2)?;
        self.at_most(command, "a third of a lease", lease, lease.value / 3)?;
        self.at_most(connect, "a third of a lease", lease, lease.value / 3)?;
        self.below(command, "the mutex TTL", mutex)?;
        self.below(drain, "the shutdown timeout", stop)?;
        self.group_limits()
    }

    /// Checks the limits on a group's own timing (protocol: "Group timing").
    fn group_limits(&self) -> ValidationResult {
        let coordination = &self.config.coordination;
        let min =
            Setting { key: "coordination.min-group-lease-ttl", value: coordination.min_group_lease_ttl };
        let max =
            Setting { key: "coordination.max-group-lease-ttl", value: coordination.max_group_lease_ttl };
        let rebalance = Setting {
            key: "coordination.max-group-rebalance-timeout",
            value: coordination.max_group_rebalance_timeout,
        };
        [min, max, rebalance]
            .into_iter()
            .try_for_each(|setting| self.duration(setting.key, setting.value))?;
        if max.value > Duration::from_millis(rsc_protocol::controls::MAX_GROUP_LEASE_MS) {
            return self.reject(
                max.key,
                format!("{} is too long; at most 1h is allowed", duration::format(max.value)),
            );
        }
        self.at_least(max, "the shortest group lease", min, min.value)?;
        self.at_least(rebalance, "the longest group lease", max, max.value)
    }

    fn at_least(&self, this: Setting, name: &str, other: Setting, bound: Duration) -> ValidationResult {
        if this.value >= bound {
            Ok(())
        } else {
            self.conflict(this, "shorter", name, other, &format!("at least {}", duration::format(bound)))
        }
    }

    fn at_most(&self, this: Setting, name: &str, other: Setting, bound: Duration) -> ValidationResult {
        if this.value <= bound {
            Ok(())
        } else {
            self.conflict(this, "longer", name, other, &format!("at most {}", duration::format(bound)))
        }
    }

    fn below(&self, this: Setting, name: &str, other: Setting) -> ValidationResult {
        if this.value < other.value {
            return Ok(());
        }
        self.conflict(
            this,
            "not shorter",
            name,
            other,
            &format!("less than {}", duration::format(other.value)),
        )
    }

    fn conflict(
        &self,
        this: Setting,
        relation: &str,
        name: &str,
        other: Setting,
        allowed: &str,
    ) -> ValidationResult {
        let origin = (self.origin)(other.key);
        let value = duration::format(this.value);
        let bound = duration::format(other.value);
        self.reject(
            this.key,
            format!(
                "{value} is {relation} than {name}, with {} = {bound} ({origin}); {allowed} is allowed",
                other.key
            ),
        )
    }

    fn numbers(&self) -> ValidationResult {
        let Config { coordination, streams, .. } = self.config;
        self.within("coordination.max-members-per-group", coordination.max_members_per_group, 1, 100_000)?;
        self.within("lag.max-reads-per-second", self.config.lag.max_reads_per_second, 1, 1_000_000)?;
        self.within("streams.max-shard-count", streams.max_shard_count, 1, 100_000)
    }

    fn telemetry(&self) -> ValidationResult {
        let filter = &self.config.telemetry.log_filter;
        let form =
            "expected a level (error, warn, info, debug, trace, off) or comma-separated target=level pairs";
        if filter.trim().is_empty() {
            return self.reject("telemetry.log-filter", format!("is blank; {form}"));
        }
        if EnvFilter::try_new(filter).is_err() {
            return self.reject("telemetry.log-filter", format!("{filter:?} is not a log filter; {form}"));
        }
        let Some(endpoint) = &self.config.telemetry.otlp_endpoint else { return Ok(()) };
        let key = "telemetry.otlp-endpoint";
        match url::Url::parse(endpoint) {
            Ok(url) if !url.username().is_empty() || url.password().is_some() => {
                self.reject(key, "contains credentials; pass them in OTEL_EXPORTER_OTLP_HEADERS")
            }
            Ok(url) if matches!(url.scheme(), "http" | "https") && url.has_host() => Ok(()),
            _ => self.reject(
                key,
                format!(
                    "{endpoint:?} is not an OTLP/HTTP URL; expected http://host:4318 (gRPC is not supported)"
                ),
            ),
        }
    }
}
