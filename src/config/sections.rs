//! The configuration sections and their defaults (protocol: "Timing").
//!
//! Ranges are enforced in `validate`. Durations have millisecond resolution and are at most one
//! year.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use rsc_coordinator::LagSettings;
use rsc_process::logging::LogFormat;
use rsc_protocol::audit::AuditSink;
use rsc_protocol::instance::StoreType;
use rsc_protocol::keys::DEFAULT_KEY_PREFIX;
use rsc_redis::{ConnectionSettings, RedisUrl, SettingNames, TlsSettings};
use serde::{Deserialize, Serialize};

use super::users::Role;
use super::values::{Network, Secret, listen_address, masked_urls, redis_urls, roles};

/// `[server]`: HTTP listener and shutdown.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ServerConfig {
    /// Listen address; port 0 picks a free port. Must be a loopback address with `--insecure`.
    #[serde(deserialize_with = "listen_address")]
    pub(crate) listen: SocketAddr,
    /// HTTP worker threads, 1 to 512. Defaults to half the cores.
    pub(crate) workers: Option<u16>,
    /// Maximum open connections, 1 to 1000000. The open file limit can lower it.
    pub(crate) max_connections: u32,
    /// Whether members may leave a last will (protocol: "Last will").
    pub(crate) wills: bool,
    /// How long reads are still served after a stop signal; less than `shutdown-timeout`.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) shutdown_drain_delay: Duration,
    /// Maximum time from stop signal to exit, including the drain delay. The default is below
    /// Kubernetes' 30 s grace period.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) shutdown_timeout: Duration,
    pub(crate) tls: ServerTlsConfig,
}

/// `[server.tls]`: PEM files that enable HTTPS. They are reloaded when they change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ServerTlsConfig {
    /// Certificate chain, leaf first. Requires `key-file`.
    pub(crate) certificate_file: Option<PathBuf>,
    /// Private key of the certificate.
    pub(crate) key_file: Option<PathBuf>,
}

impl Default for ServerConfig {
    fn default() -> Self {
        ServerConfig {
            listen: SocketAddr::from(([127, 0, 0, 1], 8080)),
            workers: None,
            max_connections: 40_000,
            wills: true,
            shutdown_drain_delay: Duration::ZERO,
            shutdown_timeout: Duration::from_secs(25),
            tls: ServerTlsConfig::default(),
        }
    }
}

/// `[store]`: where group metadata is kept.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct StoreConfig {
    #[serde(rename = "type")]
    pub(crate) store_type: StoreType,
    /// Prefix of the coordinator's keys: 1 to 512 bytes without braces or control characters
    /// (protocol: "Redis storage").
    pub(crate) key_prefix: String,
    /// Tells this deployment from others on the same Redis: 1 to 64 ASCII letters, digits and `-_.`
    /// (protocol: "Deployments").
    pub(crate) deployment_id: Option<String>,
}

impl Default for StoreConfig {
    fn default() -> Self {
        StoreConfig {
            store_type: StoreType::Redis,
            key_prefix: DEFAULT_KEY_PREFIX.to_owned(),
            deployment_id: None,
        }
    }
}

/// `[redis]`: connection settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct RedisConfig {
    pub(crate) mode: RedisMode,
    /// `redis://[user:password@]host[:port][/database]`, or `rediss://` for TLS.
    ///
    /// Lists the standalone server, the cluster's seed nodes, or the sentinels. Credentials in a
    /// sentinel URL apply only to that sentinel, and a database applies to the master.
    #[serde(serialize_with = "masked_urls", deserialize_with = "redis_urls")]
    pub(crate) urls: Vec<RedisUrl>,
    /// Master name, for mode `sentinel` only.
    pub(crate) sentinel_master: Option<String>,
    /// ACL user. Default: the one in the URL, else Redis's `default` user.
    pub(crate) username: Option<String>,
    /// Password. Default: the one in the URL, else none.
    pub(crate) password: Option<Secret>,
    /// File with the password, read again for every new connection.
    pub(crate) password_file: Option<PathBuf>,
    pub(crate) tls: RedisTlsConfig,
    /// Whether streams may be created on a Redis that would lose their messages.
    pub(crate) allow_data_loss: bool,
    /// At most a third of `coordination.member-lease-ttl`.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) connect_timeout: Duration,
    /// Less than `coordination.mutex-ttl` and at most a third of the lease. A ninth of the lease
    /// keeps response times within a third of the lease while Redis hangs.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) command_timeout: Duration,
    /// Maps the `host:port` that a cluster node or sentinel announces to a reachable address.
    pub(crate) node_mappings: BTreeMap<String, String>,
    /// The least number of replicas that must confirm a write, up to 10, beside all that are in sync. With
    /// 0, no write waits.
    pub(crate) wait_replicas: Option<u32>,
}

impl Default for RedisConfig {
    #[expect(clippy::expect_used, reason = "a constant; every test that loads the defaults parses it")]
    fn default() -> Self {
        RedisConfig {
            mode: RedisMode::Standalone,
            urls: vec!["redis://127.0.0.1:6379".parse().expect("the default URL is a Redis URL")],
            sentinel_master: None,
            username: None,
            password: None,
            password_file: None,
            tls: RedisTlsConfig::default(),
            allow_data_loss: false,
            connect_timeout: Duration::from_secs(2),
            command_timeout: Duration::from_millis(1_500),
            node_mappings: BTreeMap::new(),
            wait_replicas: None,
        }
    }
}

impl RedisConfig {
    /// Returns the settings of a connection, whose errors name the keys of this section.
    pub(crate) fn connection(&self) -> ConnectionSettings {
        ConnectionSettings {
            mode: match self.mode {
                RedisMode::Standalone => rsc_redis::RedisMode::Standalone,
                RedisMode::Cluster => rsc_redis::RedisMode::Cluster,
                RedisMode::Sentinel => rsc_redis::RedisMode::Sentinel {
                    master: self.sentinel_master.clone().unwrap_or_default(),
                },
            },
            urls: self.urls.iter().map(|url| url.expose().to_owned()).collect(),
            username: self.username.clone(),
            password: self.password.as_ref().map(|password| password.expose().to_owned()),
            password_file: self.password_file.clone(),
            tls: TlsSettings {
                ca_file: self.tls.ca_file.clone(),
                certificate_file: self.tls.certificate_file.clone(),
                key_file: self.tls.key_file.clone(),
                server_name: self.tls.server_name.clone(),
                insecure: self.tls.insecure,
            },
            node_mappings: self.node_mappings.clone(),
            connect_timeout: self.connect_timeout,
            names: SettingNames::CONFIG_KEYS,
            ..ConnectionSettings::new("")
        }
    }

    /// Returns the number of the database that the URLs select.
    pub(crate) fn database(&self) -> u32 {
        self.urls.iter().find_map(|url| url.database()).unwrap_or(0)
    }

    /// Returns the ACL username for data nodes, or `None` for Redis's `default` user.
    pub(crate) fn user(&self) -> Option<&str> {
        let url_user = || self.urls.iter().find_map(|url| url.username());
        // Credentials in a sentinel URL apply only to that sentinel.
        let url_user = if self.mode == RedisMode::Sentinel { None } else { url_user() };
        self.username.as_deref().or(url_user)
    }
}

/// `[redis.tls]`: settings for `rediss://` URLs. Files are in PEM format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct RedisTlsConfig {
    /// Trusted CA certificates. Defaults to the system's trust store.
    pub(crate) ca_file: Option<PathBuf>,
    /// Client certificate for mutual TLS. Requires `key-file`.
    pub(crate) certificate_file: Option<PathBuf>,
    /// Private key of the client certificate.
    pub(crate) key_file: Option<PathBuf>,
    /// Expected name in server certificates. Defaults to the host being connected to.
    pub(crate) server_name: Option<String>,
    /// Accepts any server certificate, with a warning.
    pub(crate) insecure: bool,
}

/// Kind of Redis deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RedisMode {
    /// One server, possibly with replicas behind it.
    Standalone,
    /// Redis Cluster.
    Cluster,
    /// A master found through sentinels.
    Sentinel,
}

impl RedisMode {
    /// Returns the value of `redis.mode`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            RedisMode::Standalone => "standalone",
            RedisMode::Cluster => "cluster",
            RedisMode::Sentinel => "sentinel",
        }
    }
}

/// `[coordination]`: timing and limits for groups and members (protocol: "Timing").
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct CoordinationConfig {
    /// Heartbeat interval sent to members; at most half a lease.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) heartbeat_interval: Duration,
    /// Time without a heartbeat after which a member expires; at least two heartbeat intervals.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) member_lease_ttl: Duration,
    /// Time allowed for releasing revoked shards; at least one lease (protocol: "Shard handoff").
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) rebalance_timeout: Duration,
    /// The shortest lease that a group may set for itself.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) min_group_lease_ttl: Duration,
    /// The longest lease that a group may set for itself; at most an hour.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) max_group_lease_ttl: Duration,
    /// The longest rebalance timeout that a group may set for itself, or a member may request.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) max_group_rebalance_timeout: Duration,
    /// Minimum time between two maintenance runs of a group.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) tick_interval: Duration,
    /// How long terminated members stay visible; at least two leases.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) stale_member_retention: Duration,
    /// TTL of the group mutex, which bounds how long a crashed instance blocks a group; at most
    /// half a lease.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) mutex_ttl: Duration,
    /// How long to wait for a mutex held by another instance; at most half a lease.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) mutex_acquire_timeout: Duration,
    /// How often to poll the group index for changes made by other instances.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) index_refresh_interval: Duration,
    /// 1 to 100000.
    pub(crate) max_members_per_group: u32,
}

impl Default for CoordinationConfig {
    fn default() -> Self {
        CoordinationConfig {
            heartbeat_interval: Duration::from_secs(3),
            member_lease_ttl: Duration::from_secs(15),
            rebalance_timeout: Duration::from_mins(1),
            min_group_lease_ttl: Duration::from_secs(2),
            max_group_lease_ttl: Duration::from_mins(5),
            max_group_rebalance_timeout: Duration::from_hours(1),
            tick_interval: Duration::from_secs(1),
            stale_member_retention: Duration::from_mins(10),
            mutex_ttl: Duration::from_secs(5),
            mutex_acquire_timeout: Duration::from_secs(2),
            index_refresh_interval: Duration::from_secs(10),
            max_members_per_group: 10_000,
        }
    }
}

/// `[streams]`: streams and their shards.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct StreamsConfig {
    /// 1 to 100000.
    pub(crate) max_shard_count: u32,
}

impl Default for StreamsConfig {
    fn default() -> Self {
        StreamsConfig { max_shard_count: 10_000 }
    }
}

/// `[lag]`: the lag sampler.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct LagConfig {
    /// Minimum time between two samples of a shard; 0s disables sampling.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) sample_interval: Duration,
    /// How long a backlog may go without progress before its group is degraded.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) stall_timeout: Duration,
    /// The sampler's Redis budget, 1 to 1000000.
    pub(crate) max_reads_per_second: u32,
}

impl Default for LagConfig {
    fn default() -> Self {
        let LagSettings { sample_interval, stall_timeout, max_reads_per_second } = LagSettings::default();
        LagConfig { sample_interval, stall_timeout, max_reads_per_second }
    }
}

/// `[producer]`: routing settings (protocol: "Producer routing").
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ProducerConfig {
    /// How long a producer may use a routing response.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) routing_cache_ttl: Duration,
    /// Extra wait for in-flight publishes when shards are removed (protocol: "Resizing").
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) publish_margin: Duration,
}

impl Default for ProducerConfig {
    fn default() -> Self {
        ProducerConfig { routing_cache_ttl: Duration::from_secs(30), publish_margin: Duration::from_secs(5) }
    }
}

/// `[security]`: authentication and rate limits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct SecurityConfig {
    /// API users. If empty, `serve` generates a password for `admin` at every start.
    pub(crate) users: Vec<UserConfig>,
    /// Signing key for bearer tokens, at least 32 bytes. Set it to keep tokens valid across
    /// restarts and instances; by default it is generated at startup.
    pub(crate) token_secret: Option<Secret>,
    /// Bearer token lifetime, at least 1s.
    #[serde(with = "rsc_protocol::duration")]
    pub(crate) token_ttl: Duration,
    /// Whether heartbeats and producer routing require authentication.
    pub(crate) authenticate_member_api: bool,
    pub(crate) rate_limit: RateLimitConfig,
    /// Whether `/metrics` requires read permission.
    pub(crate) metrics_require_auth: bool,
    /// Peers whose `X-Forwarded-For` header is believed.
    pub(crate) trusted_proxies: Vec<Network>,
}

impl Default for SecurityConfig {
    fn default() -> Self {
        SecurityConfig {
            users: Vec::new(),
            token_secret: None,
            token_ttl: Duration::from_hours(7 * 24),
            authenticate_member_api: true,
            rate_limit: RateLimitConfig::default(),
            metrics_require_auth: true,
            trusted_proxies: Vec::new(),
        }
    }
}

/// One entry of `security.users`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct UserConfig {
    /// Login name: 1 to 128 bytes, no colon, no control characters.
    pub(crate) username: String,
    /// Password, or its Argon2 hash as `rsc config hash-password` prints it; not blank.
    pub(crate) password: Secret,
    /// At least one role.
    #[serde(deserialize_with = "roles")]
    pub(crate) roles: Vec<Role>,
    /// Patterns of the streams that the roles apply to. `None` means all streams.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) streams: Option<Vec<String>>,
    /// The only consumer group that the roles apply to. `None` means all groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) group: Option<String>,
}

/// `[security.rate-limit]`: limits per caller.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct RateLimitConfig {
    /// Limit per IPv4 address or IPv6 /64; 0 disables it. Further attempts are rejected without
    /// checking the password.
    pub(crate) failed_logins_per_minute: u32,
    /// Limit per user, or per address for anonymous callers; 0 disables it. The limit on the reads of
    /// the `KEYS` role is derived from it.
    pub(crate) mutations_per_minute: u32,
}

impl Default for RateLimitConfig {
    fn default() -> Self {
        RateLimitConfig { failed_logins_per_minute: 10, mutations_per_minute: 600 }
    }
}

/// `[audit]`: the audit log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct AuditConfig {
    pub(crate) sink: AuditSink,
}

impl Default for AuditConfig {
    fn default() -> Self {
        AuditConfig { sink: AuditSink::Log }
    }
}

/// `info`, except for actix's errors about malformed HTTP.
pub(crate) const DEFAULT_LOG_FILTER: &str = "info,actix_http::h1::dispatcher=off";

/// `[telemetry]`: logs, metrics, traces.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct TelemetryConfig {
    pub(crate) log_format: LogFormat,
    /// Comma-separated `level` or `target=level` directives.
    pub(crate) log_filter: String,
    /// OTLP/HTTP collector URL, such as `http://host:4318`. The path defaults to `/v1/traces`.
    pub(crate) otlp_endpoint: Option<String>,
    /// The most groups that have series in a scrape.
    pub(crate) max_metric_groups: u32,
    /// The most per-member and per-shard series in a scrape.
    pub(crate) max_detail_series: u32,
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        TelemetryConfig {
            log_format: LogFormat::Text,
            log_filter: DEFAULT_LOG_FILTER.to_owned(),
            otlp_endpoint: None,
            max_metric_groups: 1_000,
            max_detail_series: 20_000,
        }
    }
}
