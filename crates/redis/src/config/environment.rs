//! The `RSC_REDIS_*` environment variables, which every command and client accepts.

use std::env;
use std::path::PathBuf;

use super::settings::{ConnectionSettings, RedisMode};
use super::tls::TlsSettings;
use crate::error::{InvalidValue, Setting, SettingNameStyle, SettingsError};

/// The values of the `RSC_REDIS_*` variables. It has no `Debug`, because it holds passwords.
#[derive(Clone, Default)]
#[expect(missing_docs, reason = "the fields are named after the variables")]
pub struct RedisVariables {
    pub urls: Vec<String>,
    pub mode: Option<String>,
    pub sentinel_master: Option<String>,
    pub username: Option<String>,
    pub password: Option<String>,
    pub password_file: Option<PathBuf>,
    pub ca_file: Option<PathBuf>,
}

impl RedisVariables {
    /// The settings that have a variable. [`SettingNameStyle::Environment`] gives its name.
    pub const SETTINGS: [Setting; 7] = [
        Setting::Urls,
        Setting::Mode,
        Setting::SentinelMaster,
        Setting::Username,
        Setting::Password,
        Setting::PasswordFile,
        Setting::CaFile,
    ];

    /// Reads the environment. An empty variable counts as unset.
    ///
    /// # Errors
    /// Fails if a value is not UTF-8.
    pub fn read() -> Result<Self, SettingsError> {
        Ok(RedisVariables {
            urls: variable(Setting::Urls)?.as_deref().map(split_urls).unwrap_or_default(),
            mode: variable(Setting::Mode)?,
            sentinel_master: variable(Setting::SentinelMaster)?,
            username: variable(Setting::Username)?,
            password: variable(Setting::Password)?,
            password_file: variable(Setting::PasswordFile)?.map(PathBuf::from),
            ca_file: variable(Setting::CaFile)?.map(PathBuf::from),
        })
    }

    /// Converts the values to settings whose errors use `name_style`.
    ///
    /// # Errors
    /// Fails if there is no URL, or if the mode is unknown or disagrees with the master's name.
    pub fn into_settings(self, name_style: SettingNameStyle) -> Result<ConnectionSettings, SettingsError> {
        let invalid = |setting, problem| SettingsError::Invalid { setting, problem, name_style };
        if self.urls.is_empty() {
            return Err(invalid(Setting::Urls, InvalidValue::NoUrl));
        }
        let mode = match (self.mode.as_deref().unwrap_or("standalone"), self.sentinel_master) {
            ("standalone", None) => RedisMode::Standalone,
            ("cluster", None) => RedisMode::Cluster,
            ("sentinel", Some(master)) => RedisMode::Sentinel { master },
            ("standalone" | "cluster" | "sentinel", _) => {
                return Err(invalid(Setting::SentinelMaster, InvalidValue::SentinelMaster));
            }
            _ => return Err(invalid(Setting::Mode, InvalidValue::Mode)),
        };
        Ok(ConnectionSettings {
            mode,
            urls: self.urls,
            username: self.username,
            password: self.password,
            password_file: self.password_file,
            tls: TlsSettings { ca_file: self.ca_file, ..TlsSettings::default() },
            name_style,
            ..ConnectionSettings::new("")
        })
    }
}

impl ConnectionSettings {
    /// Reads the settings from the environment.
    ///
    /// `RSC_REDIS_URL` is required, and separates several URLs with commas. The other variables are
    /// `RSC_REDIS_MODE`, `RSC_REDIS_SENTINEL_MASTER`, `RSC_REDIS_USERNAME`, `RSC_REDIS_PASSWORD`,
    /// `RSC_REDIS_PASSWORD_FILE` and `RSC_REDIS_CA_FILE`.
    ///
    /// # Errors
    /// Names the variable that is missing or invalid.
    pub fn from_env() -> Result<Self, SettingsError> {
        RedisVariables::read()?.into_settings(SettingNameStyle::Environment)
    }
}

fn variable(setting: Setting) -> Result<Option<String>, SettingsError> {
    let name_style = SettingNameStyle::Environment;
    let value = env::var_os(setting.name(name_style)).filter(|value| !value.is_empty());
    let text = value.map(|value| value.into_string()).transpose();
    text.map_err(|_| SettingsError::Invalid { setting, problem: InvalidValue::NotUtf8, name_style })
}

/// Splits a comma-separated list of URLs.
///
/// Only a comma before a scheme separates, so a password can contain commas.
#[must_use]
pub fn split_urls(list: &str) -> Vec<String> {
    let mut urls: Vec<String> = Vec::new();
    for part in list.split(',') {
        match urls.last_mut() {
            Some(url) if !part.contains("://") => url.extend([",", part]),
            _ => urls.push(part.trim_start().to_owned()),
        }
    }
    urls
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_only_before_a_scheme() {
        assert_eq!(split_urls("redis://:a,b@one, redis://two"), ["redis://:a,b@one", "redis://two"]);
    }

    #[test]
    fn errors_name_the_variable() {
        for (mode, master, expected) in [
            (Some("ring"), None, "RSC_REDIS_MODE: "),
            (Some("sentinel"), None, "RSC_REDIS_SENTINEL_MASTER: "),
            (None, Some("main"), "RSC_REDIS_SENTINEL_MASTER: "),
        ] {
            let variables = RedisVariables {
                urls: split_urls("redis://a"),
                mode: mode.map(str::to_owned),
                sentinel_master: master.map(str::to_owned),
                ..RedisVariables::default()
            };
            let error = variables.into_settings(SettingNameStyle::Environment).unwrap_err();
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }
}
