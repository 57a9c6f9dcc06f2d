//! The parser for Redis URLs. It rejects every part of a URL that could matter but is not honoured.

use std::fmt;
use std::str::FromStr;

use percent_encoding::percent_decode_str;
use url::{Host, Url};

use super::address::{Address, Endpoint};
use crate::error::UrlError;

const DEFAULT_PORT: u16 = 6379;
const MASK: &str = "***";
const PASSWORD_PARAMETERS: [&str; 2] = ["password", "pass"];
/// Parameters of libraries such as ioredis, redis-py and go-redis that only tune that library's connections.
///
/// They are ignored, so that an application can give all its clients one URL. None of them changes which
/// data a client reaches or whom it trusts. Names are compared without case and underscores.
const TUNING_PARAMETERS: &[&str] = &[
    // Connections and their names.
    "client_name",
    "connection_name",
    "keep_alive",
    "lazy_connect",
    "no_delay",
    "socket_keepalive",
    "enable_ready_check",
    "health_check_interval",
    // Timeouts.
    "timeout",
    "command_timeout",
    "connect_timeout",
    "dial_timeout",
    "read_timeout",
    "write_timeout",
    "socket_timeout",
    "socket_connect_timeout",
    // Pools.
    "max_connections",
    "pool_size",
    "pool_timeout",
    "min_idle_conns",
    "max_idle_conns",
    // Retries.
    "enable_offline_queue",
    "max_retries",
    "max_retries_per_request",
    "retry_on_timeout",
    // The form of commands and replies.
    "decode_responses",
    "enable_auto_pipelining",
    "encoding",
    "encoding_errors",
    "protocol",
];

/// A parsed `redis://[user:password@]host[:port][/database]`, or `unix:///path`.
///
/// `valkey://` is the same as `redis://`, and `rediss://` and `valkeys://` use TLS. The query can
/// have `db`, `username`, `password` and `ssl_cert_reqs`. It can also have `family` and the tuning
/// parameters of other libraries, such as `socket_timeout`, which have no effect. The only fragment is
/// `#insecure`. `Display` and `Debug` mask the password.
#[derive(Clone, PartialEq, Eq)]
pub struct RedisUrl {
    url: Url,
    endpoint: Endpoint,
    username: Option<String>,
    password: Option<String>,
    database: Option<u32>,
    is_insecure: Option<bool>,
}

impl RedisUrl {
    /// Returns the URL with its plaintext password. Never log it.
    #[must_use]
    pub fn expose(&self) -> &str {
        self.url.as_str()
    }

    /// Returns the server's address.
    #[must_use]
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Returns whether the scheme uses TLS.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        matches!(self.url.scheme(), "rediss" | "valkeys")
    }

    /// Returns whether the URL turns off the verification of the server's certificate.
    #[must_use]
    pub fn is_insecure(&self) -> bool {
        self.is_insecure == Some(true)
    }

    /// Returns the decoded ACL user, if the URL names one.
    #[must_use]
    pub fn username(&self) -> Option<&str> {
        self.username.as_deref()
    }

    /// Returns the decoded password, if the URL has one.
    #[must_use]
    pub fn password(&self) -> Option<&str> {
        self.password.as_deref()
    }

    /// Returns the database number, if the URL names one.
    #[must_use]
    pub fn database(&self) -> Option<u32> {
        self.database
    }

    /// Applies one query parameter. The names are those of redis-py and redis-rs.
    fn apply_parameter(&mut self, name: &str, value: &str) -> Result<(), UrlError> {
        // As in an HTML form, `+` stands for a space.
        let value = decode(&value.replace('+', " "))?;
        match name {
            "db" => set_once(&mut self.database, parse_database(&value)?, "database"),
            "username" | "user" => self.set_username(value),
            _ if PASSWORD_PARAMETERS.contains(&name) => self.set_password(value),
            // Every address of a host is tried, which includes those of the given IP version.
            "family" if matches!(value.as_str(), "0" | "4" | "6" | "IPv4" | "IPv6") => Ok(()),
            "family" => Err(UrlError::Family),
            "ssl_cert_reqs" => match value.to_ascii_lowercase().trim_start_matches("cert_") {
                "none" => self.set_insecure(true),
                // A server always presents a certificate, so the two are the same for a client.
                "required" | "optional" => self.set_insecure(false),
                _ => Err(UrlError::CertificateRequirement),
            },
            _ if is_tuning_parameter(name) => Ok(()),
            _ => Err(self.unknown_parameter(name)),
        }
    }

    /// Names the parameter, unless it may be the rest of a password with an unescaped `?`.
    fn unknown_parameter(&self, name: &str) -> UrlError {
        let may_be_password = self.url[url::Position::AfterPath..].contains('@');
        let is_name = name.bytes().all(|byte| byte.is_ascii_alphabetic() || matches!(byte, b'_' | b'-'));
        UrlError::Parameter(if is_name && !may_be_password { name } else { MASK }.to_owned())
    }

    fn set_username(&mut self, username: String) -> Result<(), UrlError> {
        if username.is_empty() { Ok(()) } else { set_once(&mut self.username, username, "username") }
    }

    fn set_password(&mut self, password: String) -> Result<(), UrlError> {
        if password.is_empty() { Ok(()) } else { set_once(&mut self.password, password, "password") }
    }

    fn set_insecure(&mut self, is_insecure: bool) -> Result<(), UrlError> {
        if !self.is_tls() {
            return Err(UrlError::VerificationWithoutTls);
        }
        set_once(&mut self.is_insecure, is_insecure, "certificate verification")
    }
}

impl FromStr for RedisUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let url = Url::parse(text).map_err(|_| UrlError::Syntax)?;
        let (endpoint, database) = match url.scheme() {
            "redis" | "rediss" | "valkey" | "valkeys" => {
                let path = Some(url.path().trim_matches('/')).filter(|path| !path.is_empty());
                (Endpoint::Tcp(tcp_address(&url)?), path.map(parse_database).transpose()?)
            }
            "unix" | "redis+unix" | "valkey+unix" => (unix_socket(&url)?, None),
            _ => return Err(UrlError::Scheme),
        };
        let mut parsed = RedisUrl {
            url: url.clone(),
            endpoint,
            username: None,
            password: None,
            database,
            is_insecure: None,
        };
        parsed.set_username(decode(url.username())?)?;
        parsed.set_password(decode(url.password().unwrap_or_default())?)?;
        for (name, value) in parameters(&url) {
            parsed.apply_parameter(name, value)?;
        }
        match url.fragment() {
            None | Some("") => {}
            Some("insecure") => parsed.set_insecure(true)?,
            Some(_) => return Err(UrlError::Fragment),
        }
        Ok(parsed)
    }
}

/// Returns the query's names and values without decoding them. `Url::query_pairs` would silently
/// replace the bytes of a password that is not UTF-8.
fn parameters(url: &Url) -> impl Iterator<Item = (&str, &str)> {
    let pairs = url.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

fn is_tuning_parameter(name: &str) -> bool {
    let normalize = |name: &str| name.replace('_', "").to_ascii_lowercase();
    TUNING_PARAMETERS.iter().any(|known| normalize(known) == normalize(name))
}

fn tcp_address(url: &Url) -> Result<Address, UrlError> {
    let is_host_name =
        |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    let host = match url.host() {
        Some(Host::Domain(name)) if name.is_empty() || !is_host_name(name) => return Err(UrlError::Host),
        Some(host) => host.to_string(),
        None => return Err(UrlError::Host),
    };
    match url.port().unwrap_or(DEFAULT_PORT) {
        0 => Err(UrlError::Port),
        port => Ok(Address::new(&host, port)),
    }
}

fn unix_socket(url: &Url) -> Result<Endpoint, UrlError> {
    let path = url.to_file_path().ok().filter(|path| path.file_name().is_some() && url.port().is_none());
    path.map(Endpoint::Unix).ok_or(UrlError::SocketPath)
}

fn parse_database(text: &str) -> Result<u32, UrlError> {
    text.parse().map_err(|_| UrlError::Database)
}

fn decode(text: &str) -> Result<String, UrlError> {
    percent_decode_str(text).decode_utf8().map(String::from).map_err(|_| UrlError::Encoding)
}

/// Stores `value`, unless another part of the URL has given a different one.
fn set_once<T: PartialEq>(slot: &mut Option<T>, value: T, part: &'static str) -> Result<(), UrlError> {
    if slot.as_ref().is_some_and(|previous| *previous != value) {
        return Err(UrlError::Conflict(part));
    }
    *slot = Some(value);
    Ok(())
}

impl fmt::Display for RedisUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut masked = self.url.clone();
        if masked.password().is_some() && masked.set_password(Some(MASK)).is_err() {
            return formatter.write_str("redis://***");
        }
        let query: Vec<String> = parameters(&self.url)
            .map(|(name, value)| {
                let shown = if PASSWORD_PARAMETERS.contains(&name) { MASK } else { value };
                format!("{name}={shown}")
            })
            .collect();
        if !query.is_empty() {
            masked.set_query(Some(&query.join("&")));
        }
        fmt::Display::fmt(&masked, formatter)
    }
}

impl fmt::Debug for RedisUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

/// Splits a comma-separated list of URLs.
///
/// Only a comma before a scheme separates, so a password can contain commas.
#[must_use]
pub fn split_urls(list: &str) -> Vec<String> {
    let mut urls: Vec<String> = Vec::new();
    for part in list.split(',') {
        match urls.last_mut() {
            Some(url) if !part.contains("://") => url.extend([",", part]),
            _ => urls.push(part.trim_start().to_owned()),
        }
    }
    urls
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> RedisUrl {
        text.parse().unwrap()
    }

    #[test]
    fn honours_each_part() {
        for (text, endpoint, database) in [
            ("redis://h", "h:6379", None),
            ("valkey://h:1/3/", "h:1", Some(3)),
            ("REDIS://[::1]:1?db=2&protocol=2", "[::1]:1", Some(2)),
            ("redis://h/2?db=2", "h:6379", Some(2)),
            ("unix:///run/redis.sock?db=4", "/run/redis.sock", Some(4)),
        ] {
            let url = parse(text);
            assert_eq!((url.endpoint().to_string().as_str(), url.database()), (endpoint, database), "{text}");
            assert!(!url.is_tls(), "{text}");
        }
        for (text, is_insecure) in [
            ("RedisS://h", false),
            ("rediss://h?ssl_cert_reqs=required", false),
            ("valkeys://h/0#insecure", true),
            ("rediss://h?ssl_cert_reqs=none", true),
            ("rediss://h?ssl_cert_reqs=CERT_NONE", true),
        ] {
            assert_eq!((parse(text).is_tls(), parse(text).is_insecure()), (true, is_insecure), "{text}");
        }
    }

    #[test]
    fn accepts_the_tuning_of_other_libraries_with_every_scheme() {
        let queries = ["family=0", "family=4", "family=6", "socket_timeout=5&protocol=3", "connectTimeout=9"];
        for server in ["redis://h", "rediss://h", "valkey://h", "valkeys://h", "unix:///a"] {
            for query in queries {
                let url = parse(&format!("{server}?{query}&db=2"));
                assert_eq!((url.endpoint(), url.database()), (parse(server).endpoint(), Some(2)));
            }
        }
    }

    #[test]
    fn decodes_and_masks_credentials() {
        for (text, masked) in [
            ("redis://app:s%40crt@h:6380/3", "redis://app:***@h:6380/3"),
            ("redis://h?username=app&password=s%40crt", "redis://h?username=app&password=***"),
            ("unix:///a?user=app&pass=s%40crt", "unix:///a?user=app&pass=***"),
        ] {
            let url = parse(text);
            assert_eq!((url.username(), url.password()), (Some("app"), Some("s@crt")), "{text}");
            assert_eq!(format!("{url} {url:?}"), format!("{masked} {masked}"));
        }
    }

    #[test]
    fn rejects_what_it_cannot_honour() {
        for (text, expected) in [
            ("hunter2@nowhere", UrlError::Syntax),
            ("redis://hunter2:pass word@h:x", UrlError::Syntax),
            ("http://:hunter2@h", UrlError::Scheme),
            ("redis:///1", UrlError::Host),
            ("redis://a,b", UrlError::Host),
            ("redis://h:0", UrlError::Port),
            ("unix://host/a", UrlError::SocketPath),
            ("redis://h/-1", UrlError::Database),
            ("redis://h/1/2", UrlError::Database),
            ("redis://h?db=", UrlError::Database),
            ("redis://h/1?db=2", UrlError::Conflict("database")),
            ("redis://:a@h?password=b", UrlError::Conflict("password")),
            ("redis://h?password=%ff", UrlError::Encoding),
            ("redis://h?family=5", UrlError::Family),
            ("redis://h?tls=true", UrlError::Parameter("tls".into())),
            ("redis://h?keyPrefix=a", UrlError::Parameter("keyPrefix".into())),
            ("rediss://h?ssl_ca_certs=ca.pem", UrlError::Parameter("ssl_ca_certs".into())),
            ("redis://app:1?hunter=2@h", UrlError::Parameter(MASK.into())),
            ("redis://h#insecure", UrlError::VerificationWithoutTls),
            ("rediss://h#other", UrlError::Fragment),
            ("rediss://h?ssl_cert_reqs=maybe", UrlError::CertificateRequirement),
            ("rediss://h?ssl_cert_reqs=required#insecure", UrlError::Conflict("certificate verification")),
        ] {
            assert_eq!(text.parse::<RedisUrl>(), Err(expected), "{text}");
        }
    }

    #[test]
    fn splits_only_before_a_scheme() {
        assert_eq!(split_urls("redis://:a,b@one, redis://two"), ["redis://:a,b@one", "redis://two"]);
    }
}
