//! The operators' commands that talk to a coordinator (protocol 12). What is decided and why: docs/decisions/0023-command-line.md.

mod arguments;
mod change;
mod client;
mod command;
mod drains;
mod explain;
mod facts;
mod failure;
mod health;
mod login;
mod migrations;
mod names;
mod plans;
mod reads;
mod scale;
mod screen;
mod session;
mod table;
mod trails;
mod transitions;
mod views;
mod watch;
mod why;

use std::process::ExitCode;

use clap::Subcommand;

use arguments::CommonArguments;
use client::Client;
use failure::{CommandError, EXIT_CODES, Exit};
use screen::{Screen, escaped};

/// What operators look at and change.
#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// Show all groups at a glance
    #[command(after_long_help = EXIT_CODES)]
    Groups(reads::GroupsArguments),
    /// Show everything about one group at a glance
    #[command(after_long_help = EXIT_CODES)]
    Group(reads::ShowGroupArguments),
    /// Show the members of a group
    #[command(after_long_help = EXIT_CODES)]
    Members(reads::ShowGroupArguments),
    /// Show who should own each shard, who holds it, and what it waits for
    #[command(after_long_help = EXIT_CODES)]
    Assignments(reads::ShowGroupArguments),
    /// Show the changes of a stream's shard count
    #[command(after_long_help = EXIT_CODES)]
    Migrations(migrations::MigrationsArguments),
    /// Show what happened to a group
    #[command(after_long_help = EXIT_CODES)]
    History(trails::HistoryArguments),
    /// Show who changed what
    #[command(after_long_help = EXIT_CODES)]
    Audit(trails::AuditArguments),
    // Those without a line here say more of themselves.
    #[command(after_long_help = EXIT_CODES)]
    Watch(watch::WatchArguments),
    #[command(after_long_help = EXIT_CODES)]
    Explain(explain::ExplainArguments),
    #[command(after_long_help = EXIT_CODES)]
    Create(change::CreateArguments),
    #[command(after_long_help = EXIT_CODES)]
    Delete(change::DeleteArguments),
    #[command(after_long_help = EXIT_CODES)]
    Scale(scale::ScaleArguments),
    #[command(after_long_help = EXIT_CODES)]
    Rollback(change::RollbackArguments),
    #[command(after_long_help = EXIT_CODES)]
    Evict(change::EvictArguments),
    #[command(after_long_help = EXIT_CODES)]
    Health(health::HealthArguments),
    #[command(after_long_help = EXIT_CODES)]
    Login(login::LoginArguments),
    #[command(after_long_help = EXIT_CODES)]
    Logout(login::LogoutArguments),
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

/// Runs a command to its end.
pub(crate) fn run(command: &AdminCommand) -> ExitCode {
    let done = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CommandError::failed(format!("no runtime: {error}")))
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
            AdminCommand::Login(arguments) => login::log_in(arguments).await,
            AdminCommand::Logout(arguments) => login::log_out(arguments),
            _ => Ok(()),
        };
    };
    common.server.coordinator.check();
    let screen = Screen::new(common.output);
    let client = Client::new(&common.server)?;
    let (client, screen) = (&client, &screen);
    match command {
        AdminCommand::Groups(_) => reads::groups(client, screen).await,
        AdminCommand::Group(arguments) => reads::group(client, screen, &arguments.group).await,
        AdminCommand::Members(arguments) => reads::members(client, screen, &arguments.group).await,
        AdminCommand::Assignments(arguments) => reads::assignments(client, screen, &arguments.group).await,
        AdminCommand::Migrations(arguments) => migrations::migrations(client, screen, arguments).await,
        AdminCommand::History(arguments) => trails::history(client, screen, arguments).await,
        AdminCommand::Audit(arguments) => trails::audit(client, screen, arguments).await,
        AdminCommand::Watch(arguments) => watch::watch(client, screen, arguments).await,
        AdminCommand::Explain(arguments) => explain::explain(client, screen, arguments).await,
        AdminCommand::Create(arguments) => change::create(client, screen, arguments).await,
        AdminCommand::Delete(arguments) => change::delete(client, screen, arguments).await,
        AdminCommand::Scale(arguments) => scale::scale(client, screen, arguments).await,
        AdminCommand::Rollback(arguments) => change::roll_back(client, screen, arguments).await,
        AdminCommand::Evict(arguments) => change::evict(client, screen, arguments).await,
        AdminCommand::Health(arguments) => health::health(client, screen, arguments).await,
        AdminCommand::Login(_) | AdminCommand::Logout(_) => Ok(()),
    }
}
