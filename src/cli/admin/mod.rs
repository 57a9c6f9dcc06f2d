//! Admin commands that use the coordinator's HTTP API (ADR 0023).

pub(crate) mod api;
mod args;
pub(crate) mod commands;
pub(crate) mod error;
pub(crate) mod output;

use std::process::ExitCode;

use clap::Subcommand;

use api::client::Client;
use args::CommonArguments;
use error::{CommandError, EXIT_CODES, Exit};
use output::screen::{Screen, escaped};

#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// List all groups
    #[command(after_long_help = EXIT_CODES)]
    Groups(commands::status::GroupsArguments),
    /// Show a group's status
    #[command(after_long_help = EXIT_CODES)]
    Group(commands::status::ShowGroupArguments),
    /// List a group's members
    #[command(after_long_help = EXIT_CODES)]
    Members(commands::status::ShowGroupArguments),
    /// Show the owner and state of each shard
    #[command(after_long_help = EXIT_CODES)]
    Assignments(commands::status::ShowGroupArguments),
    /// List a stream's shard count changes
    #[command(after_long_help = EXIT_CODES)]
    Migrations(commands::migrations::MigrationsArguments),
    /// Show a group's event history
    #[command(after_long_help = EXIT_CODES)]
    History(commands::history::HistoryArguments),
    /// Show the audit log
    #[command(after_long_help = EXIT_CODES)]
    Audit(commands::history::AuditArguments),
    // Variants without a doc comment take their help text from the argument struct.
    #[command(after_long_help = EXIT_CODES)]
    Watch(commands::watch::WatchArguments),
    #[command(after_long_help = EXIT_CODES)]
    Explain(commands::explain::ExplainArguments),
    #[command(after_long_help = EXIT_CODES)]
    Create(commands::change::CreateArguments),
    #[command(after_long_help = EXIT_CODES)]
    Delete(commands::change::DeleteArguments),
    #[command(after_long_help = EXIT_CODES)]
    Scale(commands::scale::ScaleArguments),
    #[command(after_long_help = EXIT_CODES)]
    Rollback(commands::change::RollbackArguments),
    #[command(after_long_help = EXIT_CODES)]
    Evict(commands::change::EvictArguments),
    #[command(after_long_help = EXIT_CODES)]
    Health(commands::health::HealthArguments),
    #[command(after_long_help = EXIT_CODES)]
    Login(commands::login::LoginArguments),
    #[command(after_long_help = EXIT_CODES)]
    Logout(commands::login::LogoutArguments),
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
            AdminCommand::Create(arguments) => &arguments.common,
            AdminCommand::Delete(arguments) => &arguments.common,
            AdminCommand::Scale(arguments) => &arguments.common,
            AdminCommand::Rollback(arguments) => &arguments.common,
            AdminCommand::Evict(arguments) => &arguments.common,
            AdminCommand::Health(arguments) => &arguments.common,
            AdminCommand::Login(_) | AdminCommand::Logout(_) => return None,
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
                crate::print_error(&lines.join("\n"));
            }
            error.exit_code()
        }
    }
}

async fn execute(command: &AdminCommand) -> Result<(), CommandError> {
    let Some(common) = command.common() else {
        return match command {
            AdminCommand::Login(arguments) => commands::login::log_in(arguments).await,
            AdminCommand::Logout(arguments) => commands::login::log_out(arguments),
            _ => Ok(()),
        };
    };
    common.server.coordinator.check();
    let screen = Screen::new(common.output);
    let client = Client::new(&common.server)?;
    let (client, screen) = (&client, &screen);
    match command {
        AdminCommand::Groups(_) => commands::status::groups(client, screen).await,
        AdminCommand::Group(arguments) => commands::status::group(client, screen, &arguments.group).await,
        AdminCommand::Members(arguments) => commands::status::members(client, screen, &arguments.group).await,
        AdminCommand::Assignments(arguments) => {
            commands::status::assignments(client, screen, &arguments.group).await
        }
        AdminCommand::Migrations(arguments) => {
            commands::migrations::migrations(client, screen, arguments).await
        }
        AdminCommand::History(arguments) => commands::history::history(client, screen, arguments).await,
        AdminCommand::Audit(arguments) => commands::history::audit(client, screen, arguments).await,
        AdminCommand::Watch(arguments) => commands::watch::watch(client, screen, arguments).await,
        AdminCommand::Explain(arguments) => commands::explain::explain(client, screen, arguments).await,
        AdminCommand::Create(arguments) => commands::change::create(client, screen, arguments).await,
        AdminCommand::Delete(arguments) => commands::change::delete(client, screen, arguments).await,
        AdminCommand::Scale(arguments) => commands::scale::scale(client, screen, arguments).await,
        AdminCommand::Rollback(arguments) => commands::change::roll_back(client, screen, arguments).await,
        AdminCommand::Evict(arguments) => commands::change::evict(client, screen, arguments).await,
        AdminCommand::Health(arguments) => commands::health::health(client, screen, arguments).await,
        AdminCommand::Login(_) | AdminCommand::Logout(_) => Ok(()),
    }
}
