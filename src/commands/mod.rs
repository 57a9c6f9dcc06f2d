//! The `rsc` command line.
//!
//! Each module imports only from those before it: `args`, `help`, `names`, `dev`, `init`,
//! `maintenance`, `probe`. The commands that need none of the server's code are in [`rsc_cli`],
//! [`rsc_relay`] and [`rsc_sidecar`].

pub(crate) mod args;
pub(crate) mod dev;
mod help;
pub(crate) mod init;
pub(crate) mod maintenance;
mod names;
pub(crate) mod probe;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::error::{ContextKind, ContextValue};
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use rsc_cli::admin::{self, AdminCommand, RepairShardsArguments};
use rsc_cli::stream::consume::ConsumeArguments;
use rsc_cli::stream::produce::ProduceArguments;
use rsc_process::log_writer::print_line;
use rsc_relay::RelayArguments;
use rsc_sidecar::SidecarArguments;

use crate::commands::args::ConfigArguments;
use crate::commands::dev::DevArguments;
use crate::commands::init::InitArguments;
use crate::commands::maintenance::backup::BackupArguments;
use crate::commands::maintenance::doctor::DoctorArguments;
use crate::commands::maintenance::repair::RepairIndexArguments;
use crate::commands::maintenance::restore::RestoreArguments;
use crate::config::one_line;

/// The package version, followed by the commit if `build.rs` found one.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), env!("RSC_BUILT_FROM"));

/// Coordinates consumer groups over sharded Redis Streams.
#[derive(Debug, Parser)]
#[command(name = "rsc", version = VERSION, propagate_version = true, mut_subcommands = admin::with_exit_codes)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run the coordinator
    Serve(ConfigArguments),
    /// Check or print the configuration, or hash a password for it
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
    // Variants without a doc comment take their help text from the argument struct.
    Dev(DevArguments),
    Init(InitArguments),
    Sidecar(Box<SidecarArguments>),
    Relay(Box<RelayArguments>),
    Consume(Box<ConsumeArguments>),
    Produce(Box<ProduceArguments>),
    /// Diagnose configuration and Redis problems
    Doctor(DoctorArguments),
    /// Repair missing shards or the group index
    Repair {
        #[command(subcommand)]
        command: RepairCommand,
    },
    /// Back up group metadata (not messages)
    Backup(BackupArguments),
    /// Restore group metadata from a backup
    Restore(RestoreArguments),
    #[command(flatten)]
    Admin(AdminCommand),
    /// Print a shell completion script
    #[command(hide = true)]
    Completions {
        /// Shell to generate the script for
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Write manual pages to a directory
    #[command(hide = true)]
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
    let matches = try_get_matches(std::env::args_os().collect());
    matches.and_then(|matches| Cli::from_arg_matches(&matches)).unwrap_or_else(|mut error| {
        if error.get(ContextKind::Usage).is_some() {
            error.insert(ContextKind::Usage, ContextValue::StyledStr(invoked_command().render_usage()));
        }
        error.exit()
    })
}

fn try_get_matches(arguments: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    let command = built_command();
    let arguments = names::split_group_name(&command, arguments);
    command.try_get_matches_from(arguments)
}

/// For a command that has not found its stream or group: says if a slash may have split the stream's name.
pub(crate) fn print_whole_name_hint() {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    if let Some(hint) = names::whole_name_hint(&built_command(), &arguments) {
        print_line(&format!("hint: {}", one_line(hint)));
    }
}

/// Returns the commands with the help that a terminal shows.
fn built_command() -> clap::Command {
    let mut command = help::for_terminal(hide_env_values(Cli::command()));
    command.build();
    command
}

/// Keeps `--help` from printing the values of environment variables. Even a URL can hold a password.
fn hide_env_values(command: clap::Command) -> clap::Command {
    command
        .mut_args(|arg| if arg.get_env().is_some() { arg.hide_env_values(true) } else { arg })
        .mut_subcommands(hide_env_values)
}

/// Returns the innermost subcommand named on the command line.
fn invoked_command() -> clap::Command {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    names::invoked_command(&built_command(), &arguments).0.clone()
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
    /// Check that the local coordinator is ready
    Probe(ConfigArguments),
    /// Hash a password from standard input for security.users
    HashPassword,
}

/// Subcommands of `rsc repair`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum RepairCommand {
    /// Rebuild the group index by scanning all keys
    Index(Box<RepairIndexArguments>),
    Shards(Box<RepairShardsArguments>),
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
