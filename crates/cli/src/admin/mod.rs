//! Admin commands that use the coordinator's HTTP API.

mod api;
mod args;
mod commands;
mod error;
mod ids;
mod output;
mod prompt;
mod times;

use std::process::ExitCode;

use clap::Subcommand;
use rsc_process::stdio;

use api::client::Client;
use args::CommonArguments;
pub use commands::problems::step_with_command;
use commands::{
    audit, change, controls, create, describe, dlq, erase, events, groups, health, lag, login, migrations,
    ordering, pending, retry, scale, skip, streams, tail,
};
use error::{CommandError, CommandResult, EXIT_CODES, Exit};
use output::format::escaped;
use output::screen::Screen;

pub use commands::lag::RepairShardsArguments;

#[allow(missing_docs, reason = "clap would show a doc comment in place of the argument struct's help")]
#[derive(Debug, Subcommand)]
pub enum AdminCommand {
    /// List all groups
    Groups(groups::GroupsArguments),
    /// List a stream's resizes
    Migrations(migrations::MigrationsArguments),
    /// Show the audit log
    Audit(audit::AuditArguments),
    // Variants without a doc comment take their help text from the argument struct.
    Describe(describe::DescribeArguments),
    Events(events::EventsArguments),
    Lag(lag::LagArguments),
    Pending(pending::PendingArguments),
    /// Parsed as `rsc repair shards`.
    #[command(skip)]
    RepairShards(RepairShardsArguments),
    Create(create::CreateArguments),
    Settings(controls::SettingsArguments),
    Pause(controls::PauseArguments),
    Resume(controls::ResumeArguments),
    Seek(controls::SeekArguments),
    Delete(change::DeleteArguments),
    Scale(scale::ScaleArguments),
    Rollback(change::RollbackArguments),
    Retry(retry::RetryArguments),
    Skip(skip::SkipArguments),
    GiveUpOrder(ordering::GiveUpOrderArguments),
    Evict(change::EvictArguments),
    Health(health::HealthArguments),
    Login(login::LoginArguments),
    Streams(streams::StreamsArguments),
    Retention(streams::RetentionArguments),
    DeleteStream(streams::DeleteStreamArguments),
    Erase(erase::EraseArguments),
    Tail(tail::TailArguments),
    /// List, redrive or purge dead letters
    #[command(subcommand)]
    Dlq(dlq::DlqCommand),
}

/// Appends the exit codes to the help of `command` if it is an admin command that can be run.
pub fn with_exit_codes(command: clap::Command) -> clap::Command {
    if AdminCommand::has_subcommand(command.get_name()) && !command.has_subcommands() {
        return command.after_long_help(EXIT_CODES);
    }
    command
}

/// Runs `command`, printing any error to standard error.
pub fn run(command: &AdminCommand) -> ExitCode {
    let Err(error) = block_on(command) else { return ExitCode::SUCCESS };
    if error.exit != Exit::BrokenPipe {
        let lines: Vec<String> = error.message.lines().map(escaped).collect();
        stdio::print_error(&lines.join("\n"));
    }
    error.exit_code()
}

fn block_on(command: &AdminCommand) -> CommandResult {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CommandError::failed(format!("failed to start the async runtime: {error}")))?;
    runtime.block_on(execute(command))
}

async fn execute(command: &AdminCommand) -> CommandResult {
    match command {
        AdminCommand::Groups(arguments) => call(&arguments.common, arguments, groups::groups).await,
        AdminCommand::Migrations(arguments) => {
            call(&arguments.common, arguments, migrations::migrations).await
        }
        AdminCommand::Audit(arguments) => call(&arguments.common, arguments, audit::audit).await,
        AdminCommand::Events(arguments) => call(&arguments.common, arguments, events::events).await,
        AdminCommand::Describe(arguments) => call(&arguments.common, arguments, describe::describe).await,
        AdminCommand::Lag(arguments) => call(&arguments.common, arguments, lag::lag).await,
        AdminCommand::RepairShards(arguments) => call(&arguments.common, arguments, lag::repair).await,
        AdminCommand::Create(arguments) => call(&arguments.common, arguments, create::create).await,
        AdminCommand::Settings(arguments) => {
            call(&arguments.control.common, arguments, controls::settings).await
        }
        AdminCommand::Pause(arguments) => call(&arguments.control.common, arguments, controls::pause).await,
        AdminCommand::Resume(arguments) => call(&arguments.control.common, arguments, controls::resume).await,
        AdminCommand::Seek(arguments) => call(&arguments.control.common, arguments, controls::seek).await,
        AdminCommand::Delete(arguments) => call(&arguments.common, arguments, change::delete).await,
        AdminCommand::Scale(arguments) => call(&arguments.common, arguments, scale::scale).await,
        AdminCommand::Rollback(arguments) => call(&arguments.common, arguments, change::roll_back).await,
        AdminCommand::Pending(arguments) => call(&arguments.common, arguments, pending::pending).await,
        AdminCommand::Retry(arguments) => call(&arguments.common, arguments, retry::retry).await,
        AdminCommand::Skip(arguments) => call(&arguments.common, arguments, skip::skip).await,
        AdminCommand::GiveUpOrder(arguments) => {
            call(&arguments.common, arguments, ordering::give_up_order).await
        }
        AdminCommand::Evict(arguments) => call(&arguments.common, arguments, change::evict).await,
        AdminCommand::Health(arguments) => call(&arguments.common, arguments, health::health).await,
        AdminCommand::Streams(arguments) => call(&arguments.common, arguments, streams::streams).await,
        AdminCommand::Retention(arguments) => call(&arguments.common, arguments, streams::retention).await,
        AdminCommand::DeleteStream(arguments) => call(&arguments.common, arguments, streams::delete).await,
        AdminCommand::Erase(arguments) => call(&arguments.common, arguments, erase::erase).await,
        AdminCommand::Tail(arguments) => call(&arguments.common, arguments, tail::tail).await,
        AdminCommand::Dlq(arguments) => call(arguments.common(), arguments, dlq::dlq).await,
        AdminCommand::Login(arguments) => login::log_in(arguments).await,
    }
}

/// Runs `command` with the client and the output format that `common` selects.
async fn call<A>(
    common: &CommonArguments,
    arguments: &A,
    command: impl AsyncFnOnce(&Client, &Screen, &A) -> CommandResult,
) -> CommandResult {
    command(&Client::new(&common.server)?, &Screen::new(common.output), arguments).await
}
