//! Admin commands that use the coordinator's HTTP API (ADR 0023).

mod api;
mod args;
mod commands;
mod error;
mod output;
mod prompt;

use std::process::ExitCode;

use clap::Subcommand;

use api::client::Client;
use args::CommonArguments;
use commands::{
    change, controls, dlq, explain, health, history, lag, login, migrations, ordering, scale, status,
    streams, tail, watch,
};
use error::{CommandError, CommandResult, EXIT_CODES, Exit};
use output::format::escaped;
use output::screen::Screen;

use crate::process::stdio;

pub use commands::lag::RepairShardsArguments;

#[allow(missing_docs, reason = "clap would show a doc comment in place of the argument struct's help")]
#[derive(Debug, Subcommand)]
pub enum AdminCommand {
    /// List all groups
    Groups(status::GroupsArguments),
    /// Show a group's status
    Group(status::ShowGroupArguments),
    /// List a group's members
    Members(status::ShowGroupArguments),
    /// Show the owner and state of each shard
    Assignments(status::ShowGroupArguments),
    /// List a stream's shard count changes
    Migrations(migrations::MigrationsArguments),
    /// Show a group's event history
    History(history::HistoryArguments),
    /// Show the audit log
    Audit(history::AuditArguments),
    // Variants without a doc comment take their help text from the argument struct.
    Watch(watch::WatchArguments),
    Explain(explain::ExplainArguments),
    Lag(lag::LagArguments),
    /// Parsed as `rsc repair shards`.
    #[command(skip)]
    RepairShards(RepairShardsArguments),
    Create(change::CreateArguments),
    Settings(controls::SettingsArguments),
    Pause(controls::PauseArguments),
    Resume(controls::ResumeArguments),
    Seek(controls::SeekArguments),
    Delete(change::DeleteArguments),
    Scale(scale::ScaleArguments),
    Rollback(change::RollbackArguments),
    SkipWait(ordering::SkipWaitArguments),
    Evict(change::EvictArguments),
    Health(health::HealthArguments),
    Login(login::LoginArguments),
    Logout(login::LogoutArguments),
    Streams(streams::StreamsArguments),
    Retention(streams::RetentionArguments),
    DeleteStream(streams::DeleteStreamArguments),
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
    let done = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CommandError::failed(format!("failed to start the async runtime: {error}")))
        .and_then(|runtime| runtime.block_on(execute(command)));
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if error.exit != Exit::BrokenPipe {
                let lines: Vec<String> = error.message.lines().map(escaped).collect();
                stdio::print_error(&lines.join("\n"));
            }
            error.exit_code()
        }
    }
}

async fn execute(command: &AdminCommand) -> CommandResult {
    match command {
        AdminCommand::Groups(it) => call(&it.common, it, status::groups).await,
        AdminCommand::Group(it) => call(&it.common, &it.group, status::group).await,
        AdminCommand::Members(it) => call(&it.common, &it.group, status::members).await,
        AdminCommand::Assignments(it) => call(&it.common, &it.group, status::assignments).await,
        AdminCommand::Migrations(it) => call(&it.common, it, migrations::migrations).await,
        AdminCommand::History(it) => call(&it.common, it, history::history).await,
        AdminCommand::Audit(it) => call(&it.common, it, history::audit).await,
        AdminCommand::Watch(it) => call(&it.common, it, watch::watch).await,
        AdminCommand::Explain(it) => call(&it.common, it, explain::explain).await,
        AdminCommand::Lag(it) => call(&it.common, it, lag::lag).await,
        AdminCommand::RepairShards(it) => call(&it.common, it, lag::repair).await,
        AdminCommand::Create(it) => call(&it.common, it, change::create).await,
        AdminCommand::Settings(it) => call(&it.control.common, it, controls::settings).await,
        AdminCommand::Pause(it) => call(&it.control.common, it, controls::pause).await,
        AdminCommand::Resume(it) => call(&it.control.common, it, controls::resume).await,
        AdminCommand::Seek(it) => call(&it.control.common, it, controls::seek).await,
        AdminCommand::Delete(it) => call(&it.common, it, change::delete).await,
        AdminCommand::Scale(it) => call(&it.common, it, scale::scale).await,
        AdminCommand::Rollback(it) => call(&it.common, it, change::roll_back).await,
        AdminCommand::SkipWait(it) => call(&it.common, it, ordering::skip_wait).await,
        AdminCommand::Evict(it) => call(&it.common, it, change::evict).await,
        AdminCommand::Health(it) => call(&it.common, it, health::health).await,
        AdminCommand::Streams(it) => call(&it.common, it, streams::streams).await,
        AdminCommand::Retention(it) => call(&it.common, it, streams::retention).await,
        AdminCommand::DeleteStream(it) => call(&it.common, it, streams::delete).await,
        AdminCommand::Tail(it) => call(&it.common, it, tail::tail).await,
        AdminCommand::Dlq(it) => call(it.common(), it, dlq::dlq).await,
        AdminCommand::Login(it) => login::log_in(it).await,
        AdminCommand::Logout(it) => login::log_out(it),
    }
}

/// Runs `command` with the client and the output format that `common` selects.
async fn call<A>(
    common: &CommonArguments,
    arguments: &A,
    command: impl AsyncFnOnce(&Client, &Screen, &A) -> CommandResult,
) -> CommandResult {
    common.server.coordinator.check().map_err(|error| CommandError::usage(error.to_string()))?;
    command(&Client::new(&common.server)?, &Screen::new(common.output), arguments).await
}
