//! Validates the arguments of `rsc init`.
//!
//! They are written unquoted to TOML, Redis and environment files, so they may contain only
//! characters that are literal in all three.

use std::fmt;
use std::net::IpAddr;

use rsc_cli::args::UsageError;
use url::Url;

use super::InitArguments;
use crate::config::StoreConfig;

const HTTPS_PORT: u16 = 443;
const REDIS_PORT: u16 = 6379;

/// The validated arguments.
pub(super) struct Deployment {
    /// An absolute path.
    pub(super) directory: String,
    pub(super) streams: Vec<String>,
    pub(super) coordinators: Vec<Endpoint>,
    pub(super) redis: Endpoint,
}

impl Deployment {
    pub(super) fn parse(arguments: &InitArguments) -> Result<Self, UsageError> {
        let directory = std::path::absolute(&arguments.directory).unwrap_or_default();
        let Some(directory) = directory.to_str().filter(|path| is_literal(path, "/-_.+@")) else {
            let rule = "may contain only ASCII letters, digits and /-_.+@";
            return Err(UsageError::new(format!("the directory {directory:?} {rule}")));
        };
        arguments.streams.iter().try_for_each(|stream| check_stream(stream))?;
        let coordinator = |url: &String| Endpoint::parse("--coordinator", url, "https", HTTPS_PORT);
        Ok(Deployment {
            directory: directory.trim_end_matches('/').to_owned(),
            streams: arguments.streams.clone(),
            coordinators: arguments.coordinators.iter().map(coordinator).collect::<Result<_, _>>()?,
            redis: Endpoint::parse("--redis-url", &arguments.redis_url, "rediss", REDIS_PORT)?,
        })
    }
}

/// A server's address. Displays as a URL.
pub(super) struct Endpoint {
    scheme: &'static str,
    /// An IPv6 address is in brackets.
    host: String,
    pub(super) port: u16,
}

impl Endpoint {
    fn parse(flag: &str, text: &str, scheme: &'static str, default_port: u16) -> Result<Self, UsageError> {
        // The message omits the URL, which may contain a password.
        let invalid = || UsageError::new(format!("{flag} must have the form {scheme}://HOST[:PORT]"));
        let url = Url::parse(text).map_err(|_| invalid())?;
        let host = url.host_str().filter(|host| is_literal(host, "-_.[:]")).ok_or_else(invalid)?;
        let port = url.port().unwrap_or(default_port);
        let has_credentials = !url.username().is_empty() || url.password().is_some();
        let has_suffix = !matches!(url.path(), "" | "/") || url.query().is_some() || url.fragment().is_some();
        if url.scheme() != scheme || port == 0 || has_credentials || has_suffix {
            return Err(invalid());
        }
        Ok(Endpoint { scheme, host: host.to_owned(), port })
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
        write!(formatter, "{}://{}:{}", self.scheme, self.host, self.port)
    }
}

fn is_literal(text: &str, punctuation: &str) -> bool {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || punctuation.contains(character);
    !text.is_empty() && text.chars().all(is_allowed)
}

fn check_stream(stream: &str) -> Result<(), UsageError> {
    if !is_literal(stream, "-_.:*") {
        let rule = "may contain only ASCII letters, digits and -_.:*";
        return Err(UsageError::new(format!("--stream {stream:?} {rule}")));
    }
    // An application that could write the coordinator's keys would bypass its authentication.
    let reserved = format!("{}:", StoreConfig::default().key_prefix);
    let keys = format!("{stream}:");
    let fixed_part = keys.split('*').next().unwrap_or_default();
    if reserved.starts_with(fixed_part) || fixed_part.starts_with(&reserved) {
        let problem = format!("would give the application access to the coordinator's keys, {reserved}*");
        return Err(UsageError::new(format!("--stream {stream:?} {problem}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_streams_that_widen_the_acl() {
        for stream in ["", "*", "*s", "red*", "redis-stream", "redis-stream:coord:x", "a +@all", "a\nb"] {
            assert!(check_stream(stream).is_err(), "{stream:?}");
        }
        for stream in ["orders", "shop-*", "red", "eu:orders"] {
            assert!(check_stream(stream).is_ok(), "{stream:?}");
        }
    }

    #[test]
    fn listens_on_every_interface_only_for_remote_clients() {
        let listen = |url| Endpoint::parse("--coordinator", url, "https", 8443).unwrap().listen_address();
        assert_eq!(listen("https://localhost"), "127.0.0.1:8443");
        assert_eq!(listen("https://[::1]"), "[::1]:8443");
        assert_eq!(listen("https://rsc-a"), "0.0.0.0:8443");
        assert_eq!(listen("https://[fd00::1]"), "[::]:8443");
    }

    #[test]
    fn accepts_only_tls_urls_with_a_host_and_port() {
        let parse = |url| Endpoint::parse("--redis-url", url, "rediss", REDIS_PORT);
        for url in ["redis://a", "a:1", "rediss://:secret@a", "rediss://a/2", "rediss://a:0", "rediss://$(a)"]
        {
            let error = parse(url).err().unwrap();
            assert_eq!(error.to_string(), "--redis-url must have the form rediss://HOST[:PORT]");
        }
        let endpoint = parse("rediss://[::1]").unwrap();
        assert_eq!(endpoint.to_string(), "rediss://[::1]:6379");
        assert_eq!(endpoint.server_name(), "::1");
    }
}
