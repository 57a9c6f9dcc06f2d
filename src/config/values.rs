//! Value types with custom parsing: secrets, Redis URLs, addresses, roles and byte sizes.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;

use ipnet::IpNet;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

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

/// A validated Redis URL. Its password is masked in output, and parse errors never echo it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RedisUrl(rsc_redis::RedisUrl);

impl RedisUrl {
    /// `redis://127.0.0.1:6379`.
    #[expect(clippy::expect_used, reason = "a constant; every test that loads the defaults parses it")]
    pub(crate) fn local() -> Self {
        RedisUrl("redis://127.0.0.1:6379".parse().expect("the default URL is a Redis URL"))
    }

    /// `host:port`, or the path of a Unix socket.
    pub(crate) fn address(&self) -> String {
        self.endpoint().to_string()
    }
}

impl Deref for RedisUrl {
    type Target = rsc_redis::RedisUrl;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl fmt::Display for RedisUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, formatter)
    }
}

impl Serialize for RedisUrl {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for RedisUrl {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map(RedisUrl).map_err(D::Error::custom)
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
