//! Value types with custom parsing: secrets, Redis URLs, addresses, roles and byte sizes.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use redis::IntoConnectionInfo;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use url::Url;

use super::users::Role;

/// Placeholder for secrets in output.
pub(crate) const MASK: &str = "***";

/// A password or key that prints and serializes as `***`. It is not wiped from memory.
#[derive(Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Secret(String);

impl Secret {
    pub(crate) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(MASK)
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(MASK)
    }
}

const REDIS_URL_HINT: &str = "expected redis://[user:password@]host[:port][/database], or rediss:// for TLS";

#[derive(Debug, PartialEq, thiserror::Error)]
enum UrlError {
    #[error("is not a URL")]
    Syntax,
    #[error("does not begin with redis://")]
    Scheme,
    #[error("has an unsupported query or fragment")]
    Query,
    #[error("has a path that is not a database number")]
    Database,
    #[error("has no usable host, or credentials that are not UTF-8")]
    Authority,
}

/// A validated Redis URL. Its password is masked in output, and parse errors never echo the input.
#[derive(Clone)]
pub(crate) struct RedisUrl {
    url: Url,
    connection: redis::ConnectionInfo,
}

impl RedisUrl {
    /// `redis://127.0.0.1:6379`.
    #[expect(clippy::expect_used, reason = "a constant; every test that loads the defaults parses it")]
    pub(crate) fn local() -> Self {
        RedisUrl::parse("redis://127.0.0.1:6379").expect("the default URL is a Redis URL")
    }

    fn parse(text: &str) -> Result<Self, UrlError> {
        let url = Url::parse(text).map_err(|_| UrlError::Syntax)?;
        if !matches!(url.scheme(), "redis" | "rediss") {
            return Err(UrlError::Scheme);
        }
        if url.query().is_some() || url.fragment().is_some() {
            return Err(UrlError::Query);
        }
        let path = url.path().trim_matches('/');
        if !path.is_empty() && path.parse::<u32>().is_err() {
            return Err(UrlError::Database);
        }
        // The `redis` crate is built without TLS, so it cannot parse `rediss://`.
        let plain = text.replacen("rediss://", "redis://", 1);
        match plain.as_str().into_connection_info() {
            Ok(connection) => Ok(RedisUrl { url, connection }),
            // Drop the source error: it may echo the password.
            Err(_) => Err(UrlError::Authority),
        }
    }

    /// Returns the URL with its plaintext password. Never log it.
    pub(crate) fn expose(&self) -> &str {
        self.url.as_str()
    }

    /// `host:port`.
    pub(crate) fn address(&self) -> String {
        self.connection.addr().to_string()
    }

    pub(crate) fn is_tls(&self) -> bool {
        self.url.scheme() == "rediss"
    }

    pub(crate) fn username(&self) -> Option<&str> {
        self.connection.redis_settings().username()
    }

    pub(crate) fn password(&self) -> Option<&str> {
        self.connection.redis_settings().password()
    }

    pub(crate) fn database(&self) -> Option<u32> {
        self.url.path().trim_matches('/').parse().ok()
    }
}

impl fmt::Display for RedisUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut masked = self.url.clone();
        if masked.password().is_some() && masked.set_password(Some(MASK)).is_err() {
            return formatter.write_str("redis://***");
        }
        fmt::Display::fmt(&masked, formatter)
    }
}

impl fmt::Debug for RedisUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl PartialEq for RedisUrl {
    fn eq(&self, other: &Self) -> bool {
        self.url == other.url
    }
}

impl Serialize for RedisUrl {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for RedisUrl {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        RedisUrl::parse(&String::deserialize(deserializer)?)
            .map_err(|error| D::Error::custom(format_args!("{error}; {REDIS_URL_HINT}")))
    }
}

/// Deserializes an IP address and port. Host names are rejected, so the result does not depend on
/// DNS.
pub(crate) fn listen_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.trim().parse().map_err(|_| {
        D::Error::custom(format!(
            "{text:?} is not an IP address with a port, such as 127.0.0.1:8080 or [::1]:8080"
        ))
    })
}

/// An IP address or a CIDR range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Network(IpNet);

impl Network {
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }
}

impl Serialize for Network {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Network {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let address = text.parse::<IpAddr>().map(|address| IpNet::from(address.to_canonical()));
        address.or_else(|_| text.parse()).map(Network).map_err(|_| {
            D::Error::custom(format!("{text:?} is not an IP address or a CIDR range such as 10.0.0.0/8"))
        })
    }
}

/// Deserializes role names, ignoring case.
pub(crate) fn roles<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Role>, D::Error> {
    let names = Vec::<String>::deserialize(deserializer)?;
    let role = |name: &String| {
        let known = Role::ALL.into_iter().find(|role| role.name().eq_ignore_ascii_case(name.trim()));
        known.ok_or_else(|| {
            let names = Role::ALL.map(Role::name).join(", ");
            D::Error::custom(format!("{name:?} is not a role; the roles are {names}"))
        })
    };
    names.iter().map(role).collect()
}

/// Lossless serde support for sizes such as `1MiB`, `1MB` or `4096`.
pub(crate) mod byte_size {
    use bytesize::ByteSize;
    use serde::de::{Error, Unexpected, Visitor};
    use serde::{Deserializer, Serializer};
    use std::fmt;

    const EXPECTED: &str = "a size such as 512KiB or 1MiB";

    pub(crate) fn serialize<S: Serializer>(size: &ByteSize, serializer: S) -> Result<S::Ok, S::Error> {
        let bytes = size.as_u64();
        for (unit, name) in [(bytesize::GIB, "GiB"), (bytesize::MIB, "MiB"), (bytesize::KIB, "KiB")] {
            if bytes > 0 && bytes.is_multiple_of(unit) {
                return serializer.collect_str(&format_args!("{}{name}", bytes / unit));
            }
        }
        serializer.collect_str(&format_args!("{bytes}B"))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ByteSize, D::Error> {
        struct Size;
        impl Visitor<'_> for Size {
            type Value = ByteSize;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str(EXPECTED)
            }

            fn visit_u64<E: Error>(self, bytes: u64) -> Result<ByteSize, E> {
                Ok(ByteSize::b(bytes))
            }

            fn visit_i64<E: Error>(self, bytes: i64) -> Result<ByteSize, E> {
                let bytes =
                    u64::try_from(bytes).map_err(|_| E::invalid_value(Unexpected::Signed(bytes), &self))?;
                Ok(ByteSize::b(bytes))
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<ByteSize, E> {
                text.trim().parse().map_err(|_| E::invalid_value(Unexpected::Str(text), &self))
            }
        }
        deserializer.deserialize_any(Size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_url_password() {
        let url = RedisUrl::parse("redis://app:s%40crt@redis.local:6380/3").unwrap();
        assert_eq!(url.to_string(), "redis://app:***@redis.local:6380/3");
        assert_eq!(format!("{url:?}"), url.to_string());
        assert_eq!((url.username(), url.password(), url.database()), (Some("app"), Some("s@crt"), Some(3)));
        let anonymous = RedisUrl::parse("redis://:secret@h").unwrap();
        assert_eq!(anonymous.to_string(), "redis://:***@h");
        assert_eq!(RedisUrl::local().database(), None);
    }

    #[test]
    fn rejects_invalid_urls() {
        for (text, expected) in [
            ("hunter2@nowhere", UrlError::Syntax),
            ("http://:hunter2@h", UrlError::Scheme),
            ("redis://:hunter2@h?protocol=resp3", UrlError::Query),
            ("redis://:hunter2@h#insecure", UrlError::Query),
            ("redis://:hunter2@h/minus", UrlError::Database),
            ("redis://:hunter2@h/-1", UrlError::Database),
            ("redis:///1", UrlError::Authority),
            ("redis://hunter2%ff@h", UrlError::Authority),
            ("redis://hunter2:pass word@h:x", UrlError::Syntax),
        ] {
            assert_eq!(RedisUrl::parse(text), Err(expected), "{text}");
        }
    }

    #[test]
    fn masks_secret() {
        let secret = Secret("hunter2".to_owned());
        assert_eq!(format!("{secret:?}"), MASK);
        assert_eq!(serde_json::to_string(&secret).unwrap(), "\"***\"");
        assert_eq!(secret.expose(), "hunter2");
    }

    #[derive(Serialize, Deserialize)]
    struct Sized {
        #[serde(with = "byte_size")]
        size: bytesize::ByteSize,
    }

    #[test]
    fn byte_sizes_round_trip() {
        for (text, bytes) in [
            ("\"1MiB\"", 1_048_576),
            ("\"1 MiB\"", 1_048_576),
            ("\"1MB\"", 1_000_000),
            ("\"1.5KiB\"", 1_536),
            ("1048577", 1_048_577),
            ("\"4096\"", 4_096),
            ("\"3GiB\"", 3_221_225_472),
            ("0", 0),
        ] {
            let read: Sized = serde_json::from_str(&format!("{{\"size\":{text}}}")).unwrap();
            assert_eq!(read.size.as_u64(), bytes, "{text}");
            let written = serde_json::to_string(&read).unwrap();
            let again: Sized = serde_json::from_str(&written).unwrap();
            assert_eq!(again.size.as_u64(), bytes, "{written}");
        }
        for text in ["\"1 parsec\"", "\"-1\"", "-1", "\"\"", "true", "1.5"] {
            assert!(serde_json::from_str::<Sized>(&format!("{{\"size\":{text}}}")).is_err(), "{text}");
        }
    }
}
