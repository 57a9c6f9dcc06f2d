//! Connection settings and their validation.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::address::{Endpoint, NodeMappings};
use super::login::{Login, Password};
use super::tls::{Tls, TlsSettings};
use super::url::RedisUrl;
use crate::error::{InvalidValue, Setting, SettingNames, SettingsError};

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

impl RedisMode {
    /// Returns the mode with this `name`: `standalone`, `cluster` or `sentinel`.
    ///
    /// # Errors
    /// Fails for another name, and unless there is a `sentinel_master` in sentinel mode alone.
    pub fn parse(
        name: &str,
        sentinel_master: Option<String>,
        names: SettingNames,
    ) -> Result<Self, SettingsError> {
        let invalid = |setting, problem| Err(SettingsError::Invalid { setting, problem, names });
        match (name, sentinel_master) {
            ("standalone", None) => Ok(RedisMode::Standalone),
            ("cluster", None) => Ok(RedisMode::Cluster),
            ("sentinel", Some(master)) if !master.is_empty() => Ok(RedisMode::Sentinel { master }),
            ("standalone" | "cluster" | "sentinel", _) => {
                invalid(Setting::SentinelMaster, InvalidValue::SentinelMaster)
            }
            _ => invalid(Setting::Mode, InvalidValue::Mode),
        }
    }
}

/// Settings for connecting to Redis.
#[derive(Clone, PartialEq, Eq)]
pub struct ConnectionSettings {
    /// Kind of deployment.
    pub mode: RedisMode,
    /// `redis://[user:password@]host[:port][/database]`, `rediss://` for TLS, or `unix:///path`.
    /// See [`RedisUrl`] for the other forms.
    ///
    /// Standalone mode takes exactly one. Credentials in a sentinel's URL apply to that sentinel
    /// only, and a database applies to the master.
    pub urls: Vec<String>,
    /// The ACL user. Overrides the URL.
    pub username: Option<String>,
    /// The password. Overrides the URL.
    pub password: Option<String>,
    /// A file with the password, which is read again for every new connection. A final line break
    /// is ignored. Overrides the URL, and cannot be combined with `password`.
    pub password_file: Option<PathBuf>,
    /// The database number. Overrides the URL. Must be 0 in a cluster.
    pub database: Option<i64>,
    /// TLS settings for `rediss://` URLs.
    pub tls: TlsSettings,
    /// Maps each `host:port` announced by cluster nodes or sentinels to a reachable one.
    pub node_mappings: BTreeMap<String, String>,
    /// The name shown by `CLIENT LIST`.
    pub client_name: String,
    /// Time limit for each step of connecting, such as the TLS handshake. At least 1 ms.
    pub connect_timeout: Duration,
    /// Number of shared [default](crate::ConnectionRole::Default) connections per server. At least
    /// 1.
    pub connections: usize,
    /// Lua scripts to preload when connecting to a data server.
    pub scripts: Vec<&'static str>,
    /// How errors spell setting names.
    pub names: SettingNames,
}

impl<T: Into<String>> From<T> for ConnectionSettings {
    fn from(url: T) -> Self {
        ConnectionSettings::new(url)
    }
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
            password_file: None,
            database: None,
            tls: TlsSettings::default(),
            node_mappings: BTreeMap::new(),
            client_name: "rsc".to_owned(),
            connect_timeout: Duration::from_secs(1),
            connections: 1,
            scripts: Vec::new(),
            names: SettingNames::default(),
        }
    }

    /// Returns whether [`TlsSettings::insecure`] or the URLs turn off certificate verification.
    #[must_use]
    pub fn skips_verification(&self) -> bool {
        let mut urls = self.urls.iter().filter_map(|url| url.parse::<RedisUrl>().ok());
        urls.any(|url| url.is_tls() && (self.tls.insecure || url.is_insecure()))
    }

    /// Returns the number of the database, from [`Self::database`] or else the URLs.
    #[must_use]
    pub fn selected_database(&self) -> i64 {
        let from_url = self.urls.iter().find_map(|url| url.parse::<RedisUrl>().ok()?.database());
        self.database.or(from_url.map(i64::from)).unwrap_or(0)
    }

    /// Validates the settings and the files without connecting.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn check(&self) -> Result<(), SettingsError> {
        self.resolve().map(|_| ())
    }

    /// Validates the addresses, the login and [the use of TLS](Self::check_tls), without reading a file.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn check_without_files(&self) -> Result<(), SettingsError> {
        let urls = self.parse_urls().map_err(|problem| self.invalid(Setting::Urls, problem))?;
        self.check_tls()?;
        self.tls.client_files(self.names)?;
        self.login(&urls)?;
        self.parse_mappings().map(drop)
    }

    /// Refuses a TLS setting beside plain URLs, because the caller evidently expects encryption.
    ///
    /// # Errors
    /// Names the first such setting.
    pub fn check_tls(&self) -> Result<(), SettingsError> {
        // An invalid URL gets a more precise error elsewhere.
        let is_plain = |url: &String| url.parse::<RedisUrl>().is_ok_and(|url| !url.is_tls());
        if self.urls.is_empty() || !self.urls.iter().all(is_plain) {
            return Ok(());
        }
        let TlsSettings { ca_file, certificate_file, key_file, server_name, insecure } = &self.tls;
        for (setting, is_set) in [
            (Setting::CaFile, ca_file.is_some()),
            (Setting::CertificateFile, certificate_file.is_some()),
            (Setting::KeyFile, key_file.is_some()),
            (Setting::ServerName, server_name.is_some()),
            (Setting::Insecure, *insecure),
        ] {
            if is_set {
                return Err(self.invalid(setting, InvalidValue::RequiresTls));
            }
        }
        Ok(())
    }

    /// Validates the settings, parses the URLs and loads the TLS files.
    pub(crate) fn resolve(&self) -> Result<ResolvedSettings, SettingsError> {
        let invalid_urls = |problem| self.invalid(Setting::Urls, problem);
        let urls = self.parse_urls().map_err(invalid_urls)?;
        let tls = TlsSettings { insecure: self.skips_verification(), ..self.tls.clone() };
        let tls = urls.iter().any(RedisUrl::is_tls).then(|| Tls::new(&tls, self.names)).transpose()?;
        let login = self.login(&urls)?;
        login.current().map_err(|error| self.invalid(Setting::PasswordFile, error.into()))?;
        if self.connect_timeout.as_millis() == 0 {
            return Err(self.invalid(Setting::ConnectTimeout, InvalidValue::TooShort));
        }
        if self.connections == 0 {
            return Err(self.invalid(Setting::Other("connections"), InvalidValue::Zero));
        }
        let mappings = self.parse_mappings()?;
        let servers = urls.iter().map(|url| (url.endpoint().clone(), sentinel_login(url))).collect();
        Ok(ResolvedSettings { servers, login, tls, mappings })
    }

    fn parse_mappings(&self) -> Result<NodeMappings, SettingsError> {
        NodeMappings::parse(&self.node_mappings)
            .map_err(|address| self.invalid(Setting::NodeMappings, InvalidValue::Address(address)))
    }

    fn parse_urls(&self) -> Result<Vec<RedisUrl>, InvalidValue> {
        let urls = self.urls.iter().map(|url| url.parse()).collect::<Result<Vec<RedisUrl>, _>>()?;
        let first = urls.first().ok_or(InvalidValue::NoUrl)?;
        if self.mode == RedisMode::Standalone && urls.len() > 1 {
            return Err(InvalidValue::MultipleUrls(urls.len()));
        }
        if urls.iter().any(|url| url.is_tls() != first.is_tls()) {
            return Err(InvalidValue::MixedTls);
        }
        if urls.iter().any(|url| url.is_insecure() != first.is_insecure()) {
            return Err(InvalidValue::UrlsDiffer("certificate verification"));
        }
        let lacks_password = |url: &RedisUrl| url.username().is_some() && url.password().is_none();
        if self.is_sentinel() && urls.iter().any(lacks_password) {
            return Err(InvalidValue::SentinelPassword);
        }
        Ok(urls)
    }

    fn is_sentinel(&self) -> bool {
        matches!(self.mode, RedisMode::Sentinel { .. })
    }

    /// Creates the error for an invalid setting, with this configuration's names.
    #[must_use]
    pub fn invalid(&self, setting: Setting, problem: InvalidValue) -> SettingsError {
        SettingsError::Invalid { setting, problem, names: self.names }
    }

    /// Returns the login for the data servers.
    fn login(&self, urls: &[RedisUrl]) -> Result<Login, SettingsError> {
        self.common_part("database", urls.iter().filter_map(RedisUrl::database))?;
        let database = self.selected_database();
        if database < 0 {
            return Err(self.invalid(Setting::Database, InvalidValue::NegativeDatabase(database)));
        }
        if self.mode == RedisMode::Cluster && database != 0 {
            return Err(self.invalid(Setting::Database, InvalidValue::ClusterDatabase(database)));
        }
        // A sentinel's credentials do not apply to the data servers.
        let urls = if self.is_sentinel() { &[] } else { urls };
        let url_username = self.common_part("username", urls.iter().filter_map(RedisUrl::username))?;
        let url_password = self.common_part("password", urls.iter().filter_map(RedisUrl::password))?;
        let username = self.username.as_deref().or(url_username).map(str::to_owned);
        let password = self.password(url_password)?;
        if username.is_some() && password.is_none() {
            return Err(SettingsError::Requires {
                setting: Setting::Username,
                required: Setting::Password,
                names: self.names,
            });
        }
        Ok(Login { username, password, database })
    }

    fn password(&self, from_url: Option<&str>) -> Result<Option<Password>, SettingsError> {
        let Some(path) = &self.password_file else {
            let password = self.password.as_deref().or(from_url);
            return Ok(password.map(|password| Password::Fixed(password.to_owned())));
        };
        if self.password.is_some() {
            return Err(SettingsError::Excludes {
                setting: Setting::PasswordFile,
                other: Setting::Password,
                names: self.names,
            });
        }
        Ok(Some(Password::File(path.clone())))
    }

    /// Returns the value on which all URLs that have this part agree.
    fn common_part<T: PartialEq>(
        &self,
        part: &'static str,
        mut values: impl Iterator<Item = T>,
    ) -> Result<Option<T>, SettingsError> {
        let first = values.next();
        if values.any(|value| Some(value) != first) {
            return Err(self.invalid(Setting::Urls, InvalidValue::UrlsDiffer(part)));
        }
        Ok(first)
    }
}

/// Validated and parsed [`ConnectionSettings`].
#[derive(Debug)]
pub(crate) struct ResolvedSettings {
    /// The endpoint of each URL, and its login if it is a sentinel.
    pub servers: Vec<(Endpoint, Login)>,
    /// The login for the data servers.
    pub login: Login,
    pub tls: Option<Tls>,
    pub mappings: NodeMappings,
}

/// Returns the login for the sentinel at `url`. A sentinel has no databases.
fn sentinel_login(url: &RedisUrl) -> Login {
    Login {
        username: url.username().map(str::to_owned),
        password: url.password().map(|password| Password::Fixed(password.to_owned())),
        database: 0,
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
    use std::assert_matches;

    use super::*;

    #[test]
    fn fields_override_url_credentials() {
        let mut settings = ConnectionSettings::new("redis://anna:from-url@127.0.0.1:7000/3");
        let resolved = settings.resolve().unwrap();
        let login = |username: &str, password: &str, database| Login {
            username: Some(username.to_owned()),
            password: Some(Password::Fixed(password.to_owned())),
            database,
        };
        assert_eq!(resolved.servers[0].0.to_string(), "127.0.0.1:7000");
        assert_eq!(resolved.login, login("anna", "from-url", 3));

        settings.username = Some("bert".into());
        settings.password = Some("from-field".into());
        settings.database = Some(5);
        assert_eq!(settings.resolve().unwrap().login, login("bert", "from-field", 5));
    }

    #[test]
    fn ignores_no_part_of_a_later_url() {
        let sentinel = || RedisMode::Sentinel { master: "main".into() };
        for (mode, urls, expected) in [
            (RedisMode::Cluster, ["redis://a", "redis://b?db=1"], "only has database 0"),
            (RedisMode::Cluster, ["redis://:one@a", "redis://:two@b"], "differ in their password"),
            (RedisMode::Cluster, ["rediss://a", "rediss://b#insecure"], "certificate verification"),
            (sentinel(), ["redis://a/1", "redis://b/2"], "differ in their database"),
            (sentinel(), ["redis://a", "redis://anna@b"], "username but no password"),
        ] {
            let urls = urls.map(str::to_owned).into();
            let error = ConnectionSettings { mode, urls, ..ConnectionSettings::new("") }.check().unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn rejects_unusable_password_file() {
        let large = std::env::current_exe().unwrap();
        for path in ["/nowhere".into(), "/dev/zero".into(), large] {
            let mut settings = ConnectionSettings::new("redis://a");
            settings.names = SettingNames::CONFIG_KEYS;
            settings.password_file = Some(path);
            assert!(settings.check().unwrap_err().to_string().starts_with("redis.password-file: /"));
            settings.password = Some("secret".into());
            assert_matches!(settings.check(), Err(SettingsError::Excludes { .. }));
        }
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        let broken = |change: fn(&mut ConnectionSettings)| {
            let mut settings = ConnectionSettings::new("redis://127.0.0.1");
            settings.names = SettingNames::CONFIG_KEYS;
            change(&mut settings);
            settings.resolve().unwrap_err().to_string()
        };
        for url in ["", "localhost", "http://localhost", "redis://", "redis://host:notaport", "redis://h/x"] {
            let error = ConnectionSettings::new(url).resolve().unwrap_err();
            assert_matches!(
                error,
                SettingsError::Invalid { problem: InvalidValue::Url(_), .. },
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
                "the database in redis.urls",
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
            settings.names = SettingNames::CONFIG_KEYS;
            let error = settings.resolve().unwrap_err().to_string();
            assert!(error.contains(key), "{key}: {error}");
        }
        assert!(broken(|settings| settings.database = Some(-1)).contains("the database in redis.urls"));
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
