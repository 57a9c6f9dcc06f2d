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

use crate::cli::stdio;

pub(crate) use commands::lag::RepairShardsArguments;

#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// List all groups
    #[command(after_long_help = EXIT_CODES)]
    Groups(status::GroupsArguments),
    /// Show a group's status
    #[command(after_long_help = EXIT_CODES)]
    Group(status::ShowGroupArguments),
    /// List a group's members
    #[command(after_long_help = EXIT_CODES)]
    Members(status::ShowGroupArguments),
    /// Show the owner and state of each shard
    #[command(after_long_help = EXIT_CODES)]
    Assignments(status::ShowGroupArguments),
    /// List a stream's shard count changes
    #[command(after_long_help = EXIT_CODES)]
    Migrations(migrations::MigrationsArguments),
    /// Show a group's event history
    #[command(after_long_help = EXIT_CODES)]
    History(history::HistoryArguments),
    /// Show the audit log
    #[command(after_long_help = EXIT_CODES)]
    Audit(history::AuditArguments),
    // Variants without a doc comment take their help text from the argument struct.
    #[command(after_long_help = EXIT_CODES)]
    Watch(watch::WatchArguments),
    #[command(after_long_help = EXIT_CODES)]
    Explain(explain::ExplainArguments),
    #[command(after_long_help = EXIT_CODES)]
    Lag(lag::LagArguments),
    /// Parsed as `rsc repair shards`.
    #[command(skip)]
    RepairShards(RepairShardsArguments),
    #[command(after_long_help = EXIT_CODES)]
    Create(change::CreateArguments),
    #[command(after_long_help = EXIT_CODES)]
    Settings(controls::SettingsArguments),
    #[command(after_long_help = EXIT_CODES)]
    Pause(controls::PauseArguments),
    #[command(after_long_help = EXIT_CODES)]
    Resume(controls::ResumeArguments),
    #[command(after_long_help = EXIT_CODES)]
    Seek(controls::SeekArguments),
    #[command(after_long_help = EXIT_CODES)]
    Delete(change::DeleteArguments),
    #[command(after_long_help = EXIT_CODES)]
    Scale(scale::ScaleArguments),
    #[command(after_long_help = EXIT_CODES)]
    Rollback(change::RollbackArguments),
    #[command(after_long_help = EXIT_CODES)]
    SkipWait(ordering::SkipWaitArguments),
    #[command(after_long_help = EXIT_CODES)]
    Evict(change::EvictArguments),
    #[command(after_long_help = EXIT_CODES)]
    Health(health::HealthArguments),
    #[command(after_long_help = EXIT_CODES)]
    Login(login::LoginArguments),
    #[command(after_long_help = EXIT_CODES)]
    Logout(login::LogoutArguments),
    #[command(after_long_help = EXIT_CODES)]
    Streams(streams::StreamsArguments),
    #[command(after_long_help = EXIT_CODES)]
    Retention(streams::RetentionArguments),
    #[command(after_long_help = EXIT_CODES)]
    DeleteStream(streams::DeleteStreamArguments),
    #[command(after_long_help = EXIT_CODES)]
    Tail(tail::TailArguments),
    /// List, redrive or purge dead letters
    #[command(subcommand)]
    Dlq(dlq::DlqCommand),
}

impl AdminCommand {
    fn common(&self) -> Option<&CommonArguments> {
        Some(match self {
            AdminCommand::Groups(arguments) => &arguments.common,
            AdminCommand::Group(arguments)
            | AdminCommand::Members(arguments)
            | AdminCommand::Assignments(arguments) => &arguments.common,
            AdminCommand::Migrations(arguments) => &arguments.common,
            AdminCommand::History(arguments) => &arguments.common,
            AdminCommand::Audit(arguments) => &arguments.common,
            AdminCommand::Watch(arguments) => &arguments.common,
            AdminCommand::Explain(arguments) => &arguments.common,
            AdminCommand::Lag(arguments) => &arguments.common,
            AdminCommand::RepairShards(arguments) => &arguments.common,
            AdminCommand::Create(arguments) => &arguments.common,
            AdminCommand::Settings(arguments) => &arguments.control.common,
            AdminCommand::Pause(arguments) => &arguments.control.common,
            AdminCommand::Resume(arguments) => &arguments.control.common,
            AdminCommand::Seek(arguments) => &arguments.control.common,
            AdminCommand::Delete(arguments) => &arguments.common,
            AdminCommand::Scale(arguments) => &arguments.common,
            AdminCommand::Rollback(arguments) => &arguments.common,
            AdminCommand::SkipWait(arguments) => &arguments.common,
            AdminCommand::Evict(arguments) => &arguments.common,
            AdminCommand::Health(arguments) => &arguments.common,
            AdminCommand::Login(_) | AdminCommand::Logout(_) => return None,
            AdminCommand::Streams(arguments) => &arguments.common,
            AdminCommand::Retention(arguments) => &arguments.common,
            AdminCommand::DeleteStream(arguments) => &arguments.common,
            AdminCommand::Tail(arguments) => &arguments.common,
            AdminCommand::Dlq(command) => command.common(),
        })
    }
}

/// Runs `command`, printing any error to standard error.
pub(crate) fn run(command: &AdminCommand) -> ExitCode {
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
    let Some(common) = command.common() else {
        return match command {
            AdminCommand::Login(arguments) => login::log_in(arguments).await,
            AdminCommand::Logout(arguments) => login::log_out(arguments),
            _ => Ok(()),
        };
    };
    common.server.coordinator.check().map_err(|error| CommandError::usage(error.to_string()))?;
    let screen = Screen::new(common.output);
    let client = Client::new(&common.server)?;
    let (client, screen) = (&client, &screen);
    match command {
        AdminCommand::Groups(_) => status::groups(client, screen).await,
        AdminCommand::Group(arguments) => status::group(client, screen, &arguments.group).await,
        AdminCommand::Members(arguments) => status::members(client, screen, &arguments.group).await,
        AdminCommand::Assignments(arguments) => status::assignments(client, screen, &arguments.group).await,
        AdminCommand::Migrations(arguments) => migrations::migrations(client, screen, arguments).await,
        AdminCommand::History(arguments) => history::history(client, screen, arguments).await,
        AdminCommand::Audit(arguments) => history::audit(client, screen, arguments).await,
        AdminCommand::Watch(arguments) => watch::watch(client, screen, arguments).await,
        AdminCommand::Explain(arguments) => explain::explain(client, screen, arguments).await,
        AdminCommand::Lag(arguments) => lag::lag(client, screen, arguments).await,
        AdminCommand::RepairShards(arguments) => lag::repair(client, screen, arguments).await,
        AdminCommand::Create(arguments) => change::create(client, screen, arguments).await,
        AdminCommand::Settings(arguments) => controls::settings(client, screen, arguments).await,
        AdminCommand::Pause(arguments) => controls::pause(client, screen, arguments).await,
        AdminCommand::Resume(arguments) => controls::resume(client, screen, arguments).await,
        AdminCommand::Seek(arguments) => controls::seek(client, screen, arguments).await,
        AdminCommand::Delete(arguments) => change::delete(client, screen, arguments).await,
        AdminCommand::Scale(arguments) => scale::scale(client, screen, arguments).await,
        AdminCommand::Rollback(arguments) => change::roll_back(client, screen, arguments).await,
        AdminCommand::SkipWait(arguments) => ordering::skip_wait(client, screen, arguments).await,
        AdminCommand::Evict(arguments) => change::evict(client, screen, arguments).await,
        AdminCommand::Health(arguments) => health::health(client, screen, arguments).await,
        AdminCommand::Login(_) | AdminCommand::Logout(_) => Ok(()),
        AdminCommand::Streams(_) => streams::streams(client, screen).await,
        AdminCommand::Retention(arguments) => streams::retention(client, screen, arguments).await,
        AdminCommand::DeleteStream(arguments) => streams::delete(client, screen, arguments).await,
        AdminCommand::Tail(arguments) => tail::tail(client, screen, arguments).await,
        AdminCommand::Dlq(command) => dlq::dlq(client, screen, command).await,
    }
}
