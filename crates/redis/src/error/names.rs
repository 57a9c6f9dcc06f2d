//! The names by which errors refer to settings, so that each caller reads its own.

/// The kind of program that gives the settings, which decides how they are spelled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NameStyle {
    /// Keys of the coordinator's configuration: `redis.tls.ca-file`.
    ConfigKeys,
    /// Flags of a command: `--redis-ca-file`.
    Flags,
    /// Fields of the Rust API: `TlsSettings::ca_file`.
    #[default]
    Rust,
    /// Arguments of the Python package: `ca_file`.
    Python,
    /// Options of the Node package: `redis.caFile`.
    Node,
    /// Options of the Java library: `redis.caFile`.
    Java,
    /// Options of the Go library: `RedisSettings.CAFile`.
    Go,
}

impl NameStyle {
    /// Spells the option whose builder method in Rust is `method`, such as `handler_timeout`.
    #[must_use]
    pub fn option(self, method: &str) -> String {
        match self {
            Self::Rust | Self::Python => method.to_owned(),
            Self::ConfigKeys => method.replace('_', "-"),
            Self::Flags => format!("--{}", method.replace('_', "-")),
            Self::Node | Self::Java => camel_case(method),
            Self::Go => format!("With{}", go_case(method)),
        }
    }

    /// Returns the settings that can make a client trust a CA, one of which is `ca_file`.
    #[must_use]
    pub fn trust_settings(self, ca_file: &str) -> String {
        match self {
            Self::Node => format!("NODE_EXTRA_CA_CERTS or {ca_file}"),
            Self::Java => format!("javax.net.ssl.trustStore or {ca_file}"),
            Self::ConfigKeys | Self::Flags | Self::Rust | Self::Python | Self::Go => ca_file.to_owned(),
        }
    }

    /// Returns the end of an error, which says why `variables` were ignored. It is empty if there are none.
    ///
    /// They belong to the server whose address is in `urls_variable`.
    #[must_use]
    pub fn ignored_note(self, variables: &[&str], urls_variable: &str) -> String {
        let subject = match variables {
            [] => return String::new(),
            [variable] => format!("{variable} was"),
            several => format!("{} were", several.join(" and ")),
        };
        let source = if self == Self::Flags { "a flag" } else { "the code" };
        format!("; {subject} ignored, because the address is from {source}, not from {urls_variable}")
    }
}

fn camel_case(snake_case: &str) -> String {
    let mut words = snake_case.split('_');
    let mut name = words.next().unwrap_or_default().to_owned();
    for word in words {
        let mut letters = word.chars();
        name.extend(letters.next().map(|initial| initial.to_ascii_uppercase()));
        name.extend(letters);
    }
    name
}

/// Capitalizes each word, and the whole of an initialism.
fn go_case(snake_case: &str) -> String {
    let capitalize = |word: &str| match word {
        "ca" | "id" | "tls" => word.to_ascii_uppercase(),
        _ => camel_case(&format!("_{word}")),
    };
    snake_case.split('_').map(capitalize).collect()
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
    Insecure,
    NodeMappings,
    ConnectTimeout,
    /// A setting that has only this name.
    Other(&'static str),
}

impl Setting {
    /// The variable with the URLs, which are separated by commas.
    pub const URLS_VARIABLE: &str = "RSC_REDIS_URL";
    /// The settings that have an environment variable.
    pub const VARIABLES: [(Setting, &str); 7] = [
        (Self::Urls, Self::URLS_VARIABLE),
        (Self::Mode, "RSC_REDIS_MODE"),
        (Self::SentinelMaster, "RSC_REDIS_SENTINEL_MASTER"),
        (Self::Username, "RSC_REDIS_USERNAME"),
        (Self::Password, "RSC_REDIS_PASSWORD"),
        (Self::PasswordFile, "RSC_REDIS_PASSWORD_FILE"),
        (Self::CaFile, "RSC_REDIS_CA_FILE"),
    ];

    /// Returns the setting's environment variable, if it has one.
    #[must_use]
    pub fn variable(self) -> Option<&'static str> {
        self.variable_index().map(|index| Self::VARIABLES[index].1)
    }

    fn variable_index(self) -> Option<usize> {
        Self::VARIABLES.iter().position(|(setting, _)| *setting == self)
    }

    /// Returns the setting's key in the coordinator's configuration.
    #[must_use]
    pub fn config_key(self) -> &'static str {
        self.spellings().0
    }

    /// Returns the configuration key, the flag, the Rust field and the argument of Python's `RedisSettings`.
    fn spellings(self) -> (&'static str, &'static str, &'static str, &'static str) {
        match self {
            Self::Mode => ("redis.mode", "--redis-mode", "ConnectionSettings::mode", "mode"),
            Self::SentinelMaster => (
                "redis.sentinel-master",
                "--sentinel-master",
                "RedisMode::Sentinel::master",
                "sentinel_master",
            ),
            Self::Urls => ("redis.urls", "--redis-url", "ConnectionSettings::urls", "urls"),
            Self::Username => {
                ("redis.username", "--redis-username", "ConnectionSettings::username", "username")
            }
            Self::Password => {
                ("redis.password", "--redis-password", "ConnectionSettings::password", "password")
            }
            Self::PasswordFile => (
                "redis.password-file",
                "--redis-password-file",
                "ConnectionSettings::password_file",
                "password_file",
            ),
            Self::Database => (
                "the database in redis.urls",
                "the database in --redis-url",
                "ConnectionSettings::database",
                "database",
            ),
            Self::CaFile => ("redis.tls.ca-file", "--redis-ca-file", "TlsSettings::ca_file", "ca_file"),
            Self::CertificateFile => (
                "redis.tls.certificate-file",
                "--redis-certificate-file",
                "TlsSettings::certificate_file",
                "certificate_file",
            ),
            Self::KeyFile => ("redis.tls.key-file", "--redis-key-file", "TlsSettings::key_file", "key_file"),
            Self::ServerName => {
                ("redis.tls.server-name", "--redis-server-name", "TlsSettings::server_name", "server_name")
            }
            Self::Insecure => {
                ("redis.tls.insecure", "--redis-tls-insecure", "TlsSettings::insecure", "tls_insecure")
            }
            Self::NodeMappings => (
                "redis.node-mappings",
                "--redis-node-mapping",
                "ConnectionSettings::node_mappings",
                "node_mappings",
            ),
            Self::ConnectTimeout => (
                "redis.connect-timeout",
                "--redis-connect-timeout",
                "ConnectionSettings::connect_timeout",
                "connect_timeout",
            ),
            Self::Other(name) => (name, name, name, name),
        }
    }
}

/// The names of one client's Redis settings: that of its variable or of its option for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SettingNames {
    pub(crate) style: NameStyle,
    /// A bit for each of [`Setting::VARIABLES`], which is set if the variable names the setting.
    variables: u8,
    /// Likewise, for the variables that are set but belong to another address.
    ignored: u8,
}

impl SettingNames {
    /// The keys of the coordinator's configuration.
    pub const CONFIG_KEYS: Self = Self::new(NameStyle::ConfigKeys);

    /// Names every setting after its option in `style`.
    #[must_use]
    pub const fn new(style: NameStyle) -> Self {
        SettingNames { style, variables: 0, ignored: 0 }
    }

    /// Names `setting` after its variable from now on, if it has one.
    pub fn use_variable(&mut self, setting: Setting) {
        if let Some(index) = setting.variable_index() {
            self.variables |= 1 << index;
        }
    }

    /// Makes the errors about `setting` say that its variable is set, but was ignored.
    pub fn ignore_variable(&mut self, setting: Setting) {
        if let Some(index) = setting.variable_index() {
            self.ignored |= 1 << index;
        }
    }

    /// Returns the end of an error about `settings`, which is empty unless one of their variables was ignored.
    pub(super) fn ignored_note(self, settings: &[Setting]) -> String {
        let mut ignored = Vec::new();
        for (index, (setting, variable)) in Setting::VARIABLES.into_iter().enumerate() {
            // Hints name only the password, which can also be in a file.
            let in_hints = if setting == Setting::PasswordFile { Setting::Password } else { setting };
            if settings.contains(&in_hints) && self.ignored & (1 << index) != 0 {
                ignored.push(variable);
            }
        }
        self.style.ignored_note(&ignored, Setting::URLS_VARIABLE)
    }

    fn variable(self, setting: Setting) -> Option<&'static str> {
        let index = setting.variable_index()?;
        setting.variable().filter(|_| self.variables & (1 << index) != 0)
    }

    /// Returns the name of `setting`.
    #[must_use]
    pub fn name(self, setting: Setting) -> String {
        if let Some(variable) = self.variable(setting) {
            return variable.to_owned();
        }
        if let Some(urls) = self.variable(Setting::Urls).filter(|_| setting == Setting::Database) {
            return format!("the database in {urls}");
        }
        let (key, flag, field, argument) = setting.spellings();
        match (self.style, setting) {
            (NameStyle::ConfigKeys, _) => key.to_owned(),
            (NameStyle::Flags, _) => flag.to_owned(),
            (NameStyle::Rust, _) => field.to_owned(),
            // The option is either a URL, or an object that starts with the URLs.
            (_, Setting::Urls) => self.style.option("redis"),
            (NameStyle::Python, _) => argument.to_owned(),
            (NameStyle::Go, _) => format!("RedisSettings.{}", go_case(argument)),
            (NameStyle::Node | NameStyle::Java, _) => format!("redis.{}", camel_case(argument)),
        }
    }

    /// Returns the words for `setting` in a hint.
    pub(super) fn in_hint(self, setting: Setting) -> String {
        let name = self.name(setting);
        match setting {
            // In a sentence, `redis` alone would mean the server.
            Setting::Urls if name == "redis" => "the redis URL".to_owned(),
            Setting::CaFile => self.style.trust_settings(&name),
            _ => name,
        }
    }
}
