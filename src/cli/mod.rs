//! The command line (protocol 12). Values of flags that stand for a key are read by the configuration, so
//! that a bad one is refused with the same sentence wherever it comes from.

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

/// The version, and behind it the commit, where the build knew it (`build.rs`).
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), env!("RSC_BUILT_FROM"));

/// Redis Stream Coordinator: decides which consumer may read which shard of a sharded Redis Stream.
#[derive(Debug, Parser)]
#[command(name = "rsc", version = VERSION, propagate_version = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run the coordinator until it is told to stop
    Serve(ConfigArguments),
    /// Run a coordinator with a demo stream and three consumers, for a first look
    Dev(DevArguments),
    /// Look at the configuration without starting
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Read a password from standard input and print its hash, for security.users
    HashPassword,
    // These two say more of themselves.
    Consume(ConsumeArguments),
    Produce(ProduceArguments),
    /// Look at everything that breaks people, and say what to do about it
    Doctor(DoctorArguments),
    /// Make right what is broken in Redis
    Repair {
        #[command(subcommand)]
        command: RepairCommand,
    },
    /// Write the records of all groups to a file
    Backup(BackupArguments),
    /// Put records of a backup back
    Restore(RestoreArguments),
    #[command(flatten)]
    Operator(AdminCommand),
    /// Print a script that completes this command line, for your shell
    Completions {
        /// The shell
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write manual pages, one for each command, into a directory
    ManPages {
        /// The directory, such as /usr/local/share/man/man1; it is made if it is not there
        #[arg(value_name = "DIRECTORY")]
        directory: PathBuf,
    },
}

/// Reads the arguments, or ends the process. The usage that an error shows is the command's own: clap's would name what the environment
/// has set as if it had to be given.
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

/// The script that completes the command line in a shell.
pub(crate) fn completions(shell: clap_complete::Shell) -> anyhow::Result<String> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "rsc", &mut script);
    Ok(String::from_utf8(script)?)
}

/// Writes `rsc.1`, `rsc-serve.1` and so on.
pub(crate) fn man_pages(directory: &Path) -> anyhow::Result<ExitCode> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), directory))
        .with_context(|| format!("{}: no manual pages can be written there", directory.display()))?;
    Ok(ExitCode::SUCCESS)
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Say whether `serve` would start with this configuration
    Check(ConfigArguments),
    /// Print the merged configuration as TOML, secrets masked
    Show(ConfigArguments),
}

/// Flags that decide the configuration of whoever serves; what they do not set comes from `RSC_<SECTION>__<KEY>` environment
/// variables, then from the file, then from the defaults.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ConfigArguments {
    #[command(flatten)]
    store: StoreArguments,
    /// Address and port of the HTTP surface, such as 127.0.0.1:8080; port 0 takes any free one
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
    /// Serve without authentication, on loopback addresses only
    #[arg(long)]
    insecure: bool,
}

/// Those of them that say where the groups are: all that the tools need, which serve nothing.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct StoreArguments {
    /// Configuration file (TOML)
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Where group metadata is kept: redis or memory
    #[arg(long, value_name = "TYPE")]
    store: Option<String>,
    /// Redis server, such as redis://user:password@host:6379/0; repeat it to name several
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
    /// These flags together with the environment of this process.
    pub(crate) fn sources(&self) -> Sources {
        let mut sources = self.store.sources();
        sources.flags.extend(flag("--listen", "server.listen", &self.listen));
        sources.insecure = self.insecure;
        sources
    }
}

impl StoreArguments {
    /// As [`ConfigArguments::sources`].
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
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn flags_stand_for_keys() {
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
        let Command::Serve(arguments) = cli.command else { panic!("serve was asked for") };
        let sources = arguments.sources();
        let flags: Vec<_> = sources.flags.iter().map(|flag| (flag.name, flag.key)).collect();
        assert_eq!(flags, [("--redis-url", "redis.urls"), ("--listen", "server.listen")]);
        assert!(!sources.insecure);
    }

    #[test]
    fn tools_offer_no_flags_of_a_server() {
        for tool in [&["doctor"][..], &["backup", "-"], &["restore", "-"], &["repair", "index"]] {
            let parsed = |flag: &str| Cli::try_parse_from([&["rsc"], tool, &[flag, "127.0.0.1:0"]].concat());
            let error_kind = parsed("--listen").unwrap_err().kind();
            assert_eq!(error_kind, clap::error::ErrorKind::UnknownArgument, "{tool:?}");
            assert!(parsed("--redis-url").is_ok(), "{tool:?}");
        }
    }
}
