//! Merges defaults, file, environment and flags; later layers win.
//!
//! figment merges the layers and tracks where each value came from. Its own providers are not
//! used, because values are parsed by the type of their key: the password `007` must not become 7.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use figment::error::{Error as FigmentError, Kind};
use figment::value::{Dict, Map, Value};
use figment::{Figment, Metadata, Profile, Provider};
use rsc_client::NameStyle;
use rsc_client::connection::{Caller, CallerKind, Connection, ConnectionOptions, RedisOptions, Variables};
use rsc_io::text_input::{self, MAX_FILE_BYTES};
use rsc_redis::{Setting, split_urls};

use super::error::{Origin, one_line};
use super::keys::{self, KeyKind};
use super::{Config, ConfigError, validate};

/// Where configuration is read from, besides the built-in defaults.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources {
    /// The file named by `--config`.
    pub(crate) file: Option<PathBuf>,
    /// Environment variables. Only `RSC_<SECTION>__<KEY>` and the clients' `RSC_REDIS_*` are used.
    pub(crate) environment: Vec<(OsString, OsString)>,
    pub(crate) flags: Vec<Flag>,
    /// Whether `--insecure` was given.
    pub(crate) insecure: bool,
}

/// A command-line flag that sets a configuration key.
#[derive(Clone, Debug)]
pub(crate) struct Flag {
    /// The flag's name, such as `--listen`.
    pub(crate) name: &'static str,
    /// The dotted key it sets.
    pub(crate) key: &'static str,
    pub(crate) value: Value,
}

/// A validated configuration and its sources.
#[derive(Clone, Debug)]
pub(crate) struct LoadedConfig {
    pub(crate) config: Config,
    /// Human-readable names of the layers that were merged, in order.
    pub(crate) layers: Vec<String>,
    /// Whether there is no file, and nothing else names a Redis server.
    pub(crate) is_unconfigured: bool,
}

/// Reads, merges and validates the configuration.
///
/// Each layer must parse on its own, even if a later layer overrides it. Relations between keys are
/// checked on the merged result.
///
/// # Errors
/// Returns the first problem found.
pub(crate) fn load(sources: &Sources) -> Result<LoadedConfig, ConfigError> {
    let defaults = Layer::defaults()?;
    let base = Figment::from(&defaults);
    let mut layers = vec![defaults];
    if let Some(path) = &sources.file {
        layers.push(file_layer(&base, path)?);
    }
    let first_variable = layers.len();
    let mut environment = sources.environment.clone();
    // Sort, so that the reported error is deterministic.
    environment.sort_unstable();
    for (name, value) in environment {
        layers.extend(environment_layer(&base, name, value)?);
    }
    // The clients' variables would otherwise override the coordinator's own account.
    let names_redis = layers.iter().skip(1).any(|layer| Figment::from(layer).contains("redis.urls"));
    // Nothing overrides flags, so extracting the merged result also validates them.
    layers.extend(
        sources
            .flags
            .iter()
            .map(|flag| Layer::for_key(Origin::Flag(flag.name), flag.key, flag.value.clone())),
    );
    if !names_redis {
        // With their URL, the clients' variables override the file. Without it, they only complete the file.
        let has_url = sources
            .environment
            .iter()
            .any(|(name, value)| name == Setting::URLS_VARIABLE && !value.is_empty());
        let position = if has_url { first_variable } else { 1 };
        let variables = client_layers(&base, &layers[position..], &sources.environment)?;
        layers.splice(position..position, variables);
    }

    let merged = layers.iter().skip(1).fold(base, |merged, layer| merged.merge(layer));
    let mut config: Config =
        merged.extract().map_err(|error| ConfigError::from_figment(error, "merged configuration"))?;
    config.insecure = sources.insecure;
    let origin = |key: &str| {
        let layer = layers.iter().rfind(|layer| Figment::from(*layer).contains(key));
        layer.map_or(Origin::Default, |layer| layer.origin.clone())
    };
    scale_defaults_to_lease(&mut config, &origin);
    validate::check(&config, &origin)?;
    let is_unconfigured = sources.file.is_none() && origin("redis.urls") == Origin::Default;
    Ok(LoadedConfig {
        config,
        is_unconfigured,
        layers: layers.into_iter().map(|layer| one_line(layer.origin)).collect(),
    })
}

/// Lowers default timeouts to fit the configured lease and mutex TTL, so that setting only a short
/// lease is valid. Explicit values are left unchanged.
fn scale_defaults_to_lease(config: &mut Config, origin: &dyn Fn(&str) -> Origin) {
    let part_of = |whole: Duration, parts: u128| {
        let millis = whole.as_millis() / parts;
        Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX).max(1))
    };
    let lease = config.coordination.member_lease_ttl;
    let command = part_of(lease, 3).min(part_of(config.coordination.mutex_ttl, 2));
    let limits = [
        ("redis.connect-timeout", &mut config.redis.connect_timeout, part_of(lease, 3)),
        ("redis.command-timeout", &mut config.redis.command_timeout, command),
        (
            "coordination.mutex-acquire-timeout",
            &mut config.coordination.mutex_acquire_timeout,
            part_of(lease, 3),
        ),
        ("coordination.tick-interval", &mut config.coordination.tick_interval, part_of(lease, 3)),
    ];
    for (key, value, limit) in limits {
        if origin(key) == Origin::Default {
            *value = (*value).min(limit);
        }
    }
}

/// Values from one source.
struct Layer {
    origin: Origin,
    values: Dict,
}

impl Layer {
    fn defaults() -> Result<Self, ConfigError> {
        let value = Value::serialize(Config::default())
            .map_err(|error| ConfigError::from_figment(error, Origin::Default))?;
        Ok(Layer { origin: Origin::Default, values: value.into_dict().unwrap_or_default() })
    }

    fn for_key(origin: Origin, key: &str, value: Value) -> Self {
        Layer { origin, values: figment::util::nest(key, value).into_dict().unwrap_or_default() }
    }

    /// Checks that the layer deserializes when merged onto `base`.
    fn validate_on(&self, base: &Figment) -> Result<(), ConfigError> {
        self.extract_on(base).map(drop).map_err(|error| ConfigError::from_figment(error, &self.origin))
    }

    fn extract_on(&self, base: &Figment) -> Result<Config, FigmentError> {
        base.clone().merge(self).extract()
    }
}

impl Provider for &Layer {
    fn metadata(&self) -> Metadata {
        Metadata::named(self.origin.to_string())
    }

    fn data(&self) -> Result<Map<Profile, Dict>, FigmentError> {
        Ok(Map::from([(Profile::Default, self.values.clone())]))
    }
}

fn file_layer(base: &Figment, path: &Path) -> Result<Layer, ConfigError> {
    let text = text_input::read_file(path, MAX_FILE_BYTES)
        .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    let mut table: toml::Table = toml::from_str(&text).map_err(|error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        ConfigError::syntax(path, before.matches('\n').count() + 1, error.message())
    })?;
    let origin = Origin::File(path.to_owned());
    check_names(&table, "", &origin)?;
    // Symbolic links stay unresolved, because Kubernetes updates a Secret by replacing their targets.
    let file =
        std::path::absolute(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    resolve_paths(&mut table, file.parent().unwrap_or(&file));
    let value = Value::serialize(&table).map_err(|error| ConfigError::from_figment(error, &origin))?;
    let layer = Layer { origin, values: value.into_dict().unwrap_or_default() };
    layer.validate_on(base)?;
    Ok(layer)
}

/// Resolves relative paths against `directory`. The name of every key with a path ends in `-file`.
fn resolve_paths(table: &mut toml::Table, directory: &Path) {
    for (name, value) in table.iter_mut() {
        match value {
            toml::Value::Table(inner) => resolve_paths(inner, directory),
            toml::Value::String(path) if name.ends_with("-file") && !path.is_empty() => {
                *path = directory.join(path.as_str()).to_string_lossy().into_owned();
            }
            _ => {}
        }
    }
}

/// Rejects unknown keys.
fn check_names(table: &toml::Table, parent: &str, origin: &Origin) -> Result<(), ConfigError> {
    for (name, value) in table {
        let key = if parent.is_empty() { name.clone() } else { format!("{parent}.{name}") };
        let kind = if name.contains('.') { KeyKind::Unknown } else { keys::kind(&key) };
        match (kind, value) {
            (KeyKind::Unknown, _) => return Err(unknown(&key, origin)),
            (KeyKind::Table, toml::Value::Table(inner)) => check_names(inner, &key, origin)?,
            (KeyKind::Table, _) => {
                return Err(ConfigError::key(
                    &key,
                    origin,
                    format!("is a table, not a value; write [{key}]"),
                ));
            }
            (KeyKind::Leaf, toml::Value::Datetime(_)) => {
                return Err(ConfigError::key(
                    &key,
                    origin,
                    "a date is not allowed here; expected a quoted string",
                ));
            }
            (KeyKind::Leaf, _) => {}
        }
    }
    Ok(())
}

fn unknown(key: &str, origin: &Origin) -> ConfigError {
    ConfigError::key(key, origin, format!("unknown key; {}", keys::describe_siblings(key)))
}

/// Builds the layer for one environment variable, or `None` if it is not a configuration variable.
fn environment_layer(base: &Figment, name: OsString, value: OsString) -> Result<Option<Layer>, ConfigError> {
    let name = name.to_string_lossy().into_owned();
    let Some(path) = name.strip_prefix("RSC_").filter(|path| path.contains("__")) else {
        return Ok(None);
    };
    let origin = Origin::Environment(name.clone());
    let Some(key) = keys::from_environment_name(&name) else {
        return Err(unknown(&path.replace("__", ".").replace('_', "-").to_lowercase(), &origin));
    };
    let Ok(text) = value.into_string() else {
        return Err(ConfigError::key(key, origin, "the value is not UTF-8 text"));
    };
    parse_environment_value(base, key, &origin, &text).map(Some)
}

/// Builds a layer for each of the clients' Redis variables that a command would use.
///
/// The `overriding` layers take the place of that command's flags.
fn client_layers(
    base: &Figment,
    overriding: &[Layer],
    environment: &[(OsString, OsString)],
) -> Result<Vec<Layer>, ConfigError> {
    let overrides = overriding.iter().fold(Figment::new(), |merged, layer| merged.merge(layer));
    let redis = RedisOptions {
        urls: overrides.extract_inner(Setting::Urls.config_key()).ok(),
        password: overrides.extract_inner(Setting::Password.config_key()).ok(),
        password_file: overrides.extract_inner(Setting::PasswordFile.config_key()).ok(),
        ..RedisOptions::default()
    };
    let variables =
        environment.iter().map(|(name, value)| (name.to_string_lossy().into_owned(), value.clone()));
    let connection = Connection {
        options: ConnectionOptions { redis: Some(redis), ..ConnectionOptions::default() },
        caller: Caller {
            kind: CallerKind::Command,
            style: NameStyle::Flags,
            variables: Variables::Given(variables.collect()),
            client_name: None,
        },
    };
    let mut layers = Vec::new();
    for (setting, variable) in Setting::VARIABLES {
        let key = setting.config_key();
        let origin = Origin::Environment(variable.to_owned());
        let text =
            connection.redis_variable(setting).map_err(|error| ConfigError::key(key, &origin, error))?;
        let Some(text) = text else { continue };
        let value = if setting == Setting::Urls { Value::from(split_urls(&text)) } else { Value::from(text) };
        let layer = Layer::for_key(origin, key, value);
        layer.validate_on(base)?;
        layers.push(layer);
    }
    Ok(layers)
}

/// Parses an environment value as the type of its key.
///
/// Tries a string first (so `007` stays `007`), then a TOML value (`8`, `true`, `["a", "b"]`), then
/// a comma-separated list.
fn parse_environment_value(
    base: &Figment,
    key: &str,
    origin: &Origin,
    text: &str,
) -> Result<Layer, ConfigError> {
    let as_text = Some(Value::from(text));
    let as_toml = || text.trim().parse::<toml::Value>().ok().and_then(|value| Value::serialize(value).ok());
    let as_list =
        || Some(Value::from(text.split(',').map(|part| part.trim().to_owned()).collect::<Vec<_>>()));
    let mut problem: Option<FigmentError> = None;
    for candidate in [as_text, as_toml(), as_list()].into_iter().flatten() {
        let layer = Layer::for_key(origin.to_owned(), key, candidate);
        match layer.extract_on(base) {
            Ok(_) => return Ok(layer),
            // The type matched, so this error is more useful than a type mismatch.
            Err(error) if !matches!(error.kind, Kind::InvalidType(..)) => {
                return Err(ConfigError::from_figment(error, origin));
            }
            Err(error) => problem = problem.or(Some(error)),
        }
    }
    Err(problem.map_or_else(
        || ConfigError::key(key, origin, "cannot be read"),
        |error| ConfigError::from_figment(error, origin),
    ))
}
