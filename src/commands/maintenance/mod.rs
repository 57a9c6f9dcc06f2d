//! Commands that access Redis directly: `doctor`, `repair`, `backup` and `restore`.

pub(crate) mod backup;
mod backup_file;
pub(crate) mod doctor;
pub(crate) mod hash_password;
mod lookup;
pub(crate) mod repair;
pub(crate) mod restore;
mod scan;

use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use rsc_group_core::Settings;
use rsc_process::args::UsageError;
use rsc_process::log_writer::print_line;
use rsc_protocol::GroupKey;
use rsc_protocol::instance::StoreType;
use rsc_protocol::keys::Keys;
use rsc_store::{RedisAdmin, RedisStore};

use crate::config::{Config, LoadedConfig};
use crate::server::bootstrap;
use crate::server::deployment::OtherDeployment;

/// The instance name in mutex tokens and `CLIENT LIST`.
const INSTANCE: &str = "operator";

/// These commands read Redis, so the address of a coordinator, as in `operator.env`, does not help them.
const NO_CONFIGURATION: &str =
    "no configuration was given, so this command uses the default address of Redis";
const NO_CONFIGURATION_HINT: &str = "run it where a coordinator runs, with --config FILE or RSC_CONFIG, or pass \
                                     --redis-url; RSC_COORDINATOR does not name the Redis server";

/// Selects groups. An empty filter matches all of them.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct GroupFilter {
    /// Only groups of this stream, or STREAM/GROUP
    #[arg(value_name = "STREAM")]
    stream_prefix: Option<String>,
    /// Only this group
    #[arg(value_name = "GROUP")]
    consumer_group: Option<String>,
}

impl GroupFilter {
    fn matches(&self, group: &GroupKey) -> bool {
        let fits = |wanted: &Option<String>, name: &str| wanted.as_ref().is_none_or(|wanted| wanted == name);
        fits(&self.stream_prefix, group.stream_prefix()) && fits(&self.consumer_group, group.consumer_group())
    }

    fn is_empty(&self) -> bool {
        self.stream_prefix.is_none() && self.consumer_group.is_none()
    }
}

/// The configuration and Redis clients of a maintenance command. Connects on first use.
struct RedisContext {
    config: Config,
    keys: Keys,
    /// The coordinator's settings, which are needed to load metadata.
    timing: Settings,
    store: RedisStore,
    admin: RedisAdmin,
}

impl RedisContext {
    fn new(config: Config) -> anyhow::Result<Self> {
        if config.store.store_type == StoreType::Memory {
            let problem = "this command requires Redis, but store.type is memory".to_owned();
            return Err(UsageError::new(problem).into());
        }
        let keys = Keys::new(config.store.key_prefix.as_str()).context("store.key-prefix")?;
        let settings = bootstrap::redis_settings(&config, keys.clone(), INSTANCE);
        let store = RedisStore::new(&settings)?;
        let admin = RedisAdmin::new(&settings)?;
        // These commands have no log, so the client's own warning is not shown.
        if settings.connection.skips_verification() {
            print_line(
                "warning: redis certificate verification is disabled; the server is not authenticated",
            );
        }
        let timing = bootstrap::coordinator_settings(&config, INSTANCE).timing;
        Ok(RedisContext { config, keys, timing, store, admin })
    }

    /// Returns the pattern that matches all of the coordinator's keys.
    fn key_pattern(&self) -> String {
        format!("{}:*", self.keys.prefix())
    }
}

/// Runs a command against the configured Redis, unless its database is another deployment's.
fn run(
    loaded: LoadedConfig,
    tool: impl AsyncFnOnce(&RedisContext) -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    if loaded.is_unconfigured && loaded.config.store.store_type != StoreType::Memory {
        print_line(&format!("warning: {NO_CONFIGURATION}; {NO_CONFIGURATION_HINT}"));
    }
    run_on_any_database(loaded, async |redis| {
        if let Some(id) = redis.config.store.deployment_id.as_deref()
            && let Some(other) = OtherDeployment::find(Some(id), redis.store.deployment().await?.as_deref())
        {
            return Err(other.with_hint());
        }
        tool(redis).await
    })
}

fn run_on_any_database(
    loaded: LoadedConfig,
    tool: impl AsyncFnOnce(&RedisContext) -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let redis = RedisContext::new(loaded.config)?;
    runtime.block_on(tool(&redis))
}

/// Joins the first few names and counts the rest.
fn abbreviate_list(names: &[String]) -> String {
    const SHOWN: usize = 5;
    let display = names.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(", ");
    if names.len() > SHOWN { format!("{display} and {} more", names.len() - SHOWN) } else { display }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abbreviates_long_lists() {
        let names: Vec<String> = (0..7).map(|name| name.to_string()).collect();
        assert_eq!(abbreviate_list(&names), "0, 1, 2, 3, 4 and 2 more");
        assert_eq!(abbreviate_list(&names[..2]), "0, 1");
    }

    #[test]
    fn filter_matches_both_names() {
        let group = GroupKey::new("orders", "billing").unwrap();
        let filter = |prefix: Option<&str>, name: Option<&str>| GroupFilter {
            stream_prefix: prefix.map(str::to_owned),
            consumer_group: name.map(str::to_owned),
        };
        for (filter, matches) in [
            (filter(None, None), true),
            (filter(Some("orders"), None), true),
            (filter(None, Some("billing")), true),
            (filter(Some("orders"), Some("billing")), true),
            (filter(Some("orders"), Some("other")), false),
            (filter(Some("other"), None), false),
        ] {
            assert_eq!(filter.matches(&group), matches, "{filter:?}");
        }
    }
}
