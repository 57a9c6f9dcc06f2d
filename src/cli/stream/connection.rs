//! Flags that say where coordinators and Redis are.

use std::path::PathBuf;

use clap::{Args, CommandFactory};
use rsc_client::{ConnectionSettings, RedisMode, SettingNameStyle, TlsSettings};

/// Where coordinators are, and the token with which they are asked.
#[derive(Args, Clone, Debug)]
pub(crate) struct CoordinatorArguments {
    /// A coordinator; repeat it to name several instances. In RSC_COORDINATOR they are separated by commas
    #[arg(
        long = "coordinator",
        value_name = "URL",
        env = "RSC_COORDINATOR",
        value_delimiter = ',',
        default_value = "http://127.0.0.1:8080"
    )]
    pub(crate) coordinators: Vec<String>,
    /// PEM file with the authorities that are trusted for https:// coordinators [default: those of the operating system]
    #[arg(long, value_name = "FILE", env = "RSC_COORDINATOR_CA_FILE")]
    pub(crate) coordinator_ca_file: Option<PathBuf>,
    /// Bearer token for the coordinator, if it asks for one
    #[arg(long, value_name = "TOKEN", env = "RSC_TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
}

/// Where coordinators and Redis are, and who asks.
#[derive(Args, Clone, Debug)]
pub(crate) struct ConnectionArguments {
    #[command(flatten)]
    pub(crate) coordinator: CoordinatorArguments,
    /// Redis server, such as redis://user:password@host:6379/0; repeat it to name several
    #[arg(long = "redis-url", value_name = "URL", default_value = "redis://127.0.0.1:6379")]
    redis_urls: Vec<String>,
    /// Kind of Redis deployment
    #[arg(long, value_name = "MODE", default_value = "standalone", value_parser = ["standalone", "cluster", "sentinel"])]
    redis_mode: String,
    /// User on the Redis servers; goes before the one in the URL
    #[arg(long, value_name = "NAME", env = "RSC_REDIS_USERNAME")]
    redis_username: Option<String>,
    /// Password on the Redis servers; goes before the one in the URL
    #[arg(long, value_name = "PASSWORD", env = "RSC_REDIS_PASSWORD", hide_env_values = true)]
    redis_password: Option<String>,
    /// PEM file with the authorities that are trusted for rediss:// [default: those of the operating system]
    #[arg(long, value_name = "FILE")]
    redis_ca_file: Option<PathBuf>,
    /// PEM file with our own certificate for rediss://
    #[arg(long, value_name = "FILE", requires = "redis_key_file")]
    redis_certificate_file: Option<PathBuf>,
    /// PEM file with the key of that certificate
    #[arg(long, value_name = "FILE", requires = "redis_certificate_file")]
    redis_key_file: Option<PathBuf>,
    /// The name under which sentinels know the master
    #[arg(long, value_name = "NAME", required_if_eq("redis_mode", "sentinel"))]
    sentinel_master: Option<String>,
}

/// Ends the process with a usage error of the subcommand that runs.
fn conflict(text: &str) -> ! {
    let mut command = crate::cli::Cli::command();
    command.build();
    let name = std::env::args().nth(1).unwrap_or_default();
    let command = command.find_subcommand(&name).cloned().unwrap_or(command);
    command.clone().error(clap::error::ErrorKind::ArgumentConflict, text).exit()
}

impl CoordinatorArguments {
    /// Ends the process with a usage error when an authority is named and no address uses TLS: whoever names one believes that it does.
    pub(crate) fn check(&self) {
        // The environment may keep what this start does not need.
        let from_flag =
            self.coordinator_ca_file.is_some() && std::env::var_os("RSC_COORDINATOR_CA_FILE").is_none();
        let is_https = |url: &String| url.to_lowercase().starts_with("https://");
        if from_flag && !self.coordinators.iter().any(is_https) {
            conflict("--coordinator-ca-file needs TLS: write https:// in --coordinator");
        }
    }
}

impl ConnectionArguments {
    /// Ends the process with a usage error when options of TLS are given and no address uses it: whoever gives them believes that it does.
    pub(crate) fn check(&self) {
        let redis_tls_files = [&self.redis_ca_file, &self.redis_certificate_file, &self.redis_key_file];
        if redis_tls_files.iter().any(|file| file.is_some())
            && !self.redis_urls.iter().any(|url| url.starts_with("rediss://"))
        {
            conflict(
                "--redis-ca-file, --redis-certificate-file and --redis-key-file need TLS: write rediss:// in --redis-url",
            );
        }
        self.coordinator.check();
    }

    /// How Redis is reached; `client_name` is shown by `CLIENT LIST`.
    pub(crate) fn redis(&self, client_name: &str) -> ConnectionSettings {
        let mode = match self.redis_mode.as_str() {
            "cluster" => RedisMode::Cluster,
            "sentinel" => RedisMode::Sentinel { master: self.sentinel_master.clone().unwrap_or_default() },
            _ => RedisMode::Standalone,
        };
        ConnectionSettings {
            mode,
            urls: self.redis_urls.clone(),
            client_name: client_name.to_owned(),
            username: self.redis_username.clone(),
            password: self.redis_password.clone(),
            tls: TlsSettings {
                ca_file: self.redis_ca_file.clone(),
                certificate_file: self.redis_certificate_file.clone(),
                key_file: self.redis_key_file.clone(),
                ..TlsSettings::default()
            },
            name_style: SettingNameStyle::CliFlags,
            ..ConnectionSettings::new("")
        }
    }
}
