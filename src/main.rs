//! `rsc`: the coordinator daemon and its tools. Exit codes: 0 stopped as asked, 2 bad configuration or
//! arguments, 1 anything else.

mod auth;
mod cli;
mod config;
mod console;
mod diagnostics;
mod http;
mod server;
mod services;
mod signals;
mod telemetry;

use std::io::Write;
use std::process::ExitCode;

use rsc_store::{SettingsError, StoreError};

use cli::{Command, ConfigCommand};

/// A heartbeat makes some hundred small allocations, and its answer is freed on another thread (ADR 0028).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Bad configuration; clap ends with the same code for bad arguments.
const BAD_CONFIGURATION: u8 = 2;

fn main() -> ExitCode {
    let _flushing = FlushGuard;
    match cli::parse().command {
        Command::Serve(arguments) => with_configuration(arguments.sources(), |loaded| {
            let _traces = telemetry::logging::init_logging_and_traces(&loaded.config.telemetry)?;
            server::run(loaded.config)
        }),
        Command::Dev(arguments) => finish(cli::dev::run(arguments)),
        Command::Config { command: ConfigCommand::Check(arguments) } => {
            with_configuration(arguments.sources(), |loaded| {
                server::bootstrap::check(&loaded.config)?;
                print(&format!("configuration is valid, from {}\n", loaded.layers.join(", ")))
            })
        }
        Command::Config { command: ConfigCommand::Show(arguments) } => {
            with_configuration(arguments.sources(), |loaded| print(&loaded.config.to_masked_toml()?))
        }
        Command::HashPassword => finish(cli::maintenance::hash_password::run()),
        Command::Consume(arguments) => finish(cli::stream::consume::run(&arguments)),
        Command::Doctor(arguments) => with_configuration(arguments.config.sources(), |loaded| {
            cli::maintenance::doctor::run(loaded, &arguments)
        }),
        Command::Produce(arguments) => finish(cli::stream::produce::run(&arguments)),
        Command::Repair { command } => with_configuration(command.config().sources(), |loaded| {
            cli::maintenance::repair::run(loaded, &command)
        }),
        Command::Backup(arguments) => with_configuration(arguments.config.sources(), |loaded| {
            cli::maintenance::backup::run(loaded, &arguments)
        }),
        Command::Restore(arguments) => with_configuration(arguments.config.sources(), |loaded| {
            cli::maintenance::restore::run(loaded, &arguments)
        }),
        Command::Operator(command) => cli::admin::run(&command),
        Command::Completions { shell } => finish(cli::completions(shell).and_then(|text| print(&text))),
        Command::ManPages { directory } => finish(cli::man_pages(&directory)),
    }
}

/// Loads the configuration and goes on with it.
fn with_configuration(
    sources: config::Sources,
    run: impl FnOnce(config::LoadedConfig) -> anyhow::Result<ExitCode>,
) -> ExitCode {
    finish(config::load(&sources).map_err(anyhow::Error::from).and_then(run))
}

/// Says in one sentence what went wrong, if something did.
fn finish(result: anyhow::Result<ExitCode>) -> ExitCode {
    result.unwrap_or_else(|error| {
        let message = format!("{error:#}");
        print_error(&message.lines().map(cli::maintenance::one_line).collect::<Vec<_>>().join("\n"));
        // A Redis that cannot be used as configured, and files that the configuration names, count as configuration.
        let is_configuration = error.is::<config::ConfigError>()
            || error.is::<server::tls::CertificateError>()
            || error.is::<cli::maintenance::UsageError>()
            || error.is::<SettingsError>()
            || error.is::<rsc_client::StartError>()
            || matches!(error.downcast_ref::<StoreError>(), Some(StoreError::Misconfigured(_)));
        if is_configuration { ExitCode::from(BAD_CONFIGURATION) } else { ExitCode::FAILURE }
    })
}

/// Writes to standard output. A reader that has gone away (`rsc config show | head -1`) is no failure.
fn print(text: &str) -> anyhow::Result<ExitCode> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// One line on standard error. When even that cannot be written, the exit code remains.
fn print_error(message: &str) {
    telemetry::log_writer::print_line(&format!("error: {message}"));
}

/// What is on the log is out before the process ends, after a panic too.
struct FlushGuard;

impl Drop for FlushGuard {
    fn drop(&mut self) {
        telemetry::log_writer::flush();
    }
}
