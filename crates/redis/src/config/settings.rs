//! Connection settings and their validation.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo, RedisConnectionInfo};

use super::address::{Address, Endpoint, NodeMappings};
use super::tls::{Tls, TlsSettings};
use crate::error::{InvalidValue, Setting, SettingNameStyle, SettingsError};

/// The kind of Redis deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RedisMode {
    /// A single master, optionally with replicas.
    Standalone,
    /// Redis Cluster. The URLs are seed nodes.
    Cluster,
    /// Redis Sentinel. The URLs are the sentinels.
    Sentinel {
        /// The master's name in the sentinel configuration.
        master: String,
    },
}

/// Settings for connecting to Redis.
#[derive(Clone, PartialEq, Eq)]
pub struct ConnectionSettings {
    /// Kind of deployment.
    pub mode: RedisMode,
    /// `redis://[user:password@]host[:port][/database]`, `rediss://` for TLS, or `unix:///path`.
    ///
    /// Standalone mode takes exactly one. Credentials in a sentinel's URL apply to that sentinel
    /// only.
    pub urls: Vec<String>,
    /// The ACL user. Overrides the URL.
    pub username: Option<String>,
    /// The password. Overrides the URL.
    pub password: Option<String>,
    /// The database number. Overrides the URL. Must be 0 in a cluster.
    pub database: Option<i64>,
    /// TLS settings for `rediss://` URLs.
    pub tls: TlsSettings,
    /// Maps each `host:port` announced by cluster nodes or sentinels to a reachable one.
    pub node_mappings: BTreeMap<String, String>,
    /// The name shown by `CLIENT LIST`.
    pub client_name: String,
    /// Time limit for one connection attempt. At least 1 ms.
    pub connect_timeout: Duration,
    /// Number of shared [default](crate::ConnectionRole::Default) connections per server. At least
    /// 1.
    pub connections: usize,
    /// Lua scripts to preload when connecting to a data server.
    pub scripts: Vec<&'static str>,
    /// How errors spell setting names.
    pub name_style: SettingNameStyle,
}

impl ConnectionSettings {
    /// Creates settings for a standalone server with one connection and a 1 s connect timeout.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        ConnectionSettings {
            mode: RedisMode::Standalone,
            urls: vec![url.into()],
            username: None,
            password: None,
            database: None,
            tls: TlsSettings::default(),
            node_mappings: BTreeMap::new(),
            client_name: "rsc".to_owned(),
            connect_timeout: Duration::from_secs(1),
            connections: 1,
            scripts: Vec::new(),
            name_style: SettingNameStyle::default(),
        }
    }

    /// Validates the settings and the TLS files without connecting.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn check(&self) -> Result<(), SettingsError> {
        self.resolve().map(|_| ())
    }

    /// Validates the settings, parses the URLs and loads the TLS files.
    pub(crate) fn resolve(&self) -> Result<ResolvedSettings, SettingsError> {
        let invalid_urls = |problem| self.invalid(Setting::Urls, problem);
        let addresses: Vec<(bool, ConnectionInfo)> =
            self.urls.iter().map(|url| parse_url(url)).collect::<Result<_, _>>().map_err(invalid_urls)?;
        let Some((is_tls, first)) = addresses.first() else { return Err(invalid_urls(InvalidValue::NoUrl)) };
        if self.mode == RedisMode::Standalone && addresses.len() > 1 {
            return Err(invalid_urls(InvalidValue::MultipleUrls(addresses.len())));
        }
        if addresses.iter().any(|(other, _)| other != is_tls) {
            return Err(invalid_urls(InvalidValue::MixedTls));
        }
        let tls = is_tls.then(|| Tls::new(&self.tls, self.name_style)).transpose()?;
        // A sentinel's credentials do not apply to the data servers.
        let from_url = match self.mode {
            RedisMode::Sentinel { .. } => RedisConnectionInfo::default(),
            RedisMode::Standalone | RedisMode::Cluster => first.redis_settings().clone(),
        };
        let login = self.login(from_url)?;
        if self.connect_timeout.as_millis() == 0 {
            return Err(self.invalid(Setting::ConnectTimeout, InvalidValue::TooShort));
        }
        if self.connections == 0 {
            return Err(self.invalid(Setting::Other("connections"), InvalidValue::Zero));
        }
        let mappings = NodeMappings::parse(&self.node_mappings)
            .map_err(|address| self.invalid(Setting::NodeMappings, InvalidValue::Address(address)))?;
        let servers = addresses
            .into_iter()
            .map(|(_, info)| Ok((endpoint(&info)?, info.redis_settings().clone())))
            .collect::<Result<_, InvalidValue>>()
            .map_err(invalid_urls)?;
        Ok(ResolvedSettings { servers, login, tls, mappings })
    }

    /// Creates the error for an invalid setting, in this configuration's name style.
    #[must_use]
    pub fn invalid(&self, setting: Setting, problem: InvalidValue) -> SettingsError {
        SettingsError::Invalid { setting, problem, name_style: self.name_style }
    }

    fn login(&self, from_url: RedisConnectionInfo) -> Result<RedisConnectionInfo, SettingsError> {
        let mut login = from_url;
        if let Some(username) = &self.username {
            login = login.set_username(username);
        }
        if let Some(password) = &self.password {
            login = login.set_password(password);
        }
        if let Some(database) = self.database {
            login = login.set_db(database);
        }
        if login.db() < 0 {
            return Err(self.invalid(Setting::Database, InvalidValue::NegativeDatabase(login.db())));
        }
        if self.mode == RedisMode::Cluster && login.db() != 0 {
            return Err(self.invalid(Setting::Database, InvalidValue::ClusterDatabase(login.db())));
        }
        if login.username().is_some() && login.password().is_none() {
            return Err(SettingsError::Requires {
                setting: Setting::Username,
                required: Setting::Password,
                name_style: self.name_style,
            });
        }
        Ok(login)
    }
}

/// Validated and parsed [`ConnectionSettings`].
#[derive(Debug)]
pub(crate) struct ResolvedSettings {
    /// The endpoint and credentials of each URL.
    pub servers: Vec<(Endpoint, RedisConnectionInfo)>,
    /// The credentials for the data servers.
    pub login: RedisConnectionInfo,
    pub tls: Option<Tls>,
    pub mappings: NodeMappings,
}

/// Parses a URL. The flag is `true` for a TLS scheme.
fn parse_url(url: &str) -> Result<(bool, ConnectionInfo), InvalidValue> {
    let plain = ["rediss://", "valkeys://"].iter().find_map(|scheme| url.strip_prefix(scheme));
    let (is_tls, url) = match plain {
        Some(rest) => (true, format!("redis://{rest}")),
        None => (false, url.to_owned()),
    };
    let info = url.as_str().into_connection_info().map_err(InvalidValue::Url)?;
    Ok((is_tls, info))
}

fn endpoint(info: &ConnectionInfo) -> Result<Endpoint, InvalidValue> {
    match info.addr() {
        ConnectionAddr::Tcp(host, port) => Ok(Endpoint::Tcp(Address::new(host, *port))),
        ConnectionAddr::Unix(path) => Ok(Endpoint::Unix(path.clone())),
        other => Err(InvalidValue::UnsupportedAddress(other.to_string())),
    }
}

/// Omits the password and the URLs, which may contain one.
impl fmt::Debug for ConnectionSettings {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("ConnectionSettings")
            .field("mode", &self.mode)
            .field("username", &self.username)
            .field("database", &self.database)
            .field("client_name", &self.client_name)
            .field("connect_timeout", &self.connect_timeout)
            .field("connections", &self.connections)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_override_url_credentials() {
        let mut settings = ConnectionSettings::new("redis://anna:from-url@127.0.0.1:7000/3");
        let resolved = settings.resolve().unwrap();
        let info = &resolved.login;
        assert_eq!(resolved.servers[0].0.to_string(), "127.0.0.1:7000");
        assert_eq!(info.username(), Some("anna"));
        assert_eq!(info.password(), Some("from-url"));
        assert_eq!(info.db(), 3);

        settings.username = Some("bert".into());
        settings.password = Some("from-field".into());
        settings.database = Some(5);
        let info = settings.resolve().unwrap().login;
        assert_eq!(info.username(), Some("bert"));
        assert_eq!(info.password(), Some("from-field"));
        assert_eq!(info.db(), 5);
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        let broken = |change: fn(&mut ConnectionSettings)| {
            let mut settings = ConnectionSettings::new("redis://127.0.0.1");
            settings.name_style = SettingNameStyle::ConfigKeys;
            change(&mut settings);
            settings.resolve().unwrap_err().to_string()
        };
        for url in ["", "localhost", "http://localhost", "redis://", "redis://host:notaport", "redis://h/x"] {
            let error = ConnectionSettings::new(url).resolve().unwrap_err();
            assert!(
                matches!(error, SettingsError::Invalid { problem: InvalidValue::Url(_), .. }),
                "{url}: {error}"
            );
        }
        for (mut settings, key) in [
            (ConnectionSettings { urls: vec![], ..ConnectionSettings::new("") }, "redis.urls"),
            (
                ConnectionSettings {
                    urls: vec!["redis://a".into(), "redis://b".into()],
                    ..ConnectionSettings::new("")
                },
                "2 URLs",
            ),
            (
                ConnectionSettings {
                    mode: RedisMode::Cluster,
                    urls: vec!["redis://a".into(), "rediss://b".into()],
                    ..ConnectionSettings::new("")
                },
                "rediss://",
            ),
            (
                ConnectionSettings {
                    mode: RedisMode::Cluster,
                    database: Some(1),
                    ..ConnectionSettings::new("redis://a")
                },
                "redis.database",
            ),
            (
                ConnectionSettings {
                    node_mappings: [("a".to_owned(), "b:1".to_owned())].into(),
                    ..ConnectionSettings::new("redis://a")
                },
                "redis.node-mappings: \"a\"",
            ),
            (
                ConnectionSettings {
                    tls: TlsSettings { ca_file: Some("/nowhere".into()), ..TlsSettings::default() },
                    ..ConnectionSettings::new("rediss://a")
                },
                "redis.tls.ca-file: /nowhere",
            ),
        ] {
            settings.name_style = SettingNameStyle::ConfigKeys;
            let error = settings.resolve().unwrap_err().to_string();
            assert!(error.contains(key), "{key}: {error}");
        }
        assert!(broken(|settings| settings.database = Some(-1)).contains("redis.database"));
        assert!(broken(|settings| settings.username = Some("u".into())).contains("redis.username"));
        assert!(
            broken(|settings| settings.connect_timeout = Duration::ZERO).contains("redis.connect-timeout")
        );
        assert!(broken(|settings| settings.connections = 0).contains("connection"));
    }

    #[test]
    fn secrets_stay_out_of_debug_and_errors() {
        let mut settings = ConnectionSettings::new("redis://u:secret@host:port");
        settings.password = Some("secret".into());
        assert!(!format!("{settings:?}").contains("secret"));
        assert!(!settings.resolve().unwrap_err().to_string().contains("secret"));
    }
}
