//! Parses the database's URL, with the parameters of libpq and Prisma.
//!
//! tokio-postgres's own parser refuses `sslmode=verify-full`, `sslrootcert` and Prisma's parameters. So this
//! module splits the URL, and leaves to that parser only the parameters that it knows.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use rustls::SupportedProtocolVersion;
use rustls::version::{TLS12, TLS13};
use thiserror::Error;
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};

use crate::login::Logins;
use crate::tls::{ClientCertificate, Roots, TlsSettings, Verification};

const DEFAULT_PORT: u16 = 5432;
/// The time for each address, so that a dead one leaves time for the next. With the limit of a statement,
/// it stays below the 30 s in which a relay must have left a frozen server.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The parameters that tokio-postgres interprets, and that all servers share.
const DRIVER_PARAMETERS: &[&str] = &[
    "application_name",
    "channel_binding",
    "connect_timeout",
    "dbname",
    "options",
    "password",
    "sslnegotiation",
    "user",
];

/// The parameters that list the servers. tokio-postgres parses them too.
const SERVER_PARAMETERS: &[&str] = &["host", "hostaddr", "port"];

/// The parameters that this module interprets.
const OWN_PARAMETERS: &[&str] = &[
    "gssencmode",
    "password_file",
    "schema",
    "ssl",
    "ssl_max_protocol_version",
    "ssl_min_protocol_version",
    "sslaccept",
    "sslcert",
    "sslkey",
    "sslmode",
    "sslrootcert",
    "target_session_attrs",
];

/// The parameters that tune a pool, a driver or a timeout that the relay does not have.
const IGNORED_PARAMETERS: &[&str] = &[
    // libpq
    "client_encoding",
    "fallback_application_name",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "load_balance_hosts",
    "sslcompression",
    "sslsni",
    "tcp_user_timeout",
    // Prisma
    "connection_limit",
    "max_connection_lifetime",
    "max_idle_connection_lifetime",
    "pgbouncer",
    "pool",
    "pool_timeout",
    "socket_timeout",
    "statement_cache_size",
    // node-postgres and Supabase
    "supa",
    "uselibpqcompat",
    "workaround",
];

/// The problem with a URL. It quotes no value, because a misplaced password could be in any of them.
#[derive(Debug, PartialEq, Eq, Error)]
pub(crate) enum UrlError {
    #[error("expected postgresql://user:password@host:port/database")]
    Scheme,
    #[error("it has an @ after the host; write @, / and ? in a name or password as %40, %2F and %3F")]
    MisplacedAt,
    #[error("a percent-encoded part is not UTF-8")]
    Encoding,
    #[error("it has no host")]
    NoHost,
    #[error("host, hostaddr and port list different numbers of servers")]
    ServerCount,
    #[error("it has both a password and password_file; remove one")]
    TwoPasswords,
    #[error("passfile is not supported; set password_file to a file that holds only the password")]
    Passfile,
    #[error("the parameter {0} is not supported")]
    UnknownParameter(String),
    #[error("a parameter after the password is not supported; write & in a password as %26")]
    UnknownParameterAfterPassword,
    #[error("{name} must be {expected}")]
    Value { name: &'static str, expected: &'static str },
    #[error("{0} requires {1}")]
    Requires(&'static str, &'static str),
    #[error("{0}")]
    Driver(String),
}

/// Where the outbox is, and how to connect. It is displayed without the user and the password.
#[derive(Clone)]
pub(crate) struct DatabaseUrl {
    pub(crate) servers: Vec<Server>,
    /// The settings that all servers share.
    pub(crate) config: Config,
    /// The limit for each address of a server, including the login.
    pub(crate) connect_timeout: Duration,
    /// Each connection reads this file, so a new password needs no restart.
    pub(crate) password_file: Option<PathBuf>,
    pub(crate) logins: Logins,
    pub(crate) tls: TlsSettings,
    /// The schema of the tables. Without one, the role's search path applies.
    pub(crate) schema: Option<String>,
}

/// One of the URL's hosts.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) host: Host,
    /// The address from `hostaddr`, which leaves the host's name only for TLS.
    pub(crate) address: Option<IpAddr>,
    pub(crate) port: u16,
}

impl DatabaseUrl {
    pub(crate) fn parse(url: &str) -> Result<Self, UrlError> {
        let default_root_file = std::env::home_dir().map(|home| home.join(".postgresql/root.crt"));
        Self::parse_with(url, default_root_file.filter(|path| path.exists()))
    }

    fn parse_with(url: &str, default_root_file: Option<PathBuf>) -> Result<Self, UrlError> {
        let parameters = Parameters::from_url(url.trim())?;
        parameters.check_target()?;
        let servers = parameters.servers()?;
        let mut config = parameters.driver_config(DRIVER_PARAMETERS)?;
        if config.get_application_name().is_none() {
            config.application_name("rsc-relay");
        }
        // As in libpq, a Unix socket needs no TLS, whatever the mode.
        let is_local = servers.iter().all(|server| matches!(server.host, Host::Unix(_)));
        let (ssl_mode, verification) = if is_local {
            (SslMode::Disable, Verification::Nothing)
        } else {
            parameters.server_verification(default_root_file)?
        };
        config.ssl_mode(ssl_mode);
        let tls = TlsSettings {
            verification,
            client_certificate: parameters.client_certificate()?,
            versions: parameters.tls_versions()?,
        };
        Ok(DatabaseUrl {
            servers,
            connect_timeout: config.get_connect_timeout().copied().unwrap_or(DEFAULT_CONNECT_TIMEOUT),
            config,
            password_file: parameters.password_file()?,
            logins: Logins::default(),
            tls,
            schema: parameters.get("schema").map(str::to_owned),
        })
    }
}

impl fmt::Display for DatabaseUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let servers: Vec<String> = self.servers.iter().map(Server::to_string).collect();
        write!(formatter, "{}/{}", servers.join(","), self.config.get_dbname().unwrap_or_default())
    }
}

impl fmt::Display for Server {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = self.port;
        match &self.host {
            Host::Tcp(name) if name.contains(':') => write!(formatter, "[{name}]:{port}"),
            Host::Tcp(name) => write!(formatter, "{name}:{port}"),
            Host::Unix(directory) => write!(formatter, "{}:{port}", directory.display()),
        }
    }
}

/// The decoded parts of a URL, under libpq's names. Those in the query override the others.
#[derive(Default)]
struct Parameters(BTreeMap<String, String>);

impl Parameters {
    fn from_url(url: &str) -> Result<Self, UrlError> {
        let (scheme, rest) = url.split_once("://").ok_or(UrlError::Scheme)?;
        if !matches!(scheme, "postgres" | "postgresql") {
            return Err(UrlError::Scheme);
        }
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, database) = location.split_once('/').unwrap_or((location, ""));
        // An unescaped / or ? in a password would make its parts a host and a database, which are printed.
        // The value of a known parameter may have an @, as in Azure's `user=relay@server`.
        let has_stray_at = |(name, value): (&str, &str)| {
            name.contains('@') || (value.contains('@') && !is_interpreted(name))
        };
        if database.contains('@') || pairs(query).any(has_stray_at) {
            return Err(UrlError::MisplacedAt);
        }
        let (credentials, addresses) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let (hosts, ports): (Vec<&str>, Vec<&str>) = addresses.split(',').map(split_address).unzip();

        let mut parameters = Parameters::default();
        parameters.set("user", user)?;
        parameters.set("password", password)?;
        parameters.set("host", &hosts.join(","))?;
        parameters.set("port", &ports.join(","))?;
        parameters.set("dbname", database)?;
        parameters.add_query(query)?;
        Ok(parameters)
    }

    /// Refuses unknown names, because a misspelled `sslmode` would otherwise turn off verification.
    fn add_query(&mut self, query: &str) -> Result<(), UrlError> {
        let mut follows_password = false;
        for (name, value) in pairs(query) {
            if is_interpreted(name) {
                self.set(name, value)?;
            } else if name == "passfile" {
                return Err(UrlError::Passfile);
            } else if !IGNORED_PARAMETERS.contains(&name) {
                return Err(if follows_password {
                    UrlError::UnknownParameterAfterPassword
                } else {
                    UrlError::UnknownParameter(name.to_owned())
                });
            }
            follows_password |= name == "password";
        }
        Ok(())
    }

    fn set(&mut self, name: &str, encoded: &str) -> Result<(), UrlError> {
        let value = percent_decode_str(encoded).decode_utf8().map_err(|_| UrlError::Encoding)?;
        if !value.is_empty() {
            self.0.insert(name.to_owned(), value.into_owned());
        }
        Ok(())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Has tokio-postgres parse the parameters with these names.
    fn driver_config(&self, names: &[&str]) -> Result<Config, UrlError> {
        let mut settings = String::new();
        for (name, value) in self.0.iter().filter(|(name, _)| names.contains(&name.as_str())) {
            let escaped = value.replace('\\', r"\\").replace('\'', r"\'");
            settings.push_str(&format!("{name}='{escaped}' "));
        }
        // The driver's errors name only the parameter.
        settings.parse().map_err(|error: tokio_postgres::Error| {
            UrlError::Driver(error.source().map_or_else(|| error.to_string(), ToString::to_string))
        })
    }

    fn servers(&self) -> Result<Vec<Server>, UrlError> {
        let lists = self.driver_config(SERVER_PARAMETERS)?;
        let addresses = lists.get_hostaddrs();
        let ports = lists.get_ports();
        let mut hosts = lists.get_hosts().to_vec();
        if hosts.is_empty() {
            hosts.extend(addresses.iter().map(|address| Host::Tcp(address.to_string())));
        }
        if hosts.is_empty() {
            return Err(UrlError::NoHost);
        }
        let addresses_fit = addresses.is_empty() || addresses.len() == hosts.len();
        // A single port is that of all hosts.
        let ports_fit = ports.len() <= 1 || ports.len() == hosts.len();
        if !addresses_fit || !ports_fit {
            return Err(UrlError::ServerCount);
        }
        let servers = hosts.into_iter().enumerate().map(|(index, host)| Server {
            host,
            address: addresses.get(index).copied(),
            port: ports.get(index).or(ports.first()).copied().unwrap_or(DEFAULT_PORT),
        });
        Ok(servers.collect())
    }

    /// The relay always looks for a server that accepts writes, so it refuses only a wish for another.
    fn check_target(&self) -> Result<(), UrlError> {
        match self.get("target_session_attrs") {
            None | Some("any" | "primary" | "read-write") => Ok(()),
            Some(_) => {
                Err(UrlError::Value { name: "target_session_attrs", expected: "any, primary or read-write" })
            }
        }
    }

    fn password_file(&self) -> Result<Option<PathBuf>, UrlError> {
        match (self.get("password_file"), self.get("password")) {
            (Some(_), Some(_)) => Err(UrlError::TwoPasswords),
            (path, _) => Ok(path.map(PathBuf::from)),
        }
    }

    /// Returns the versions between the two limits. rustls has none before TLS 1.2.
    fn tls_versions(&self) -> Result<Vec<&'static SupportedProtocolVersion>, UrlError> {
        let oldest = self.tls_minor_version("ssl_min_protocol_version")?.unwrap_or(2);
        let newest = self.tls_minor_version("ssl_max_protocol_version")?.unwrap_or(3);
        match (oldest, newest) {
            (..=2, 2) => Ok(vec![&TLS12]),
            (..=2, 3) => Ok(vec![&TLS13, &TLS12]),
            (3, 3) => Ok(vec![&TLS13]),
            _ => Err(UrlError::Value {
                name: "ssl_max_protocol_version",
                expected: "at least TLSv1.2, and at least ssl_min_protocol_version",
            }),
        }
    }

    /// Returns the `x` of TLS 1.x.
    fn tls_minor_version(&self, name: &'static str) -> Result<Option<u8>, UrlError> {
        match self.get(name).map(str::to_ascii_lowercase).as_deref() {
            None => Ok(None),
            Some("tlsv1") => Ok(Some(0)),
            Some("tlsv1.1") => Ok(Some(1)),
            Some("tlsv1.2") => Ok(Some(2)),
            Some("tlsv1.3") => Ok(Some(3)),
            Some(_) => Err(UrlError::Value { name, expected: "TLSv1, TLSv1.1, TLSv1.2 or TLSv1.3" }),
        }
    }

    /// Returns the `sslmode`, or the one that other parameters stand for.
    fn ssl_mode(&self) -> Result<&str, UrlError> {
        if self.get("gssencmode") == Some("require") {
            return Err(UrlError::Value { name: "gssencmode", expected: "disable or prefer" });
        }
        let implied = match self.get("ssl") {
            _ if self.get("sslrootcert") == Some("system") => "verify-full",
            Some("true") => "require",
            None | Some("false") => "prefer",
            Some(_) => return Err(UrlError::Value { name: "ssl", expected: "true or false" }),
        };
        let mode = self.get("sslmode").unwrap_or(implied);
        match self.get("sslaccept") {
            Some("strict") if matches!(mode, "prefer" | "require") => Ok("verify-full"),
            None | Some("strict" | "accept_invalid_certs") => Ok(mode),
            Some(_) => Err(UrlError::Value { name: "sslaccept", expected: "strict or accept_invalid_certs" }),
        }
    }

    fn server_verification(
        &self,
        default_root_file: Option<PathBuf>,
    ) -> Result<(SslMode, Verification), UrlError> {
        // In Prisma's URLs, `sslcert` comes without a key, and is the root certificate.
        let prisma_root_file = self.get("sslcert").filter(|_| self.get("sslkey").is_none());
        let roots = match self.get("sslrootcert").or(prisma_root_file) {
            Some("system") => Some(Roots::System),
            Some(path) => Some(Roots::File(path.into())),
            None => default_root_file.map(Roots::File),
        };
        let chain_if_possible =
            |roots: Option<Roots>| roots.map_or(Verification::Nothing, Verification::Chain);
        match (self.ssl_mode()?, roots) {
            ("verify-full", roots) => {
                Ok((SslMode::Require, Verification::ChainAndHost(roots.unwrap_or(Roots::System))))
            }
            // A public CA signs certificates for any owner of a domain, so the chain alone proves nothing.
            (_, Some(Roots::System)) => Err(UrlError::Requires("sslrootcert=system", "sslmode=verify-full")),
            ("verify-ca", None) => Err(UrlError::Requires("sslmode=verify-ca", "sslrootcert")),
            ("verify-ca" | "require", roots) => Ok((SslMode::Require, chain_if_possible(roots))),
            // This is node-postgres's name for `require`.
            ("no-verify", _) => Ok((SslMode::Require, Verification::Nothing)),
            ("prefer" | "allow", roots) => Ok((SslMode::Prefer, chain_if_possible(roots))),
            ("disable", _) => Ok((SslMode::Disable, Verification::Nothing)),
            _ => Err(UrlError::Value {
                name: "sslmode",
                expected: "disable, allow, prefer, require, verify-ca or verify-full",
            }),
        }
    }

    fn client_certificate(&self) -> Result<Option<ClientCertificate>, UrlError> {
        let Some(key_file) = self.get("sslkey") else { return Ok(None) };
        let chain_file = self.get("sslcert").ok_or(UrlError::Requires("sslkey", "sslcert"))?;
        Ok(Some(ClientCertificate { chain_file: chain_file.into(), key_file: key_file.into() }))
    }
}

/// Returns the names and the encoded values of a query.
fn pairs(query: &str) -> impl Iterator<Item = (&str, &str)> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

fn is_interpreted(name: &str) -> bool {
    [DRIVER_PARAMETERS, SERVER_PARAMETERS, OWN_PARAMETERS].iter().any(|names| names.contains(&name))
}

/// Splits `host:port` or `[address]:port`. The port may be empty.
fn split_address(address: &str) -> (&str, &str) {
    match address.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, rest)) => (host, rest.strip_prefix(':').unwrap_or(rest)),
        None => address.split_once(':').unwrap_or((address, "")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> DatabaseUrl {
        DatabaseUrl::parse_with(url, None).unwrap_or_else(|error| panic!("{url}: {error}"))
    }

    #[test]
    fn accepts_the_urls_of_providers_and_prisma() {
        for (url, location) in [
            ("postgres://app:secret@db/shop", "db:5432/shop"),
            ("postgresql://app:secret@db:6543/shop?pgbouncer=true&connection_limit=1", "db:6543/shop"),
            ("postgresql://app:secret@db/shop?sslmode=require&channel_binding=require", "db:5432/shop"),
            ("postgresql://app:secret@db/shop?sslmode=require&supa=base-pooler.x", "db:5432/shop"),
            ("postgresql://app:secret@db/shop?options=endpoint%3Dep-1\n", "db:5432/shop"),
            ("postgresql://app:secret@a,b:1/shop?target_session_attrs=primary", "a:5432,b:1/shop"),
            ("postgresql://app:secret@/shop?host=a,b&port=1", "a:1,b:1/shop"),
            ("postgresql://app:secret@[::1]:1,b/shop", "[::1]:1,b:5432/shop"),
            ("postgresql://app:secret@localhost/shop?host=/cloudsql/p:r:i", "/cloudsql/p:r:i:5432/shop"),
            ("postgresql://app:secret@%2Frun%2Fpg/shop?sslmode=verify-ca", "/run/pg:5432/shop"),
            ("postgresql:///shop?hostaddr=127.0.0.1&port=1&user=app&password=secret", "127.0.0.1:1/shop"),
        ] {
            let parsed = parse(url);
            assert_eq!(parsed.to_string(), location);
            assert_eq!(parsed.config.get_user(), Some("app"));
            assert_eq!(parsed.config.get_password(), Some(&b"secret"[..]));
        }
    }

    #[test]
    fn password_may_have_any_character() {
        let parsed = parse(r"postgres://app:a@b:c#d%2F%3F%20'\%@db/shop");
        assert_eq!(parsed.config.get_password(), Some(&br"a@b:c#d/? '\%"[..]));
    }

    #[test]
    fn parameter_may_have_an_at() {
        let parsed = parse("postgres://db/shop?user=relay@server&password=a@b");
        assert_eq!(parsed.config.get_user(), Some("relay@server"));
        assert_eq!(parsed.config.get_password(), Some(&b"a@b"[..]));
    }

    #[test]
    fn tls_versions_are_those_between_the_limits() {
        for (query, versions) in [
            ("", vec![&TLS13, &TLS12]),
            ("ssl_min_protocol_version=TLSv1", vec![&TLS13, &TLS12]),
            ("ssl_min_protocol_version=tlsv1.3", vec![&TLS13]),
            ("ssl_max_protocol_version=TLSv1.2", vec![&TLS12]),
        ] {
            assert_eq!(parse(&format!("postgres://db?{query}")).tls.versions, versions, "{query}");
        }
    }

    #[test]
    fn tls_parameters_mean_what_they_do_in_libpq() {
        let file = || Roots::File("ca.pem".into());
        for (query, mode, verification) in [
            ("", SslMode::Prefer, Verification::Nothing),
            ("sslmode=disable&sslrootcert=ca.pem", SslMode::Disable, Verification::Nothing),
            ("sslmode=require", SslMode::Require, Verification::Nothing),
            ("ssl=true", SslMode::Require, Verification::Nothing),
            ("sslmode=require&sslrootcert=ca.pem", SslMode::Require, Verification::Chain(file())),
            ("sslmode=verify-ca&sslrootcert=ca.pem", SslMode::Require, Verification::Chain(file())),
            ("sslmode=verify-full&sslrootcert=ca.pem", SslMode::Require, Verification::ChainAndHost(file())),
            ("sslmode=verify-full", SslMode::Require, Verification::ChainAndHost(Roots::System)),
            ("sslrootcert=system", SslMode::Require, Verification::ChainAndHost(Roots::System)),
            ("sslaccept=strict&sslcert=ca.pem", SslMode::Require, Verification::ChainAndHost(file())),
        ] {
            let parsed = parse(&format!("postgres://db/shop?{query}"));
            assert_eq!(
                (parsed.config.get_ssl_mode(), parsed.tls.verification),
                (mode, verification),
                "{query}"
            );
        }

        let with_default = DatabaseUrl::parse_with("postgres://db?sslmode=require", Some("ca.pem".into()));
        assert_eq!(with_default.unwrap().tls.verification, Verification::Chain(file()));
    }

    #[test]
    fn errors_name_the_problem_but_not_the_password() {
        for (url, expected) in [
            ("mysql://app:secret@db/shop", "expected postgresql://"),
            ("host=db password=secret", "expected postgresql://"),
            ("postgres://app:1/secret@db/shop", "%2F"),
            ("postgres://app:x@secret?x@db/shop", "%3F"),
            ("postgres://app:1?secret=x@db/shop", "%3F"),
            ("postgres://app:1?secret&x@db/shop?user=app", "%3F"),
            ("postgres://app:secret", "port"),
            ("postgres://a,b?port=1,2,3", "numbers of servers"),
            ("postgres://a,b?hostaddr=127.0.0.1", "numbers of servers"),
            ("postgres://app:secret@db?password_file=file", "remove one"),
            ("postgres://db?passfile=file", "set password_file"),
            ("postgres://db?target_session_attrs=standby", "any, primary or read-write"),
            ("postgres://db?ssl_min_protocol_version=secret", "TLSv1.2 or TLSv1.3"),
            ("postgres://db?ssl_max_protocol_version=TLSv1.1", "at least TLSv1.2"),
            ("postgres://app:secret@/shop", "no host"),
            ("postgres://app:secret%ff@db", "UTF-8"),
            ("postgres://db?password=x&secret", "%26"),
            ("postgres://app:secret@db?sslmod=verify-full", "parameter sslmod is"),
            ("postgres://db?sslmode=secret", "sslmode must be"),
            ("postgres://db?sslmode=verify-ca", "requires sslrootcert"),
            ("postgres://db?sslmode=require&sslrootcert=system", "requires sslmode=verify-full"),
            ("postgres://db?sslkey=key.pem", "requires sslcert"),
        ] {
            let error = DatabaseUrl::parse_with(url, None).err().unwrap().to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{url}: {error}");
        }
    }
}
