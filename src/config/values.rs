//! Value types with custom parsing: secrets, Redis URLs, addresses and roles.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use rsc_redis::RedisUrl;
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

/// Serializes Redis URLs with their passwords masked.
pub(crate) fn masked_urls<S: Serializer>(urls: &[RedisUrl], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(urls.iter().map(RedisUrl::to_string))
}

/// Deserializes Redis URLs. An error has the URL's index, and never echoes a password.
pub(crate) fn redis_urls<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<RedisUrl>, D::Error> {
    #[derive(Deserialize)]
    #[serde(transparent)]
    struct Item(#[serde(deserialize_with = "redis_url")] RedisUrl);

    let items = Vec::<Item>::deserialize(deserializer)?;
    Ok(items.into_iter().map(|item| item.0).collect())
}

fn redis_url<'de, D: Deserializer<'de>>(deserializer: D) -> Result<RedisUrl, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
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
}
