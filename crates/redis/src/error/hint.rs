//! Suggested fixes.

use super::names::{NameStyle, Setting, SettingNames};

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
    /// Some TLS ports, such as those of ElastiCache, neither answer plaintext nor close the connection.
    pub const PORT_MAY_REQUIRE_TLS: Self =
        Self::Text("the port accepts connections, but has never answered: if it requires TLS, use rediss://");
    pub(crate) const PORT_MAY_LACK_TLS: Self =
        Self::Text("check that the server accepts TLS on this port, or use redis://");
    /// A full server closes a connection before the TLS handshake, without a message.
    pub(crate) const CLOSED_DURING_HANDSHAKE: Self =
        Self::Text("check that the server has not reached maxclients, and that it accepts TLS on this port");
    pub(crate) const CLOSED_WITHOUT_TLS: Self =
        Self::Text("it may require TLS (rediss://) or have reached maxclients");
    /// A server that has worked before closes new connections.
    pub(crate) const MAY_HAVE_STOPPED: Self = Self::Text("it may have stopped or have reached maxclients");
    pub(crate) const SERVER_IS_SILENT: Self =
        Self::Text("check that the server responds, and that it accepts TLS on this port");

    /// Formats the hint, with these `names` for the settings.
    #[must_use]
    pub fn render(&self, names: SettingNames) -> String {
        let name = |setting| names.in_hint(setting);
        let urls = name(Setting::Urls);
        let mode = name(Setting::Mode);
        match self {
            Self::Check(settings) => {
                let listed = settings.iter().copied().map(name).collect::<Vec<_>>().join(" and ");
                format!("check {listed}{}", names.ignored_note(settings))
            }
            Self::ChangeMode { configured, found } => {
                let advice = format!(
                    "{mode} is {configured}, but must match the server: correct {urls}, or set \
                     {mode} to {found}"
                );
                let note = names.ignored_note(&[Setting::Mode]);
                if *found == "sentinel" {
                    format!("{advice} and set {}{note}", name(Setting::SentinelMaster))
                } else {
                    format!("{advice}{note}")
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
            Self::GrantPermission if names.style == NameStyle::ConfigKeys => {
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
