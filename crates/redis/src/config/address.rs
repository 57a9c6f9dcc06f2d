//! Server addresses and the `redis.node-mappings` translation table.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

/// Host and port of one server.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Address {
    /// Host name or IP address; an IPv6 address without brackets.
    pub host: String,
    /// Port.
    pub port: u16,
}

impl Address {
    /// Creates an address, removing the brackets around an IPv6 host.
    pub fn new(host: &str, port: u16) -> Self {
        Address { host: strip_brackets(host).to_owned(), port }
    }

    /// Parses `host:port`. Brackets around an IPv6 host are optional, as in `MOVED` replies.
    pub fn parse(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        // `CLUSTER NODES` uses `host:port@busport`.
        let port = port.split('@').next().unwrap_or(port);
        Some(Address::new(host, port.parse().ok().filter(|port| *port != 0)?))
    }
}

fn strip_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(formatter, "[{}]:{}", self.host, self.port)
        } else {
            write!(formatter, "{}:{}", self.host, self.port)
        }
    }
}

/// The socket address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// A TCP address, with or without TLS.
    Tcp(Address),
    /// A Unix socket.
    Unix(PathBuf),
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Tcp(address) => address.fmt(formatter),
            Endpoint::Unix(path) => path.display().fmt(formatter),
        }
    }
}

/// Maps the addresses that servers announce to addresses reachable from this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeMappings(BTreeMap<Address, Address>);

impl NodeMappings {
    /// Parses pairs of `host:port`, returning the first invalid address as the error.
    pub fn parse(pairs: &BTreeMap<String, String>) -> Result<Self, String> {
        let address = |text: &String| {
            Address::parse(text).filter(|address| !address.host.is_empty()).ok_or_else(|| text.clone())
        };
        pairs
            .iter()
            .map(|(from, to)| Ok((address(from)?, address(to)?)))
            .collect::<Result<_, _>>()
            .map(NodeMappings)
    }

    /// Translates an announced address. Unmapped addresses are returned unchanged.
    pub fn map_address(&self, announced: Address) -> Address {
        self.0.get(&announced).cloned().unwrap_or(announced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_host_and_port() {
        for (text, host, port) in [
            ("127.0.0.1:7000", "127.0.0.1", 7000),
            ("[::1]:7000", "::1", 7000),
            ("::1:7000", "::1", 7000),
            ("redis.local:6379@16379", "redis.local", 6379),
            (":7000", "", 7000),
        ] {
            let address = Address::parse(text).unwrap();
            assert_eq!((address.host.as_str(), address.port), (host, port), "{text}");
        }
        for text in ["", "host", "host:", "host:0", "host:65536", "host:x"] {
            assert_eq!(Address::parse(text), None, "{text}");
        }
        assert_eq!(Address::new("[::1]", 1).to_string(), "[::1]:1");
        assert_eq!(Address::new("a", 1).to_string(), "a:1");
    }

    #[test]
    fn translates_only_mapped_addresses() {
        let pairs = [("10.0.0.1:6379".to_owned(), "localhost:7001".to_owned())].into();
        let mappings = NodeMappings::parse(&pairs).unwrap();
        let other = Address::new("10.0.0.1", 6380);
        assert_eq!(mappings.map_address(Address::new("10.0.0.1", 6379)), Address::new("localhost", 7001));
        assert_eq!(mappings.map_address(other.clone()), other);
        for (from, to) in [("10.0.0.1", "a:1"), ("a:1", "b"), (":1", "a:1"), ("a:1", ":1")] {
            let pairs = [(from.to_owned(), to.to_owned())].into();
            assert!(NodeMappings::parse(&pairs).is_err(), "{from} {to}");
        }
    }
}
