//! What settings are called where the program is set up that people are told about: a key of the coordinator's configuration is a
//! flag of `rsc consume`, and a field in an application's code.

/// Whose names of settings are used in what people are told. Messages are written with the coordinator's keys and translated
/// here, in one place, so that none is forgotten.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SettingNameStyle {
    /// The coordinator's configuration: `redis.urls`.
    ConfigKeys,
    /// Flags of `rsc consume` and `rsc produce`: `--redis-url`.
    CliFlags,
    /// What an application writes: `LinkSettings::urls`.
    #[default]
    StructFields,
}

/// The coordinator's words, those of the flags, those of the fields. What is part of another comes after it.
const TABLE: [(&str, &str, &str); 17] = [
    (
        "set redis.mode = \"standalone\"",
        "use --redis-mode standalone",
        "set LinkSettings::mode to RedisMode::Standalone",
    ),
    (
        "set redis.mode = \"cluster\"",
        "use --redis-mode cluster",
        "set LinkSettings::mode to RedisMode::Cluster",
    ),
    (
        "set redis.mode = \"sentinel\"",
        "use --redis-mode sentinel",
        "set LinkSettings::mode to RedisMode::Sentinel",
    ),
    ("redis.mode", "--redis-mode", "LinkSettings::mode"),
    ("redis.sentinel-master", "--sentinel-master", "RedisMode::Sentinel::master"),
    ("redis.urls", "--redis-url", "LinkSettings::urls"),
    ("redis.username", "--redis-username", "LinkSettings::username"),
    ("redis.password", "--redis-password", "LinkSettings::password"),
    ("redis.database", "the database in --redis-url", "LinkSettings::database"),
    ("redis.tls.ca-file", "--redis-ca-file", "TlsSettings::ca_file"),
    ("redis.tls.certificate-file", "--redis-certificate-file", "TlsSettings::certificate_file"),
    ("redis.tls.key-file", "--redis-key-file", "TlsSettings::key_file"),
    ("redis.tls.server-name", "the host in --redis-url", "TlsSettings::server_name"),
    ("redis.tls", "TLS", "LinkSettings::tls"),
    ("redis.node-mappings", "the mappings of nodes", "LinkSettings::node_mappings"),
    ("redis.connect-timeout", "the connect timeout", "LinkSettings::connect_timeout"),
    (RIGHTS, CLIENT_RIGHTS, CLIENT_RIGHTS),
];

/// Where the coordinator's rights are listed.
pub(crate) const RIGHTS: &str = "docs/operations.md has the list; rsc doctor names what is missing";
/// Where those of applications are.
const CLIENT_RIGHTS: &str =
    "docs/consuming.md has the list for consumers, docs/producing.md the one for producers";

impl SettingNameStyle {
    /// A text that names the coordinator's keys, in these words.
    #[must_use]
    pub fn tell(self, text: &str) -> String {
        let translated =
            |(configuration, flags, fields): &(&'static str, &'static str, &'static str)| match self {
                SettingNameStyle::ConfigKeys => (*configuration, *configuration),
                SettingNameStyle::CliFlags => (*configuration, *flags),
                SettingNameStyle::StructFields => (*configuration, *fields),
            };
        TABLE.iter().map(translated).fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_called_what_the_reader_calls_them() {
        let text = "redis.mode is standalone, but a:1 is a sentinel: set redis.mode = \"sentinel\" and redis.sentinel-master";
        assert_eq!(SettingNameStyle::ConfigKeys.tell(text), text);
        assert_eq!(
            SettingNameStyle::CliFlags.tell(text),
            "--redis-mode is standalone, but a:1 is a sentinel: use --redis-mode sentinel and --sentinel-master"
        );
        assert_eq!(
            SettingNameStyle::StructFields.tell("see redis.tls.ca-file and redis.urls"),
            "see TlsSettings::ca_file and LinkSettings::urls"
        );
    }
}
