//! Validates the arguments of `rsc init`.
//!
//! They are written unquoted to TOML, Redis and environment files, so they may contain only
//! characters that are literal in all three.

use std::fmt;
use std::net::IpAddr;

use percent_encoding::percent_decode_str;
use rsc_process::args::UsageError;
use rsc_protocol::names::{check_consumer_group, check_stream_prefix};
use url::{Position, Url};

use super::rights::Rights;
use super::{InitArguments, acl};
use crate::config::{RedisConfig, RedisMode};

const HTTPS_PORT: u16 = 443;
pub(super) const REDIS_PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;
const REDIS_TLS_SCHEME: &str = "rediss";
const MAX_NAME_LENGTH: usize = 64;
/// The coordinator users that are not applications.
const RESERVED_NAMES: [&str; 2] = ["operator", "prometheus"];

/// Returns the directory as an absolute path.
pub(super) fn directory(arguments: &InitArguments) -> Result<String, UsageError> {
    let directory = std::path::absolute(&arguments.directory).unwrap_or_default();
    let Some(directory) = directory.to_str().filter(|path| is_literal(path, "/-_.+@")) else {
        let rule = "may contain only ASCII letters, digits and /-_.+@";
        return Err(UsageError::new(format!("the directory {directory:?} {rule}")));
    };
    Ok(directory.trim_end_matches('/').to_owned())
}

/// An application, which has one coordinator user and one Redis user.
pub(super) struct Application {
    pub(super) name: String,
    pub(super) streams: Vec<String>,
    pub(super) rights: Rights,
}

impl Application {
    /// Validates the application's flags for coordinators that store their keys under `key_prefix`.
    pub(super) fn parse(arguments: &InitArguments, key_prefix: &str) -> Result<Self, UsageError> {
        let streams = arguments.streams.clone();
        streams.iter().try_for_each(|stream| check_stream(stream, key_prefix))?;
        let default_name = || streams.first().map(|stream| name_from_stream(stream));
        let name = arguments.app.clone().or_else(default_name).unwrap_or_default();
        check_name(&name)?;
        let rights = match &arguments.consume_as {
            Some(group) => {
                check_group(group)?;
                Rights::ConsumeAs(group.clone())
            }
            None if arguments.publish_only => Rights::PublishOnly,
            None => Rights::Full,
        };
        Ok(Application { name, streams, rights })
    }
}

/// Returns the name of an application's Redis user, which extends that of the `coordinator`'s.
pub(super) fn redis_user(coordinator: &str, application: &str) -> String {
    format!("{coordinator}-{application}")
}

/// Turns `shop-*` into `shop`, and `orders:eu` into `orders-eu`.
fn name_from_stream(stream: &str) -> String {
    stream.replace([':', '*'], "-").trim_matches(['-', '_', '.']).to_owned()
}

pub(super) fn check_name(name: &str) -> Result<(), UsageError> {
    let problem = if !is_literal(name, "-_.") || name.starts_with(['-', '_', '.']) {
        "must start with an ASCII letter or digit, and contain only those and -_.".to_owned()
    } else if name.len() > MAX_NAME_LENGTH {
        format!("is longer than {MAX_NAME_LENGTH} characters")
    } else if RESERVED_NAMES.contains(&name) {
        "is reserved".to_owned()
    } else {
        return Ok(());
    };
    Err(UsageError::new(format!("the application name {name:?} {problem}; choose another with --app")))
}

/// The validated addresses of a new deployment. Neither list is empty.
pub(super) struct Addresses {
    pub(super) coordinators: Vec<Endpoint>,
    pub(super) redis: Vec<Endpoint>,
    pub(super) redis_mode: RedisMode,
    pub(super) sentinel_master: Option<String>,
}

impl Addresses {
    pub(super) fn parse(arguments: &InitArguments) -> Result<Self, UsageError> {
        let redis_mode = requested_mode(arguments)?.unwrap_or(RedisMode::Standalone);
        let coordinators = coordinators(arguments)?;
        let redis = redis_servers(arguments, redis_mode)?;
        let sentinel_master = arguments.sentinel_master.clone();
        let problem = if coordinators.is_empty() || redis.is_empty() {
            "a new deployment requires --coordinator and --redis-url; the directory has no rsc.toml"
        } else if redis_mode == RedisMode::Standalone && redis.len() > 1 {
            "several Redis URLs require --redis-mode cluster or sentinel"
        } else if (redis_mode == RedisMode::Sentinel) != sentinel_master.is_some() {
            "--redis-mode sentinel and --sentinel-master require each other"
        } else if sentinel_master.as_ref().is_some_and(|master| !is_literal(master, "-_.")) {
            "--sentinel-master may contain only ASCII letters, digits and -_."
        } else if redis.windows(2).any(|pair| !pair[0].has_same_scheme_and_database(&pair[1])) {
            "every --redis-url must have the same scheme and database"
        } else if redis_mode == RedisMode::Cluster && redis.iter().any(|node| node.database != 0) {
            "a Redis Cluster only has database 0; give each deployment its own cluster"
        } else {
            return Ok(Addresses { coordinators, redis, redis_mode, sentinel_master });
        };
        Err(UsageError::new(problem.to_owned()))
    }

    pub(super) fn has_redis_tls(&self) -> bool {
        self.redis.iter().all(|server| server.scheme == REDIS_TLS_SCHEME)
    }

    pub(super) fn database(&self) -> u32 {
        self.redis.first().map_or(0, |server| server.database)
    }
}

fn requested_mode(arguments: &InitArguments) -> Result<Option<RedisMode>, UsageError> {
    let Some(name) = &arguments.redis_mode else { return Ok(None) };
    let modes = [RedisMode::Standalone, RedisMode::Cluster, RedisMode::Sentinel];
    match modes.into_iter().find(|mode| mode.name() == name) {
        Some(mode) => Ok(Some(mode)),
        None => Err(UsageError::new("--redis-mode must be standalone, cluster or sentinel".to_owned())),
    }
}

pub(super) fn coordinators(arguments: &InitArguments) -> Result<Vec<Endpoint>, UsageError> {
    arguments.coordinators.iter().map(|url| Endpoint::parse_coordinator(url)).collect()
}

fn redis_servers(arguments: &InitArguments, mode: RedisMode) -> Result<Vec<Endpoint>, UsageError> {
    arguments.redis_urls.iter().map(|url| Endpoint::parse_redis(url, mode)).collect()
}

/// Rejects Redis flags that disagree with an existing deployment.
pub(super) fn check_same_redis(arguments: &InitArguments, redis: &RedisConfig) -> Result<(), UsageError> {
    let is_configured = |server: &Endpoint| {
        let is_tls = server.scheme == REDIS_TLS_SCHEME;
        server.database == redis.database()
            && redis
                .urls
                .iter()
                .any(|url| url.endpoint().to_string() == server.address() && url.is_tls() == is_tls)
    };
    let flag = if requested_mode(arguments)?.is_some_and(|mode| mode != redis.mode) {
        "--redis-mode"
    } else if arguments.sentinel_master.is_some() && arguments.sentinel_master != redis.sentinel_master {
        "--sentinel-master"
    } else if !redis_servers(arguments, redis.mode)?.iter().all(is_configured) {
        "--redis-url"
    } else {
        return Ok(());
    };
    Err(differs(flag, "rsc.toml"))
}

pub(super) fn differs(flag: &str, file: &str) -> UsageError {
    let hint = "omit it to add an application, or use another directory for a new deployment";
    UsageError::new(format!("{flag} differs from the existing {file}; {hint}"))
}

/// A server's address. Displays as a URL.
pub(super) struct Endpoint {
    scheme: String,
    /// A sentinel's `USER:PASSWORD@`, or empty.
    login: String,
    /// An IPv6 address is in brackets.
    host: String,
    pub(super) port: u16,
    /// 0 for a coordinator.
    database: u32,
}

impl Endpoint {
    /// Parses `SCHEME://[USER:PASSWORD@]HOST[:PORT][/DATABASE]`.
    fn parse(text: &str, default_port: u16) -> Option<Self> {
        let url = Url::parse(text).ok()?;
        let host = url.host_str().filter(|host| is_literal(host, "-_.[:]"))?;
        let port = url.port().unwrap_or(default_port);
        let login = &url[Position::BeforeUsername..Position::BeforeHost];
        let is_valid_login = login.is_empty() || (url.password().is_some() && is_literal(login, "-_.%:@"));
        let database = match url.path().trim_matches('/') {
            "" => 0,
            number => number.parse().ok()?,
        };
        let has_suffix = url.query().is_some() || url.fragment().is_some();
        (port != 0 && is_valid_login && !has_suffix).then(|| Endpoint {
            scheme: url.scheme().to_owned(),
            login: login.to_owned(),
            host: host.to_owned(),
            port,
            database,
        })
    }

    // The errors omit the URL, which may contain a password.
    fn parse_coordinator(text: &str) -> Result<Self, UsageError> {
        Self::parse(text, HTTPS_PORT)
            .filter(|url| url.scheme == "https" && url.login.is_empty() && url.database == 0)
            .ok_or_else(|| UsageError::new("--coordinator must have the form https://HOST[:PORT]".to_owned()))
    }

    /// Only a sentinel has a login, because it has its own users.
    fn parse_redis(text: &str, mode: RedisMode) -> Result<Self, UsageError> {
        let is_sentinel = mode == RedisMode::Sentinel;
        let (default_port, form) = if is_sentinel {
            (SENTINEL_PORT, "[USER:PASSWORD@]HOST[:PORT][/DATABASE], with special characters percent-encoded")
        } else {
            (REDIS_PORT, "HOST[:PORT][/DATABASE], without a login, because rsc init generates the users")
        };
        Self::parse(text, default_port)
            .filter(|url| ["redis", REDIS_TLS_SCHEME].contains(&url.scheme.as_str()))
            .filter(|url| is_sentinel || url.login.is_empty())
            .ok_or_else(|| UsageError::new(format!("--redis-url must have the form redis[s]://{form}")))
    }

    fn has_same_scheme_and_database(&self, other: &Endpoint) -> bool {
        self.scheme == other.scheme && self.database == other.database
    }

    fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// Returns the decoded user and password of a sentinel's URL, if it has any.
    pub(super) fn credentials(&self) -> Option<(String, Vec<u8>)> {
        let (user, password) = self.login.strip_suffix('@')?.split_once(':')?;
        let user = if user.is_empty() { "default" } else { user };
        let user = percent_decode_str(user).decode_utf8_lossy().into_owned();
        Some((user, percent_decode_str(password).collect()))
    }

    /// Returns the host as a certificate names it.
    pub(super) fn server_name(&self) -> String {
        self.host.trim_matches(['[', ']']).to_owned()
    }

    pub(super) fn is_loopback(&self) -> bool {
        let name = self.server_name();
        name == "localhost" || name.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    }

    /// Returns the address to listen on: every interface, unless the host is a loopback address.
    pub(super) fn listen_address(&self) -> String {
        let interface = match self.host.as_str() {
            "localhost" => "127.0.0.1",
            host if self.is_loopback() => host,
            host if host.starts_with('[') => "[::]",
            _ => "0.0.0.0",
        };
        format!("{interface}:{}", self.port)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}://{}{}", self.scheme, self.login, self.address())?;
        if self.database != 0 {
            write!(formatter, "/{}", self.database)?;
        }
        Ok(())
    }
}

pub(super) fn is_literal(text: &str, punctuation: &str) -> bool {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || punctuation.contains(character);
    !text.is_empty() && text.chars().all(is_allowed)
}

fn check_stream(stream: &str, key_prefix: &str) -> Result<(), UsageError> {
    if !is_literal(stream, "-_.:*") {
        let rule = "may contain only ASCII letters, digits and -_.:*";
        return Err(UsageError::new(format!("--stream {stream:?} {rule}")));
    }
    check_stream_prefix(stream).map_err(|error| UsageError::new(format!("--stream: {error}")))?;
    // An application that could write the coordinator's keys would bypass its authentication.
    if acl::share_keys(stream, key_prefix) {
        let problem = format!("would give the application access to the coordinator's keys, {key_prefix}:*");
        return Err(UsageError::new(format!("--stream {stream:?} {problem}")));
    }
    Ok(())
}

fn check_group(group: &str) -> Result<(), UsageError> {
    if !is_literal(group, "-_.:") {
        let rule = "may contain only ASCII letters, digits and -_.:";
        return Err(UsageError::new(format!("--consume-as {group:?} {rule}")));
    }
    check_consumer_group(group).map_err(|error| UsageError::new(format!("--consume-as: {error}")))
}

#[cfg(test)]
mod tests {
    use rsc_protocol::keys::DEFAULT_KEY_PREFIX;

    use super::*;

    #[test]
    fn rejects_streams_that_widen_the_acl() {
        for stream in ["", "*", "*s", "red*", "redis-stream", "redis-stream:coord:x", "a +@all", "a\nb"] {
            assert!(check_stream(stream, DEFAULT_KEY_PREFIX).is_err(), "{stream:?}");
        }
        for stream in ["orders", "shop-*", "red", "eu:orders"] {
            assert!(check_stream(stream, DEFAULT_KEY_PREFIX).is_ok(), "{stream:?}");
        }
    }

    #[test]
    fn names_are_usable_as_users_and_files() {
        for (stream, name) in [("orders", "orders"), ("shop-*", "shop"), ("orders:eu", "orders-eu")] {
            assert_eq!(name_from_stream(stream), name);
            assert!(check_name(name).is_ok(), "{name}");
        }
        for name in ["", "../a", ".a", "-a", "a b", "a:b", "operator", "prometheus", &"a".repeat(65)] {
            assert!(check_name(name).is_err(), "{name}");
        }
    }

    #[test]
    fn only_sentinels_have_a_login() {
        let parse =
            |url| Endpoint::parse_redis(url, RedisMode::Sentinel).map(|endpoint| endpoint.to_string());
        assert_eq!(parse("rediss://rsc:p%24@a").unwrap(), "rediss://rsc:p%24@a:26379");
        assert_eq!(parse("redis://a:1/2").unwrap(), "redis://a:1/2");
        for url in ["rediss://rsc:$(p)@a", "rediss://rsc@a", "http://rsc:p@a", "mailto:a@b"] {
            assert!(parse(url).is_err(), "{url}");
        }
    }

    #[test]
    fn listens_on_every_interface_only_for_remote_clients() {
        let listen = |url| Endpoint::parse(url, 8443).unwrap().listen_address();
        assert_eq!(listen("https://localhost"), "127.0.0.1:8443");
        assert_eq!(listen("https://[::1]"), "[::1]:8443");
        assert_eq!(listen("https://rsc-a"), "0.0.0.0:8443");
        assert_eq!(listen("https://[fd00::1]"), "[::]:8443");
    }

    #[test]
    fn accepts_only_redis_urls_with_a_host_port_and_database() {
        let parse = |url| Endpoint::parse_redis(url, RedisMode::Standalone);
        for url in ["http://a", "a:1", "rediss://:secret@a", "rediss://a/x", "rediss://a:0", "rediss://$(a)"]
        {
            let error = parse(url).err().unwrap();
            assert!(error.to_string().starts_with("--redis-url must have the form redis[s]://HOST"), "{url}");
        }
        let endpoint = parse("rediss://[::1]").unwrap();
        assert_eq!(endpoint.to_string(), "rediss://[::1]:6379");
        assert_eq!(endpoint.server_name(), "::1");
    }
}
