//! Turns a client's options and its parent's `RSC_*` variables into the sidecar's flags, which check the values.
//!
//! A secret is taken from the variables only together with the address that it belongs to, so that it is never
//! sent to a server that an option names.

use std::collections::BTreeMap;

use rsc_client::Credentials;
use serde::Deserialize;

use super::frames::Failure;

/// An option for a connection, whose flag does not follow from its name.
struct ConnectionOption {
    name: &'static str,
    flag: &'static str,
    variable: Option<&'static str>,
}

const fn option(name: &'static str, flag: &'static str, variable: Option<&'static str>) -> ConnectionOption {
    ConnectionOption { name, flag, variable }
}

const CONNECTION_OPTIONS: [ConnectionOption; 15] = [
    option("coordinator", "--coordinator", Some("RSC_COORDINATOR")),
    option("coordinatorCaFile", "--coordinator-ca-file", Some("RSC_COORDINATOR_CA_FILE")),
    option("credentials.token", "--token", Some("RSC_TOKEN")),
    option("credentials.tokenFile", "--token-file", None),
    option("redis", "--redis-url", None),
    option("redis.urls", "--redis-url", Some("RSC_REDIS_URL")),
    option("redis.mode", "--redis-mode", Some("RSC_REDIS_MODE")),
    option("redis.sentinelMaster", "--sentinel-master", Some("RSC_REDIS_SENTINEL_MASTER")),
    option("redis.username", "--redis-username", Some("RSC_REDIS_USERNAME")),
    option("redis.password", "--redis-password", Some("RSC_REDIS_PASSWORD")),
    option("redis.passwordFile", "--redis-password-file", Some("RSC_REDIS_PASSWORD_FILE")),
    option("redis.caFile", "--redis-ca-file", Some("RSC_REDIS_CA_FILE")),
    option("redis.certificateFile", "--redis-certificate-file", None),
    option("redis.keyFile", "--redis-key-file", None),
    option("redis.tlsInsecure", "--redis-tls-insecure", None),
];

#[derive(Deserialize)]
#[serde(untagged)]
enum OptionValue {
    Switch(bool),
    Text(String),
    List(Vec<String>),
}

/// All that an application has configured for one client.
#[derive(Deserialize)]
pub(super) struct Options {
    /// By their names in the parent, such as `handlerTimeout` and `redis.password`.
    options: BTreeMap<String, OptionValue>,
    variables: BTreeMap<String, String>,
}

/// The option or variable that each flag stands for.
#[derive(Default)]
pub(super) struct OptionNames(BTreeMap<String, String>);

/// The result of [`Options::resolve`].
#[derive(Default)]
pub(super) struct Resolved {
    pub(super) flags: Vec<String>,
    /// It has no flag, because a command line must not contain a password.
    pub(super) login: Option<Credentials>,
    /// Whether there is no connection setting at all, so that the flags' default addresses apply.
    pub(super) uses_defaults: bool,
    pub(super) names: OptionNames,
}

impl OptionNames {
    /// Replaces the flags in an error with the names that the application has used.
    pub(super) fn rename(&self, error: &str) -> String {
        // In this order, a flag comes before those that it begins with.
        self.0.iter().rev().fold(error.to_owned(), |text, (flag, name)| text.replace(flag, name))
    }
}

impl Resolved {
    fn add(&mut self, flag: &str, name: &str, value: &str) {
        self.flags.push(format!("{flag}={value}"));
        self.names.0.insert(flag.to_owned(), name.to_owned());
    }

    fn add_option(&mut self, name: &str, value: &OptionValue) -> Result<(), Failure> {
        let flag = flag_of(name);
        match value {
            OptionValue::Text(text) => self.add(&flag, name, text),
            OptionValue::List(urls) if urls.is_empty() => {
                return Err(invalid(format!("{name}: a URL is required")));
            }
            OptionValue::List(urls) => urls.iter().for_each(|url| self.add(&flag, name, url)),
            // It is the only switch that is on by default.
            OptionValue::Switch(is_on) if name == "will" => {
                self.flags.extend((!is_on).then(|| "--no-will".into()))
            }
            OptionValue::Switch(is_on) => self.flags.extend(is_on.then_some(flag)),
        }
        Ok(())
    }
}

impl Options {
    /// `trust_name` is the parent's setting for the CAs that apply without a CA file.
    pub(super) fn resolve(&self, uses_redis: bool, trust_name: Option<&str>) -> Result<Resolved, Failure> {
        let mut resolved = Resolved::default();
        for ConnectionOption { name, flag, variable } in CONNECTION_OPTIONS {
            let from_variable = variable.filter(|_| name.starts_with("redis") && !self.has_option("redis"));
            let unset_name =
                trust_name.filter(|_| flag.ends_with("-ca-file")).or(from_variable).unwrap_or(name);
            resolved.names.0.insert(flag.to_owned(), unset_name.to_owned());
        }
        for (name, value) in &self.options {
            let is_login = matches!(name.as_str(), "credentials.username" | "credentials.password");
            if !is_login && (uses_redis || !name.starts_with("redis")) {
                resolved.add_option(name, value)?;
            }
        }
        if let (Some(OptionValue::Text(username)), Some(OptionValue::Text(password))) =
            (self.options.get("credentials.username"), self.options.get("credentials.password"))
        {
            resolved.login = Some(Credentials::login(username, password));
        }

        // One setting is enough to require all addresses, so that a password never goes to a default address, and
        // a process that is half configured does not use a local server.
        let has_option = ["coordinator", "credentials", "redis"].iter().any(|prefix| self.has_option(prefix));
        let mut variables = CONNECTION_OPTIONS
            .iter()
            .filter_map(|option| option.variable)
            .chain(["RSC_USER", "RSC_PASSWORD"]);
        resolved.uses_defaults = !has_option && variables.all(|name| self.variable(name).is_none());
        if resolved.uses_defaults {
            return Ok(resolved);
        }
        if !self.options.contains_key("coordinator") {
            self.add_coordinator_variables(&mut resolved)?;
        }
        if uses_redis && !self.options.contains_key("redis") && !self.options.contains_key("redis.urls") {
            self.add_redis_variables(&mut resolved)?;
        }
        Ok(resolved)
    }

    fn add_coordinator_variables(&self, resolved: &mut Resolved) -> Result<(), Failure> {
        let urls = self.required_variable("RSC_COORDINATOR", "coordinator")?;
        resolved.add("--coordinator", "RSC_COORDINATOR", urls);
        // Unlike the option, an inherited variable is no mistake beside `http://`.
        let needs_ca_file = urls.to_lowercase().contains("https://") && !self.has_option("coordinatorCaFile");
        if let Some(path) = self.variable("RSC_COORDINATOR_CA_FILE").filter(|_| needs_ca_file) {
            resolved.add("--coordinator-ca-file", "RSC_COORDINATOR_CA_FILE", path);
        }
        if self.has_option("credentials") {
            return Ok(());
        }
        if let Some(token) = self.variable("RSC_TOKEN") {
            resolved.add("--token", "RSC_TOKEN", token);
        } else if let Some(username) = self.variable("RSC_USER") {
            let password = self.required_variable("RSC_PASSWORD", "credentials")?;
            resolved.login = Some(Credentials::login(username, password));
        }
        Ok(())
    }

    fn add_redis_variables(&self, resolved: &mut Resolved) -> Result<(), Failure> {
        if self.has_option("redis") {
            return Err(invalid("redis.urls: a URL is required".to_owned()));
        }
        self.required_variable("RSC_REDIS_URL", "redis")?;
        for option in CONNECTION_OPTIONS.iter().filter(|option| option.name.starts_with("redis")) {
            if let Some(name) = option.variable
                && let Some(value) = self.variable(name)
            {
                resolved.add(option.flag, name, value);
            }
        }
        Ok(())
    }

    fn has_option(&self, prefix: &str) -> bool {
        self.options.keys().any(|name| name.starts_with(prefix))
    }

    /// An empty variable counts as unset.
    fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn required_variable(&self, name: &str, option: &str) -> Result<&str, Failure> {
        self.variable(name).ok_or_else(|| invalid(format!("pass {option}, or set {name}")))
    }
}

fn flag_of(name: &str) -> String {
    if let Some(option) = CONNECTION_OPTIONS.iter().find(|option| option.name == name) {
        return option.flag.to_owned();
    }
    let mut flag = "--".to_owned();
    for letter in name.chars() {
        flag.extend(letter.is_ascii_uppercase().then_some('-'));
        flag.push(letter.to_ascii_lowercase());
    }
    flag
}

fn invalid(message: String) -> Failure {
    Failure::new("ConfigError", message)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn resolve(options: Value, variables: &Value) -> Result<Resolved, String> {
        let options: Options =
            serde_json::from_value(json!({ "options": options, "variables": variables })).unwrap();
        options.resolve(true, None).map_err(|failure| failure.message)
    }

    #[test]
    fn secrets_of_the_environment_go_only_to_its_addresses() {
        let variables = json!({
            "RSC_COORDINATOR": "http://a", "RSC_USER": "app", "RSC_PASSWORD": "secret",
            "RSC_REDIS_URL": "redis://a", "RSC_REDIS_PASSWORD": "secret",
        });
        let own_redis = resolve(json!({ "redis": "redis://b" }), &variables).unwrap();
        assert_eq!(own_redis.flags, ["--redis-url=redis://b", "--coordinator=http://a"]);
        assert!(own_redis.login.is_some());
        let own_coordinator = resolve(json!({ "coordinator": ["http://b"] }), &variables).unwrap();
        assert_eq!(own_coordinator.flags[1..], ["--redis-url=redis://a", "--redis-password=secret"]);
        assert!(own_coordinator.login.is_none());
        assert_eq!(
            own_coordinator.names.rename("--coordinator, --redis-username"),
            "coordinator, RSC_REDIS_USERNAME"
        );
        assert!(resolve(json!({ "redis.password": "other" }), &variables).is_err());
    }

    #[test]
    fn any_connection_setting_rules_out_the_default_addresses() {
        assert!(resolve(json!({ "concurrency": "2" }), &json!({ "RSC_TOKEN": "" })).unwrap().uses_defaults);
        for (options, variables) in [
            (json!({ "credentials.token": "secret" }), json!({})),
            (json!({ "redis": "redis://a" }), json!({})),
            (json!({}), json!({ "RSC_PASSWORD": "secret" })),
            (json!({}), json!({ "RSC_REDIS_URL": "redis://a" })),
        ] {
            assert_eq!(
                resolve(options, &variables).err().unwrap(),
                "pass coordinator, or set RSC_COORDINATOR"
            );
        }
    }
}
