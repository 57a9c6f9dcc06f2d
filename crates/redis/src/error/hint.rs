//! Suggested fixes and the setting names that they refer to.

/// How error messages spell setting names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SettingNameStyle {
    /// Keys of the coordinator's configuration: `redis.urls`.
    ConfigKeys,
    /// Flags of `rsc sidecar`, `rsc consume` and `rsc produce`: `--redis-url`.
    CliFlags,
    /// Environment variables: `RSC_REDIS_URL`. Like `StructFields` for a setting that has none.
    Environment,
    /// Fields of the library API: `ConnectionSettings::urls`.
    #[default]
    StructFields,
    /// Arguments of `RedisSettings` in the Python package: `urls`.
    PythonArguments,
    /// Like `PythonArguments`, for a client whose `redis` argument is a plain URL: `redis`.
    PythonUrl,
}

/// A setting that an error refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are named after the settings")]
pub enum Setting {
    Mode,
    SentinelMaster,
    Urls,
    Username,
    Password,
    PasswordFile,
    Database,
    CaFile,
    CertificateFile,
    KeyFile,
    ServerName,
    NodeMappings,
    ConnectTimeout,
    /// A setting that has only this name.
    Other(&'static str),
}

impl Setting {
    /// Returns the setting's name in `style`.
    #[must_use]
    pub fn name(self, style: SettingNameStyle) -> &'static str {
        let (key, flag, field) = match self {
            Self::Mode => ("redis.mode", "--redis-mode", "ConnectionSettings::mode"),
            Self::SentinelMaster => {
                ("redis.sentinel-master", "--sentinel-master", "RedisMode::Sentinel::master")
            }
            Self::Urls => ("redis.urls", "--redis-url", "ConnectionSettings::urls"),
            Self::Username => ("redis.username", "--redis-username", "ConnectionSettings::username"),
            Self::Password => ("redis.password", "--redis-password", "ConnectionSettings::password"),
            Self::PasswordFile => {
                ("redis.password-file", "--redis-password-file", "ConnectionSettings::password_file")
            }
            Self::Database => {
                ("the database in redis.urls", "the database in --redis-url", "ConnectionSettings::database")
            }
            Self::CaFile => ("redis.tls.ca-file", "--redis-ca-file", "TlsSettings::ca_file"),
            Self::CertificateFile => {
                ("redis.tls.certificate-file", "--redis-certificate-file", "TlsSettings::certificate_file")
            }
            Self::KeyFile => ("redis.tls.key-file", "--redis-key-file", "TlsSettings::key_file"),
            Self::ServerName => {
                ("redis.tls.server-name", "the host in --redis-url", "TlsSettings::server_name")
            }
            Self::NodeMappings => {
                ("redis.node-mappings", "the node mappings", "ConnectionSettings::node_mappings")
            }
            Self::ConnectTimeout => {
                ("redis.connect-timeout", "the connect timeout", "ConnectionSettings::connect_timeout")
            }
            Self::Other(name) => return name,
        };
        match style {
            SettingNameStyle::ConfigKeys => key,
            SettingNameStyle::CliFlags => flag,
            SettingNameStyle::Environment => self.variable().unwrap_or(field),
            SettingNameStyle::StructFields => field,
            SettingNameStyle::PythonUrl if self == Self::Urls => "redis",
            SettingNameStyle::PythonArguments | SettingNameStyle::PythonUrl => match self {
                Self::SentinelMaster => "sentinel_master",
                _ => field.rsplit_once("::").map_or(field, |(_, name)| name),
            },
        }
    }

    fn variable(self) -> Option<&'static str> {
        match self {
            Self::Mode => Some("RSC_REDIS_MODE"),
            Self::SentinelMaster => Some("RSC_REDIS_SENTINEL_MASTER"),
            Self::Urls => Some("RSC_REDIS_URL"),
            Self::Username => Some("RSC_REDIS_USERNAME"),
            Self::Password => Some("RSC_REDIS_PASSWORD"),
            Self::PasswordFile => Some("RSC_REDIS_PASSWORD_FILE"),
            Self::Database => Some("the database in RSC_REDIS_URL"),
            Self::CaFile => Some("RSC_REDIS_CA_FILE"),
            _ => None,
        }
    }
}

/// A suggested fix for an error.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Hint {
    /// One of these settings is probably wrong.
    Check(&'static [Setting]),
    /// The configured mode does not match the server.
    ChangeMode {
        /// The configured mode.
        configured: &'static str,
        /// The server's mode.
        found: &'static str,
    },
    /// The URLs need this scheme.
    UseScheme(&'static str),
    /// The server may require a client certificate, or may be full.
    ClientCertificate,
    /// Sentinels only use the credentials in their URLs.
    SentinelCredentials,
    /// This announced master address may need a node mapping.
    MapAddress(String),
    /// The URLs point to a replica.
    ConnectToMaster,
    /// The user needs another ACL permission.
    GrantPermission,
    /// Advice that does not mention a setting.
    Text(&'static str),
}

impl Hint {
    /// The user name or password is wrong or missing.
    pub const CREDENTIALS: Self = Self::Check(&[Setting::Username, Setting::Password]);
    pub(crate) const PORT_MAY_LACK_TLS: Self =
        Self::Text("check that the server accepts TLS on this port, or use redis://");
    /// A full server closes a connection before the TLS handshake, without a message.
    pub(crate) const CLOSED_DURING_HANDSHAKE: Self =
        Self::Text("check that the server has not reached maxclients, and that it accepts TLS on this port");
    pub(crate) const SERVER_IS_SILENT: Self =
        Self::Text("check that the server responds, and that it accepts TLS on this port");

    /// Formats the hint with setting names in `style`.
    #[must_use]
    pub fn render(&self, style: SettingNameStyle) -> String {
        let name = |setting: Setting| match (setting, style) {
            // In a sentence, `redis` alone would mean the server.
            (Setting::Urls, SettingNameStyle::PythonUrl) => "the redis URL",
            _ => setting.name(style),
        };
        let urls = name(Setting::Urls);
        let mode = name(Setting::Mode);
        match self {
            Self::Check(settings) => {
                format!("check {}", settings.iter().copied().map(name).collect::<Vec<_>>().join(" and "))
            }
            Self::ChangeMode { configured, found } => {
                let advice = format!(
                    "{mode} is {configured}, but must match the server: correct {urls}, or set \
                     {mode} to {found}"
                );
                if *found == "sentinel" {
                    format!("{advice} and set {}", name(Setting::SentinelMaster))
                } else {
                    advice
                }
            }
            Self::UseScheme(scheme) => format!("use {scheme}:// in {urls}"),
            Self::ClientCertificate => format!(
                "it may require a client certificate ({}) or have reached maxclients",
                name(Setting::CertificateFile)
            ),
            Self::SentinelCredentials => format!(
                "put the sentinels' credentials in {urls}; {} only applies to the data servers",
                name(Setting::Password)
            ),
            Self::MapAddress(address) => format!(
                "if the master announced as {address} is reachable at another address, add it to {}",
                name(Setting::NodeMappings)
            ),
            Self::ConnectToMaster => {
                format!(
                    "the server is a replica: point {urls} to the master, or set {mode} to \
                     sentinel or cluster"
                )
            }
            Self::GrantPermission if style == SettingNameStyle::ConfigKeys => {
                "grant the missing permission (see docs/operations/redis.md, or run rsc doctor)".to_owned()
            }
            Self::GrantPermission => {
                "check that the account is meant for this work, or grant the missing permission (see \
                 docs/operations/redis.md)"
                    .to_owned()
            }
            Self::Text(text) => (*text).to_owned(),
        }
    }
}
