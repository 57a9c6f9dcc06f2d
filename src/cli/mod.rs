//! The `rsc` command line (protocol: "Configuration").

pub(crate) mod admin;
pub(crate) mod dev;
pub(crate) mod maintenance;
pub(crate) mod stream;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::error::{ContextKind, ContextValue};
use clap::{Args, CommandFactory, Parser, Subcommand};

use crate::cli::admin::AdminCommand;
use crate::cli::dev::DevArguments;
use crate::cli::maintenance::backup::BackupArguments;
use crate::cli::maintenance::doctor::DoctorArguments;
use crate::cli::maintenance::repair::RepairCommand;
use crate::cli::maintenance::restore::RestoreArguments;
use crate::cli::stream::consume::ConsumeArguments;
use crate::cli::stream::produce::ProduceArguments;
use crate::config::{Flag, Sources};

/// The package version, followed by the commit if `build.rs` found one.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), env!("RSC_BUILT_FROM"));

/// Coordinates consumer groups over sharded Redis Streams.
#[derive(Debug, Parser)]
#[command(name = "rsc", version = VERSION, propagate_version = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run the coordinator
    Serve(ConfigArguments),
    /// Run a local demo with a stream and three consumers
    Dev(DevArguments),
    /// Check or print the configuration
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Hash a password from standard input for security.users
    HashPassword,
    // Variants without a doc comment take their help text from the argument struct.
    Consume(ConsumeArguments),
    Produce(ProduceArguments),
    /// Diagnose configuration and Redis problems
    Doctor(DoctorArguments),
    /// Repair coordinator data in Redis
    Repair {
        #[command(subcommand)]
        command: RepairCommand,
    },
    /// Back up group metadata (not messages)
    Backup(BackupArguments),
    /// Restore group metadata from a backup
    Restore(RestoreArguments),
    #[command(flatten)]
    Operator(AdminCommand),
    /// Print a shell completion script
    Completions {
        /// Shell to generate the script for
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write manual pages to a directory
    ManPages {
        /// Output directory, such as /usr/local/share/man/man1; created if missing
        #[arg(value_name = "DIRECTORY")]
        directory: PathBuf,
    },
}

/// Parses the process arguments, exiting on a usage error.
///
/// Errors show the subcommand's plain usage line, because clap's default would list options set
/// through the environment as if they were required.
pub(crate) fn parse() -> Cli {
    Cli::try_parse().unwrap_or_else(|mut error| {
        if error.get(ContextKind::Usage).is_some() {
            let mut command = Cli::command();
            command.build();
            for argument in std::env::args_os().skip(1) {
                let Some(next) = command.find_subcommand(&argument).cloned() else { break };
                command = next;
            }
            error.insert(ContextKind::Usage, ContextValue::StyledStr(command.render_usage()));
        }
        error.exit()
    })
}

/// Generates the completion script for `shell`.
pub(crate) fn completions(shell: clap_complete::Shell) -> anyhow::Result<String> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "rsc", &mut script);
    Ok(String::from_utf8(script)?)
}

/// Writes `rsc.1`, `rsc-serve.1` and so on.
pub(crate) fn man_pages(directory: &Path) -> anyhow::Result<ExitCode> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), directory))
        .with_context(|| format!("failed to write manual pages to {}", directory.display()))?;
    Ok(ExitCode::SUCCESS)
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Check that `serve` would start with this configuration
    Check(ConfigArguments),
    /// Print the merged configuration as TOML, secrets masked
    Show(ConfigArguments),
}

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
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Metadata store: redis or memory
    #[arg(long, value_name = "TYPE")]
    store: Option<String>,
    /// Redis server, such as redis://user:password@host:6379/0; may be repeated
    #[arg(long, value_name = "URL")]
    redis_url: Vec<String>,
    /// Kind of Redis deployment: standalone, cluster or sentinel
    #[arg(long, value_name = "MODE")]
    redis_mode: Option<String>,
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
            value: self.redis_url.clone().into(),
        });
        let flags = [
            flag("--store", "store.type", &self.store),
            urls,
            flag("--redis-mode", "redis.mode", &self.redis_mode),
        ];
        Sources {
            file: self.config.clone(),
            environment: std::env::vars_os().collect(),
            flags: flags.into_iter().flatten().collect(),
            insecure: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn maps_flags_to_configuration_keys() {
        let cli = Cli::parse_from([
            "rsc",
            "serve",
            "--listen",
            "[::1]:0",
            "--redis-url",
            "redis://a",
            "--redis-url",
            "redis://b",
        ]);
        let Command::Serve(arguments) = cli.command else { panic!("expected `serve`") };
        let sources = arguments.sources();
        let flags: Vec<_> = sources.flags.iter().map(|flag| (flag.name, flag.key)).collect();
        assert_eq!(flags, [("--redis-url", "redis.urls"), ("--listen", "server.listen")]);
        assert!(!sources.insecure);
    }

    #[test]
    fn maintenance_commands_reject_server_flags() {
        for tool in [&["doctor"][..], &["backup", "-"], &["restore", "-"], &["repair", "index"]] {
            let parsed = |flag: &str| Cli::try_parse_from([&["rsc"], tool, &[flag, "127.0.0.1:0"]].concat());
            let error_kind = parsed("--listen").unwrap_err().kind();
            assert_eq!(error_kind, clap::error::ErrorKind::UnknownArgument, "{tool:?}");
            assert!(parsed("--redis-url").is_ok(), "{tool:?}");
        }
    }
}
