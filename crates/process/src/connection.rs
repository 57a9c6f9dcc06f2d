//! Flags for connecting to coordinators and Redis.

use std::ffi::OsStr;
use std::path::PathBuf;

use clap::Args;
use rsc_client::group::{Group, GroupBuilder};
use rsc_client::{
    ConnectionSettings, Credentials, RedisUrl, RedisVariables, SettingNameStyle, SettingsError, split_urls,
};

use crate::args::UsageError;

/// The heading of [`ConnectionArguments`] in grouped help.
pub const CONNECTION: &str = "Connection";
/// The environment variable with the password of `--user`.
pub const PASSWORD_ENV: &str = "RSC_PASSWORD";
const DEFAULT_REDIS_URL: &str = "redis://127.0.0.1:6379";

/// Returns the password in [`PASSWORD_ENV`], unless it is unset or empty.
pub fn password_from_env() -> Option<String> {
    std::env::var(PASSWORD_ENV).ok().filter(|password| !password.is_empty())
}

/// Coordinator connection flags.
#[derive(Args, Clone, Debug)]
pub struct CoordinatorArguments {
    /// Coordinator URL; repeat the flag or separate with commas for several instances
    #[arg(
        long = "coordinator",
        value_name = "URL",
        env = "RSC_COORDINATOR",
        value_delimiter = ',',
        default_value = "http://127.0.0.1:8080"
    )]
    pub coordinators: Vec<String>,
    /// PEM file of CAs trusted for https:// coordinators [default: system roots]
    #[arg(long, value_name = "FILE", env = "RSC_COORDINATOR_CA_FILE")]
    pub coordinator_ca_file: Option<PathBuf>,
    /// Bearer token for the coordinator
    #[arg(long, value_name = "TOKEN", env = "RSC_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
}

/// Coordinator and Redis connection flags.
#[derive(Args, Clone, Debug)]
pub struct ConnectionArguments {
    /// Where the coordinators are.
    #[command(flatten)]
    pub coordinator: CoordinatorArguments,
    /// Log in as this user, with the password in RSC_PASSWORD, and renew the token automatically
    /// [default: RSC_USER, unless there is a token]
    #[arg(long, value_name = "NAME", conflicts_with = "token_file")]
    user: Option<String>,
    /// File with a bearer token; it is read again every minute and when the token is rejected
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Redis URL, such as redis://user:password@host:6379/0; repeat the flag or separate with commas for
    /// several nodes [default: redis://127.0.0.1:6379] [env: RSC_REDIS_URL]
    #[arg(long = "redis-url", value_name = "URL")]
    redis_urls: Vec<String>,
    /// Redis deployment mode [default: standalone] [env: RSC_REDIS_MODE]
    #[arg(long, value_name = "MODE", value_parser = ["standalone", "cluster", "sentinel"])]
    redis_mode: Option<String>,
    /// Redis username; overrides the one in the URL [env: RSC_REDIS_USERNAME]
    #[arg(long, value_name = "NAME")]
    redis_username: Option<String>,
    /// Redis password; overrides the one in the URL [env: RSC_REDIS_PASSWORD]
    #[arg(long, value_name = "PASSWORD")]
    redis_password: Option<String>,
    /// File with the Redis password; it is read again for every new connection
    /// [env: RSC_REDIS_PASSWORD_FILE]
    #[arg(long, value_name = "FILE")]
    redis_password_file: Option<PathBuf>,
    /// Accept any certificate from a rediss:// server, which lets an attacker pose as it
    #[arg(long)]
    redis_tls_insecure: bool,
    /// PEM file of CAs trusted for rediss:// [default: system roots] [env: RSC_REDIS_CA_FILE]
    #[arg(long, value_name = "FILE")]
    redis_ca_file: Option<PathBuf>,
    /// PEM file with the client certificate for rediss://
    #[arg(long, value_name = "FILE", requires = "redis_key_file")]
    redis_certificate_file: Option<PathBuf>,
    /// PEM file with the client certificate's private key
    #[arg(long, value_name = "FILE", requires = "redis_certificate_file")]
    redis_key_file: Option<PathBuf>,
    /// Name of the master monitored by Sentinel [env: RSC_REDIS_SENTINEL_MASTER]
    #[arg(long, value_name = "NAME")]
    sentinel_master: Option<String>,
}

/// A TLS flag was given, but no URL uses TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsFlagError {
    /// No coordinator URL starts with `https://`.
    #[error("--coordinator-ca-file requires an https:// URL in --coordinator")]
    Coordinator,
    /// No Redis URL starts with `rediss://`.
    #[error(
        "--redis-ca-file, RSC_REDIS_CA_FILE, --redis-certificate-file, --redis-key-file and \
         --redis-tls-insecure require a rediss:// URL"
    )]
    Redis,
}

/// Returns whether an argument was given as a flag rather than taken from `variable`.
fn is_from_flag(value: Option<impl AsRef<OsStr>>, variable: &str) -> bool {
    value.is_some_and(|value| std::env::var_os(variable).as_deref() != Some(value.as_ref()))
}

/// Returns the credentials of `user`, who was named by the flag or variable `source`.
fn login(source: &str, user: &str) -> Result<Credentials, UsageError> {
    let missing = || UsageError::new(format!("{source} needs a password: set {PASSWORD_ENV}"));
    Ok(Credentials::login(user, password_from_env().ok_or_else(missing)?))
}

impl CoordinatorArguments {
    /// Returns whether the token comes from `--token`. Other flags override only `RSC_TOKEN`.
    pub fn has_token_flag(&self) -> bool {
        is_from_flag(self.token.as_ref(), "RSC_TOKEN")
    }

    /// Returns the user in `RSC_USER`, unless it is unset or empty.
    ///
    /// If `RSC_COORDINATOR` is set, the user belongs to those coordinators. The password is then
    /// never sent to another one that `--coordinator` names.
    pub fn user_from_env(&self) -> Option<String> {
        let is_for_other_coordinators = std::env::var("RSC_COORDINATOR").is_ok_and(|listed| {
            let is_listed = |url: &String| listed.split(',').any(|listed_url| listed_url == url);
            !self.coordinators.iter().all(is_listed)
        });
        if is_for_other_coordinators {
            return None;
        }
        std::env::var("RSC_USER").ok().filter(|user| !user.is_empty())
    }

    /// Rejects a CA file without an `https://` URL, because the user evidently expects TLS.
    pub fn check(&self) -> Result<(), TlsFlagError> {
        // The environment variable may be set for other invocations, so it is not an error.
        let from_flag = is_from_flag(self.coordinator_ca_file.as_ref(), "RSC_COORDINATOR_CA_FILE");
        let is_https = |url: &String| url.to_lowercase().starts_with("https://");
        if from_flag && !self.coordinators.iter().any(is_https) {
            return Err(TlsFlagError::Coordinator);
        }
        Ok(())
    }
}

impl ConnectionArguments {
    /// Rejects TLS flags without a TLS URL, because the user evidently expects encryption.
    pub fn check(&self) -> Result<(), TlsFlagError> {
        // An invalid variable is reported when the client starts.
        let redis = self.redis_values().unwrap_or_default();
        let redis_tls_files = [&redis.ca_file, &self.redis_certificate_file, &self.redis_key_file];
        let expects_tls = self.redis_tls_insecure || redis_tls_files.iter().any(|file| file.is_some());
        // An invalid URL gets a more precise error when the client starts.
        let is_plaintext = |url: &String| url.parse::<RedisUrl>().is_ok_and(|url| !url.is_tls());
        if expects_tls && !redis.urls.is_empty() && redis.urls.iter().all(is_plaintext) {
            return Err(TlsFlagError::Redis);
        }
        self.coordinator.check()
    }

    /// Returns the credentials for the coordinator. The flags override `RSC_TOKEN`, which overrides
    /// `RSC_USER`.
    pub fn credentials(&self) -> Result<Credentials, UsageError> {
        let token = self.coordinator.token.as_deref();
        if self.coordinator.has_token_flag() && (self.user.is_some() || self.token_file.is_some()) {
            return Err(UsageError::new("--token cannot be used with --user or --token-file".to_owned()));
        }
        Ok(match (&self.user, &self.token_file, token) {
            (Some(user), ..) => login("--user", user)?,
            (None, Some(path), _) => Credentials::token_file(path),
            (None, None, Some(token)) => Credentials::token(token),
            (None, None, None) => match self.coordinator.user_from_env() {
                Some(user) => login("RSC_USER", &user)?,
                None => Credentials::default(),
            },
        })
    }

    /// Returns a builder with the coordinators and their credentials, but without a stream and a group.
    pub fn group_builder(&self) -> Result<GroupBuilder, UsageError> {
        let mut builder = Group::builder().credentials(self.credentials()?);
        for url in &self.coordinator.coordinators {
            builder = builder.coordinator(url);
        }
        if let Some(path) = &self.coordinator.coordinator_ca_file {
            builder = builder.coordinator_ca_file(path);
        }
        Ok(builder)
    }

    /// Returns the Redis settings. `client_name` appears in `CLIENT LIST`.
    pub fn redis(&self, client_name: &str) -> Result<ConnectionSettings, UsageError> {
        let settings =
            self.redis_values().and_then(|values| values.into_settings(SettingNameStyle::CliFlags));
        let mut settings = settings.map_err(|error| UsageError::new(error.to_string()))?;
        client_name.clone_into(&mut settings.client_name);
        settings.tls.certificate_file.clone_from(&self.redis_certificate_file);
        settings.tls.key_file.clone_from(&self.redis_key_file);
        settings.tls.insecure = self.redis_tls_insecure;
        Ok(settings)
    }

    /// Returns the `RSC_REDIS_*` variables, each overridden by its flag.
    ///
    /// If `RSC_REDIS_URL` is set, the other variables belong to those servers. The password is then
    /// never sent to another one that `--redis-url` names.
    fn redis_values(&self) -> Result<RedisVariables, SettingsError> {
        let flag_urls: Vec<String> = self.redis_urls.iter().flat_map(|list| split_urls(list)).collect();
        let mut environment = RedisVariables::read()?;
        if !environment.urls.is_empty() && !flag_urls.iter().all(|url| environment.urls.contains(url)) {
            environment = RedisVariables::default();
        }
        let urls = [flag_urls, environment.urls].into_iter().find(|urls| !urls.is_empty());
        Ok(RedisVariables {
            urls: urls.unwrap_or_else(|| vec![DEFAULT_REDIS_URL.to_owned()]),
            mode: self.redis_mode.clone().or(environment.mode),
            sentinel_master: self.sentinel_master.clone().or(environment.sentinel_master),
            username: self.redis_username.clone().or(environment.username),
            password: self.redis_password.clone().or(environment.password),
            password_file: self.redis_password_file.clone().or(environment.password_file),
            ca_file: self.redis_ca_file.clone().or(environment.ca_file),
        })
    }
}
