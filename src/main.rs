//! The `rsc` binary: the coordinator server and its command-line tools.
//!
//! Each module imports only from those before it: `config`, `auth`, `telemetry`, `services`,
//! `console`, `http`, `server`, `commands`.

mod auth;
mod commands;
mod config;
mod console;
mod http;
mod server;
mod services;
mod telemetry;

use std::process::ExitCode;

use rsc_cli::admin::AdminCommand;
use rsc_process::stdio::{print, print_document, print_error};
use rsc_store::{SettingsError, StoreError};

use commands::{Command, ConfigCommand, RepairCommand};

/// A heartbeat makes many small allocations, some of which are freed on another thread.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Exit code for an invalid configuration. clap uses the same code for invalid arguments.
const BAD_CONFIGURATION: u8 = 2;
/// Exit code of an admin command whose stream or group does not exist.
const NOT_FOUND: u8 = 3;

fn main() -> ExitCode {
    let _flushing = FlushGuard;
    if let Some(transport) = rsc_sidecar::child::requested() {
        return finish(rsc_sidecar::child::run(transport));
    }
    match commands::parse().command {
        Command::Serve(arguments) => with_configuration(arguments.sources(), |loaded| {
            let _traces = telemetry::logging::init_logging_and_traces(&loaded.config.telemetry)?;
            server::run(loaded.config, &arguments.sources())
        }),
        Command::Dev(arguments) => finish(commands::dev::run(arguments)),
        Command::Init(arguments) => finish(commands::init::run(&arguments)),
        Command::Config { command: ConfigCommand::Check(arguments) } => {
            with_configuration(arguments.sources(), |loaded| {
                server::bootstrap::check(&loaded.config)?;
                print(&format!("configuration is valid, from {}\n", loaded.layers.join(", ")))?;
                Ok(ExitCode::SUCCESS)
            })
        }
        Command::Config { command: ConfigCommand::Show(arguments) } => {
            with_configuration(arguments.sources(), |loaded| {
                print_document(&loaded.config.to_masked_toml()?)?;
                Ok(ExitCode::SUCCESS)
            })
        }
        Command::Config { command: ConfigCommand::Probe(arguments) } => {
            with_configuration(arguments.sources(), |loaded| commands::probe::run(&loaded.config.server))
        }
        Command::Config { command: ConfigCommand::HashPassword } => {
            finish(commands::maintenance::hash_password::run())
        }
        Command::Sidecar(arguments) => finish(rsc_sidecar::run(&arguments)),
        Command::Relay(arguments) => finish(rsc_relay::run(&arguments)),
        Command::Consume(arguments) => finish(rsc_cli::stream::consume::run(&arguments)),
        Command::Doctor(arguments) => with_configuration(arguments.config.sources(), |loaded| {
            commands::maintenance::doctor::run(loaded, &arguments)
        }),
        Command::Produce(arguments) => {
            let result = rsc_cli::stream::produce::run(&arguments);
            let is_rejected = result.as_ref().is_err_and(|error| {
                matches!(error.downcast_ref(), Some(rsc_client::StartError::Rejected(_)))
            });
            let code = finish(result);
            if is_rejected {
                commands::print_whole_name_hint();
            }
            code
        }
        Command::Repair { command: RepairCommand::Index(arguments) } => {
            with_configuration(arguments.config.sources(), |loaded| {
                commands::maintenance::repair::run(loaded, &arguments)
            })
        }
        Command::Repair { command: RepairCommand::Shards(arguments) } => {
            rsc_cli::admin::run(&AdminCommand::RepairShards(*arguments))
        }
        Command::Backup(arguments) => with_configuration(arguments.config.sources(), |loaded| {
            commands::maintenance::backup::run(loaded, &arguments)
        }),
        Command::Restore(arguments) => with_configuration(arguments.config.sources(), |loaded| {
            commands::maintenance::restore::run(loaded, &arguments)
        }),
        Command::Admin(command) => {
            let code = rsc_cli::admin::run(&command);
            if code == ExitCode::from(NOT_FOUND) {
                commands::print_whole_name_hint();
            }
            code
        }
        Command::Completions { shell } => {
            finish(commands::completions(shell).and_then(|text| print(&text)).map(|()| ExitCode::SUCCESS))
        }
        Command::ManPages { directory } => finish(commands::man_pages(&directory)),
    }
}

fn with_configuration(
    sources: config::Sources,
    run: impl FnOnce(config::LoadedConfig) -> anyhow::Result<ExitCode>,
) -> ExitCode {
    finish(config::load(&sources).map_err(anyhow::Error::from).and_then(run))
}

/// Prints the error, if any, and returns the exit code.
fn finish(result: anyhow::Result<ExitCode>) -> ExitCode {
    result.unwrap_or_else(|error| {
        let message = format!("{error:#}");
        print_error(&message.lines().map(config::one_line).collect::<Vec<_>>().join("\n"));
        // A mismatched Redis server and invalid referenced files count as configuration errors.
        let is_configuration = error.is::<config::ConfigError>()
            || error.is::<server::tls::CertificateError>()
            || error.is::<rsc_process::args::UsageError>()
            || error.is::<SettingsError>()
            || error.is::<rsc_client::StartError>()
            || matches!(error.downcast_ref::<StoreError>(), Some(StoreError::Misconfigured(_)));
        if is_configuration { ExitCode::from(BAD_CONFIGURATION) } else { ExitCode::FAILURE }
    })
}

/// Flushes the log when `main` returns or panics.
struct FlushGuard;

impl Drop for FlushGuard {
    fn drop(&mut self) {
        rsc_process::log_writer::flush();
    }
}
