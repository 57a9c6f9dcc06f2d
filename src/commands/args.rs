//! Flags that override the configuration file.

use std::path::PathBuf;

use clap::Args;
use rsc_redis::split_urls;

use crate::config::{Flag, Sources};

/// Server flags. They override `RSC_<SECTION>__<KEY>` variables, the file and the defaults.
///
/// Values are kept as strings so that the configuration loader validates all sources alike.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ConfigArguments {
    #[command(flatten)]
    store: StoreArguments,
    /// HTTP listen address, such as 127.0.0.1:8080; port 0 picks a free port
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
    /// Serve without authentication, on loopback addresses only
    #[arg(long)]
    insecure: bool,
}

/// Flags that locate the metadata store, shared by the server and the maintenance commands.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct StoreArguments {
    /// Configuration file (TOML)
    #[arg(long, env = "RSC_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Metadata store: redis or memory
    #[arg(long, value_name = "TYPE")]
    store: Option<String>,
    /// Redis server, such as redis://user:password@host:6379/0; repeat the flag or separate with commas
    /// for several [default: redis.urls, or else RSC_REDIS_URL with the other RSC_REDIS_* variables]
    #[arg(long, value_name = "URL")]
    redis_url: Vec<String>,
    /// Kind of Redis deployment: standalone, cluster or sentinel
    #[arg(long, value_name = "MODE")]
    redis_mode: Option<String>,
    /// File with the Redis password; it is read again for every new connection
    #[arg(long, value_name = "FILE")]
    redis_password_file: Option<String>,
    /// Accept any certificate from a rediss:// server, which lets an attacker pose as it
    #[arg(long)]
    redis_tls_insecure: bool,
}

fn flag(name: &'static str, key: &'static str, value: &Option<String>) -> Option<Flag> {
    value.as_ref().map(|value| Flag { name, key, value: value.as_str().into() })
}

impl ConfigArguments {
    /// Combines these flags with the process environment.
    pub(crate) fn sources(&self) -> Sources {
        let mut sources = self.store.sources();
        sources.flags.extend(flag("--listen", "server.listen", &self.listen));
        sources.insecure = self.insecure;
        sources
    }
}

impl StoreArguments {
    /// Combines these flags with the process environment.
    pub(crate) fn sources(&self) -> Sources {
        let urls = (!self.redis_url.is_empty()).then(|| Flag {
            name: "--redis-url",
            key: "redis.urls",
            value: self.redis_url.iter().flat_map(|list| split_urls(list)).collect::<Vec<_>>().into(),
        });
        let flags = [
            flag("--store", "store.type", &self.store),
            urls,
            flag("--redis-mode", "redis.mode", &self.redis_mode),
            flag("--redis-password-file", "redis.password-file", &self.redis_password_file),
            self.redis_tls_insecure.then(|| Flag {
                name: "--redis-tls-insecure",
                key: "redis.tls.insecure",
                value: true.into(),
            }),
        ];
        Sources {
            file: self.config.clone(),
            environment: std::env::vars_os().collect(),
            flags: flags.into_iter().flatten().collect(),
            ..Sources::default()
        }
    }
}
